// A worker keeps the counts of its shards in memory. It loads a shard when it gets it, and saves it before it passes on.
package main

import (
	"context"
	"flag"
	"log"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"counter"
	roster "roster.example/roster/clients/go"
	rostergrpc "roster.example/roster/clients/go/grpc"
)

func main() {
	id := flag.String("id", "", "the id of this worker")
	listen := flag.String("listen", "127.0.0.1:0", "the `HOST:PORT` at which callers reach this worker")
	dir := flag.String("dir", "counts", "the directory in which all workers save their shards")
	ttl := flag.Duration("ttl", 10*time.Second, "the time without heartbeats after which other workers get the shards")
	flag.Parse()
	if *id == "" {
		log.Fatal("the worker has no id; pass one with -id")
	}
	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	client, err := roster.New(roster.ConfigFromEnv())
	check(err)
	check(os.MkdirAll(*dir, 0o777))
	listener, err := net.Listen("tcp", *listen)
	check(err)

	// A request reaches the handler only while this worker owns its key.
	var guard roster.Guard[*Counts]
	server := grpc.NewServer(grpc.UnaryInterceptor(rostergrpc.GuardInterceptor(&guard, counter.KeyOf)))
	counter.Register(server, func(ctx context.Context, key string) int64 {
		return rostergrpc.Admission[*Counts](ctx).State.Increment(key)
	})
	go server.Serve(listener)

	address := listener.Addr().(*net.TCPAddr)
	self := roster.Instance{App: "counter", ID: *id, IP: address.IP.String(), Port: address.Port, TTL: *ttl}
	options := roster.WorkOptions{Guard: &guard, Drain: 30 * time.Second}
	err = client.WorkWith(stopped, "counter", self, options, func(ctx context.Context, shard roster.Shard) {
		file := filepath.Join(*dir, shard.Name+".json")
		counts, err := Load(file)
		if err != nil {
			shard.Fail(err)
			return
		}
		guard.Serve(ctx, shard, counts) // Returns when the shard has to stop, and its last request has ended.
		check(counts.Save(file))
	})
	server.GracefulStop()
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
