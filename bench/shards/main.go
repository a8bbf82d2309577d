// Measures what a large shard set costs while nothing changes, and when one worker joins.
//
//	go run -C bench/shards . "$PWD/target/release/roster"
//
// It starts three nodes, and runs the workers in this process, each with its own client. The bytes are those that this
// process reads and writes. The CPU time is that of all nodes. It needs Linux.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	roster "roster.example/roster/clients/go"
)

var (
	workers = flag.Int("workers", 500, "number of workers")
	shards  = flag.Int("shards", 100_000, "number of shards")
	joins   = flag.Int("joins", 16, "number of workers that join, one after the other")
)

const (
	// A multiple of the interval of heartbeats and of long polls.
	idleWindow = 10 * time.Second
	// The leader plans 5 s after a join. The window begins just before that, and covers all moves.
	beforePlan = 4900 * time.Millisecond
	joinWindow = time.Second
)

var running, starts atomic.Int64

func main() {
	flag.Parse()
	binary := flag.Arg(0)
	cluster := exec.Command(binary, "dev", "--api-port", "0", "--no-agent", "--log", "warn")
	endpoints := start(cluster)
	defer cluster.Wait()
	defer cluster.Process.Signal(os.Interrupt)
	// All workers would warn that the nodes have stopped.
	defer log.SetOutput(io.Discard)

	run := func(arguments ...string) {
		must(exec.Command(binary, append(arguments, "--endpoint", endpoints[0])...).Output())
	}
	run("app", "put", "workers")
	run("shards", "create", "jobs", "--workers", "workers", "--shards", "1")
	for number := range *workers {
		go work(endpoints[number%len(endpoints)], number)
	}
	time.Sleep(10 * time.Second)
	run("shards", "create", "jobs", "--workers", "workers", "--shards", strconv.Itoa(*shards))
	for running.Load() < int64(*shards) {
		time.Sleep(time.Second)
	}
	time.Sleep(10 * time.Second)

	var idle, join cost
	for number := range *joins {
		idle.add(measure(cluster.Process.Pid, idleWindow))
		go work(endpoints[0], *workers+number)
		time.Sleep(beforePlan)
		join.add(measure(cluster.Process.Pid, joinWindow))
	}
	fmt.Printf("%-16s %8s %10s %8s\n", "means", "moves", "kB", "CPU ms")
	idle.print("an idle second", int64(*joins)*int64(idleWindow/time.Second))
	join.print("that of a join", int64(*joins)*int64(joinWindow/time.Second))
}

// A cost is what has happened in one or more windows.
type cost struct {
	moves, bytes int64
	cpu          time.Duration
}

func (c *cost) add(other cost) {
	c.moves += other.moves
	c.bytes += other.bytes
	c.cpu += other.cpu
}

func (c cost) print(name string, seconds int64) {
	fmt.Printf("%-16s %8d %10d %8d\n", name, c.moves/seconds, c.bytes/1000/seconds, c.cpu.Milliseconds()/seconds)
}

// start starts `roster dev`, and returns the addresses of its nodes.
func start(cluster *exec.Cmd) (endpoints []string) {
	lines := bufio.NewScanner(must(cluster.StdoutPipe()))
	cluster.Stderr = os.Stderr
	must(0, cluster.Start())
	for lines.Scan() && !strings.Contains(lines.Text(), "Ctrl-C") {
		if words := strings.Fields(lines.Text()); len(words) > 2 && words[0] == "node" {
			endpoints = append(endpoints, words[2])
		}
	}
	return endpoints
}

func work(endpoint string, number int) {
	client := must(roster.New(roster.Config{Endpoints: endpoint}))
	worker := roster.Instance{App: "workers", ID: fmt.Sprint("worker-", number)}
	log.Print(client.Work(context.Background(), "jobs", worker, func(ctx context.Context, _ roster.Shard) {
		starts.Add(1)
		running.Add(1)
		<-ctx.Done()
		running.Add(-1)
	}))
}

func measure(parent int, window time.Duration) cost {
	before := cost{starts.Load(), ownBytes(), cpuOfChildren(parent)}
	time.Sleep(window)
	return cost{starts.Load() - before.moves, ownBytes() - before.bytes, cpuOfChildren(parent) - before.cpu}
}

// ownBytes returns the number of bytes that this process has read and written.
func ownBytes() int64 {
	words := fields("/proc/self/io")
	return number(words[1]) + number(words[3])
}

func cpuOfChildren(parent int) (sum time.Duration) {
	for _, children := range must(filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", parent))) {
		for _, child := range fields(children) {
			stat := fields("/proc/" + child + "/stat")
			sum += time.Duration(number(stat[13])+number(stat[14])) * 10 * time.Millisecond
		}
	}
	return sum
}

func fields(file string) []string { return strings.Fields(string(must(os.ReadFile(file)))) }

func number(text string) int64 { return must(strconv.ParseInt(text, 10, 64)) }

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}
