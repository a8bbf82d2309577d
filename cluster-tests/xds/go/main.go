// Like ../caller.py.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	_ "google.golang.org/grpc/xds"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func main() {
	conn, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	held, _ := strconv.Atoi(os.Args[2])
	keys := os.Args[3:]
	for number := 0; len(keys) > 0; number++ {
		shard, key, _ := strings.Cut(keys[number%len(keys)], ":")
		ctx := metadata.AppendToOutgoingContext(context.Background(), "roster-shard", shard)
		waits := grpc.WaitForReady(os.Getenv("WAIT_FOR_READY") != "false")
		var count wrapperspb.Int64Value
		if err := conn.Invoke(ctx, "/counter.Counter/Increment", wrapperspb.String(key), &count, waits); err != nil {
			fmt.Printf("failed %q\n", err)
		} else {
			fmt.Println("ok", key, count.Value)
		}
		time.Sleep(10 * time.Millisecond)
	}
	for ; ; time.Sleep(10 * time.Millisecond) {
		for range held {
			go conn.Invoke(context.Background(), "/pay.Pay/Hold", wrapperspb.String(""), &wrapperspb.StringValue{})
		}
		var name wrapperspb.StringValue
		if err := conn.Invoke(context.Background(), "/pay.Pay/Who", wrapperspb.String(""), &name); err != nil {
			fmt.Printf("failed %q\n", err)
		} else {
			fmt.Println("ok", name.Value)
		}
	}
}
