// Like ../caller.py.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/xds"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func main() {
	conn, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	held, _ := strconv.Atoi(os.Args[2])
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
