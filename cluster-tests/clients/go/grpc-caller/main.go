// Calls roster:///pay from eight goroutines, and prints `ok` or `failed …` for each call. The optional argument is the
// gRPC service config. Without it, no call is retried.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	roster "roster.example/roster/clients/go"
	rostergrpc "roster.example/roster/clients/go/grpc"
)

func main() {
	config := roster.ConfigFromEnv()
	config.KeepEndpointOrder = true
	client, err := roster.New(config)
	if err != nil {
		log.Fatal(err)
	}
	options := []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	if len(os.Args) > 1 {
		options = append(options, grpc.WithDefaultServiceConfig(os.Args[1]))
	}
	conn, err := rostergrpc.NewClient(client, "roster:///pay", options...)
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
