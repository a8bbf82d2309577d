// A gRPC server of the app pay, whose calls take 20 ms. SIGTERM drains it.
package main

import (
	"context"
	"flag"
	"log"
	"net"
	"os/signal"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	roster "roster.example/roster/clients/go"
)

func main() {
	id := flag.String("id", "", "the id of the instance")
	wait := flag.Duration("wait", 0, "how long a drain waits for subscribers")
	graceful := flag.Bool("graceful", false, "finish in-flight calls; otherwise only the drain protects them")
	flaky := flag.Bool("flaky", false, "fail each call that is not a retry")
	sick := flag.Bool("sick", false, "fail each call, and fail health checks")
	version := flag.String("version", "", "the version of the instance")
	flag.Parse()
	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)

	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	server := grpc.NewServer(grpc.UnaryInterceptor(func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		time.Sleep(20 * time.Millisecond)
		if *sick {
			return nil, status.Error(codes.Internal, "sick")
		}
		if *flaky && metadata.ValueFromIncomingContext(ctx, "grpc-previous-rpc-attempts") == nil {
			return nil, status.Error(codes.Aborted, "flaky")
		}
		return next(ctx, request)
	}))
	checks := health.NewServer()
	if *sick {
		checks.Shutdown()
	}
	grpc_health_v1.RegisterHealthServer(server, checks)
	go server.Serve(listener)

	config := roster.ConfigFromEnv()
	config.KeepEndpointOrder = true
	config.RetryTimeout = time.Minute
	instance := roster.Instance{App: "pay", ID: *id, Version: *version, IP: "127.0.0.1", Port: listener.Addr().(*net.TCPAddr).Port}
	registration := must(must(roster.New(config)).Register(context.Background(), instance))
	<-stopped.Done()
	if err := registration.Drain(context.Background(), *wait); err != nil {
		log.Fatal(err)
	}
	if *graceful {
		server.GracefulStop()
	}
	server.Stop()
	must(0, registration.Close(context.Background()))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
