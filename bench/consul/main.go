// Compares the CPU time that Roster and Consul take for keys. All systems run at the same time, and are measured in
// turn with HashiCorp's client. The arguments are the builds of Roster to measure.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/consul/api"
)

const (
	// Each round has a new agent, which may choose another server.
	rounds = 6
	// clients is the number of callers that send requests at the same time, each for a key of its own.
	clients  = 16
	requests = 1600
	watchers = 1000
	changes  = 10
	// settle is the time that watchers get to send their next query.
	settle = 300 * time.Millisecond
)

var value = make([]byte, 256)

// A workload calls `measure` with the work to be measured, and with the number of operations in it.
type workload struct {
	name string
	run  func(kv *api.KV, measure func(operations int, work func()))
}

var workloads = []workload{
	{"A put, one at a time", repeat(1, put)},
	{fmt.Sprintf("A put, %d at a time", clients), repeat(clients, put)},
	{"A consistent get, one at a time", repeat(1, get)},
	{fmt.Sprintf("A consistent get, %d at a time", clients), repeat(clients, get)},
	{fmt.Sprintf("A change that wakes %d blocking queries", watchers), wake},
	{"An idle second", func(_ *api.KV, measure func(int, func())) { measure(1, func() { time.Sleep(time.Second) }) }},
}

func main() {
	systems := []*system{startConsul()}
	for number, binary := range os.Args[1:] {
		systems = append(systems, startRoster(number+1, binary))
	}
	for round := range rounds {
		for _, system := range systems {
			system.measureRound(round)
		}
	}
	for _, system := range systems {
		stop(system.servers...)
	}
	printTable(systems)
}

func (s *system) measureRound(round int) {
	agent := s.startAgent(round)
	defer stop(agent)
	transport := &http.Transport{MaxIdleConnsPerHost: watchers + 1}
	defer transport.CloseIdleConnections()
	kv := must(api.NewClient(&api.Config{Address: s.agentAddress, Transport: transport})).KV()
	awaitWrite(s.name, kv)
	repeat(clients, put)(kv, func(_ int, warmUp func()) { warmUp() })
	processes := append(slices.Clone(s.servers), agent)
	for _, workload := range workloads {
		workload.run(kv, func(operations int, work func()) {
			before := cpuTime(processes)
			work()
			s.times[workload.name] = append(s.times[workload.name], (cpuTime(processes)-before)/time.Duration(operations))
		})
	}
}

func awaitWrite(name string, kv *api.KV) {
	var err error
	for range 600 {
		if _, err = kv.Put(&api.KVPair{Key: "ready"}, nil); err == nil {
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
	log.Fatalf("%s accepts no write: %v", name, err)
}

// put changes the key's flags, because Consul does less work for a write that changes nothing.
func put(kv *api.KV, key string) {
	must(kv.Put(&api.KVPair{Key: key, Value: value, Flags: uint64(time.Now().UnixNano())}, nil))
}

func get(kv *api.KV, key string) {
	if pair, _, err := kv.Get(key, &api.QueryOptions{RequireConsistent: true}); pair == nil {
		log.Fatalf("key %s was not returned: %v", key, err)
	}
}

// repeat returns a workload in which each caller sends its next request when it has a response.
func repeat(callers int, request func(*api.KV, string)) func(*api.KV, func(int, func())) {
	return func(kv *api.KV, measure func(int, func())) {
		measure(requests, func() {
			var group sync.WaitGroup
			for caller := range callers {
				group.Go(func() {
					for range requests / callers {
						request(kv, fmt.Sprint("caller/", caller))
					}
				})
			}
			group.Wait()
		})
	}
}

// wake changes a key that many clients watch. Their next queries count as part of the change.
func wake(kv *api.KV, measure func(int, func())) {
	const key = "watched"
	put(kv, key)
	ctx, cancel := context.WithCancel(context.Background())
	var group sync.WaitGroup
	defer group.Wait()
	defer cancel()
	woken := make(chan struct{}, watchers)
	for range watchers {
		group.Go(func() {
			for index := uint64(0); ; {
				_, meta, err := kv.Get(key, (&api.QueryOptions{WaitIndex: index}).WithContext(ctx))
				if ctx.Err() != nil {
					return
				}
				if must(meta, err).LastIndex != index {
					index = meta.LastIndex
					woken <- struct{}{}
				}
			}
		})
	}
	awaitAll := func() {
		for range watchers {
			<-woken
		}
		time.Sleep(settle)
	}
	awaitAll()
	measure(changes, func() {
		for range changes {
			put(kv, key)
			awaitAll()
		}
	})
}

// printTable prints the mean and the range of the rounds. The first system is the one that others are compared with.
func printTable(systems []*system) {
	header, rule := "| CPU time, ms |", "|---|"
	for _, system := range systems {
		header, rule = header+" "+system.name+" |", rule+"---|"
	}
	fmt.Printf("%s\n%s\n", header, rule)
	for _, workload := range workloads {
		fmt.Printf("| %s |", workload.name)
		for at, system := range systems {
			times := system.times[workload.name]
			fmt.Printf(" %.3f (%.3f to %.3f)", mean(times), ms(slices.Min(times)), ms(slices.Max(times)))
			if at > 0 {
				fmt.Printf(", %.2f of %s's", mean(times)/mean(systems[0].times[workload.name]), systems[0].name)
			}
			fmt.Print(" |")
		}
		fmt.Println()
	}
}

func mean(times []time.Duration) (result float64) {
	for _, one := range times {
		result += ms(one) / float64(len(times))
	}
	return result
}

func ms(span time.Duration) float64 { return span.Seconds() * 1000 }

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
