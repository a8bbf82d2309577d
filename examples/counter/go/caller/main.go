// A caller increments a random key every 20 ms. Roster's interceptor sends each call to the owner of its key.
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"counter"
	roster "roster.example/roster/clients/go"
	rostergrpc "roster.example/roster/clients/go/grpc"
)

func main() {
	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	config := roster.ConfigFromEnv()
	config.App = "go-caller"
	client, err := roster.New(config)
	check(err)
	router, err := client.NewRouter(stopped, "counter")
	check(err)
	defer router.Close(context.Background())

	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	route := rostergrpc.RouterInterceptor(router, counter.KeyOf, plaintext)
	conn, err := rostergrpc.NewClient(client, "roster:///counter", plaintext, grpc.WithUnaryInterceptor(route))
	check(err)
	defer conn.Close()

	var calls sync.WaitGroup
	for stopped.Err() == nil {
		calls.Go(func() { increment(conn, fmt.Sprint("key-", rand.N(200))) })
		time.Sleep(20 * time.Millisecond)
	}
	calls.Wait()
}

func increment(conn *grpc.ClientConn, key string) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	var count wrapperspb.Int64Value
	if err := conn.Invoke(ctx, counter.IncrementMethod, wrapperspb.String(key), &count); err != nil {
		fmt.Println("failed", key, err)
	} else {
		fmt.Println("ok", key, count.Value)
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
