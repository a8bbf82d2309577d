// Calls roster:///pay from eight goroutines, without retries, and prints `ok` or `failed …` for each call.
package main

import (
	"context"
	"fmt"
	"log"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"

	"roster"
	rostergrpc "roster/grpc"
)

func main() {
	client, err := roster.New(roster.ConfigFromEnv())
	if err != nil {
		log.Fatal(err)
	}
	conn, err := grpc.NewClient("roster:///pay", rostergrpc.WithClient(client),
		grpc.WithDisableRetry(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	for range 8 {
		go func() {
			for range time.Tick(20 * time.Millisecond) {
				if _, err := grpc_health_v1.NewHealthClient(conn).Check(context.Background(), &grpc_health_v1.HealthCheckRequest{}); err != nil {
					fmt.Println("failed", err)
				} else {
					fmt.Println("ok")
				}
			}
		}()
	}
	select {}
}
