// A caller increments random keys. Roster's interceptor sends each call to the owner of its key.
package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"os/signal"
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
	client, err := roster.New(roster.ConfigFromEnv())
	check(err)
	router, err := client.NewRouter(stopped, "counter")
	check(err)
	defer router.Close(context.Background())

	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	route := rostergrpc.RouterInterceptor(router, counter.KeyOf, plaintext)
	conn, err := rostergrpc.NewClient(client, "roster:///counter", plaintext, grpc.WithUnaryInterceptor(route))
	check(err)
	defer conn.Close()

	for stopped.Err() == nil {
		key := fmt.Sprint("key-", rand.N(200))
		if count, err := increment(conn, key); err != nil {
			fmt.Println("failed", key, err)
		} else {
			fmt.Println("ok", key, count)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func increment(conn *grpc.ClientConn, key string) (int64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	var count wrapperspb.Int64Value
	err := conn.Invoke(ctx, counter.IncrementMethod, wrapperspb.String(key), &count)
	return count.Value, err
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
