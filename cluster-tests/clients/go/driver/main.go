// Lets the conformance suite drive the Go client. driver.py describes the commands.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	roster "roster.example/roster/clients/go"
)

var (
	ttl          = 5 * time.Second
	client       *roster.Client
	registration *roster.Registration
	cache        *roster.Instances
	callEnded    = func() {}
	lock         *roster.Lock
	ring         func() *roster.Ring
	stopWorking  func() error
)

func main() {
	config := roster.ConfigFromEnv()
	config.App = "driver"
	config.KeepEndpointOrder = os.Getenv("SHUFFLE_ENDPOINTS") == ""
	var err error
	if client, err = roster.New(config); err != nil {
		log.Fatal(err)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Split(lines.Text(), " ")
		if reply, err := run(context.Background(), words[0], words[1:]); err != nil {
			fmt.Println("error", roster.Code(err), err)
		} else {
			fmt.Println(reply)
		}
	}
}

func run(ctx context.Context, command string, words []string) (reply any, err error) {
	number := func(at int) int {
		n, _ := strconv.Atoi(words[at])
		return n
	}
	switch command {
	case "ttl": // Sets the TTL, in seconds, for later commands.
		ttl = time.Duration(number(0)) * time.Second
	case "register":
		registration, err = client.Register(ctx, roster.Instance{App: words[0], ID: words[1], IP: "127.0.0.1", Port: number(2), TTL: ttl})
	case "register-if-absent":
		registration, err = client.RegisterIfAbsent(ctx, roster.Instance{App: words[0], ID: words[1], IP: "127.0.0.1", Port: number(2), TTL: ttl})
	case "registration":
		if errors.Is(registration.Err(), roster.ErrReplaced) {
			return "replaced", nil
		}
		return map[bool]string{true: "safe", false: "unsafe"}[registration.IsSafe()], nil
	case "drain":
		var late *roster.DrainError
		if err = registration.Drain(ctx, time.Duration(number(0))*time.Second); errors.As(err, &late) {
			return fmt.Sprint("false ", len(late.Lagging)), nil
		}
		return "true 0", err
	case "leave":
		err = registration.Close(ctx)
	case "subscribe":
		cache, err = client.WatchInstances(ctx, words[0])
	case "instances":
		var ids []string
		instances, _ := cache.List()
		for _, instance := range instances {
			ids = append(ids, instance.ID)
		}
		return strings.Join(ids, " "), nil
	case "stale":
		return cache.IsStale(), nil
	case "rejected":
		return cache.Err() != nil, nil
	case "choose":
		callEnded()
		var instance roster.Instance
		instance, callEnded, _ = cache.Choose()
		return instance.ID, nil
	case "borrow": // Borrows the list until call-ended.
		_, _, callEnded = cache.Borrow()
	case "call-ended":
		callEnded()
	case "unsubscribe":
		err = cache.Close(ctx)
	case "lock":
		if number(1) == 0 {
			return hold(client.TryLock(ctx, words[0], roster.LockOptions{TTL: ttl}))
		}
		waiting, cancel := context.WithTimeout(ctx, time.Duration(number(1))*time.Second)
		defer cancel()
		return hold(client.Lock(waiting, words[0], roster.LockOptions{TTL: ttl}))
	case "lead":
		return hold(client.Lead(ctx, words[0], words[1], roster.LockOptions{TTL: ttl}))
	case "watch-leader": // Prints one reply for each value.
		for value, exists := range client.WatchLeader(ctx, words[0]) {
			if value == words[1] { // Stop at this value.
				break
			}
			fmt.Println(exists, value)
		}
	case "held":
		return lock.IsSafe(), nil
	case "release":
		err = lock.Release(ctx)
	case "ring":
		ring, err = client.WatchRing(ctx, words[0])
	case "owner":
		return ring().Owner([]byte(words[0])), nil
	case "work":
		err = work(ctx, words[0], roster.Instance{App: words[1], ID: words[2], TTL: ttl}, words[3])
	case "stop-working":
		err = stopWorking()
	case "admit":
		return admit(ctx, words[0], false)
	case "begin-request":
		return admit(ctx, words[0], true)
	case "request-is-awaited":
		return isRequestAwaited(), nil
	case "end-request":
		request.Done()
	case "route":
		router, err = client.NewRouter(ctx, words[0])
	case "locate":
		return locate(ctx, words[0], time.Duration(number(1))*time.Second)
	case "call":
		return call(ctx, words[0], time.Duration(number(1))*time.Second, words[2:])
	default:
		err = errors.New("unknown command")
	}
	return "ok", err
}

func hold(held *roster.Lock, err error) (any, error) {
	if err != nil {
		return nil, err
	}
	lock = held
	return held.FencingToken, nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func work(ctx context.Context, set string, worker roster.Instance, path string) error {
	journal, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	working, stop := context.WithCancel(ctx)
	ended := make(chan error, 1)
	var tried sync.Map
	own := new(roster.Guard[struct{}])
	guard = own
	options := roster.WorkOptions{Guard: own, Prepare: func(ctx context.Context, shard roster.Shard) error {
		if exists(path + ".loading") {
			fmt.Fprintln(journal, "loads", worker.ID, shard.Name, shard.FencingToken)
		}
		for exists(path+".loading") && ctx.Err() == nil {
			time.Sleep(20 * time.Millisecond)
		}
		switch worker.ID {
		case "broken":
			return errors.New("no space left")
		case "costly":
			return shard.SetCost(3)
		}
		return nil
	}}
	go func() {
		ended <- client.WorkWith(working, set, worker, options, func(ctx context.Context, shard roster.Shard) {
			if _, wasTried := tried.LoadOrStore(shard.Name, true); worker.ID == "clumsy" && !wasTried {
				return
			}
			fmt.Fprintln(journal, "start", worker.ID, shard.Name, shard.FencingToken)
			own.Serve(ctx, shard, struct{}{})
			if exists(path + "." + shard.Name) {
				fmt.Fprintln(journal, "hangs", worker.ID, shard.Name, shard.FencingToken)
			}
			for exists(path + "." + shard.Name) {
				time.Sleep(20 * time.Millisecond)
			}
			fmt.Fprintln(journal, "stop", worker.ID, shard.Name, shard.FencingToken)
		})
	}()
	stopWorking = func() error {
		stop()
		return <-ended
	}
	return nil
}
