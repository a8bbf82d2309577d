package main

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"
)

const (
	idleTime    = 30 * time.Second
	settleTime  = 5 * time.Second
	connections = 64
	watchers    = 200
	kills       = 9
	// listed is the number of instances in the app that the list benchmark reads. The heartbeat benchmark renews the same
	// instances.
	listed = 100
	// warmUp is the time for which each load runs before its measurement begins.
	warmUp = 2 * time.Second
	// attempt is the timeout for a write after the leader was killed. The writer then tries the
	// next node.
	attempt = 100 * time.Millisecond
)

// measurements run in this order, each with a new cluster.
var measurements = []struct {
	name     string
	run      func(*cluster, results) error
	hasFloor bool
}{
	{"fleet", liveFleet, true},
	{"alone", loneWrites, true},
	{"rollout", rollout, false},
	{"memory", memoryAndRestart, false},
	{"loops", loads, false},
	{"outages", outages, false},
}

// memoryAndRestart measures the memory of idle nodes. It then registers `fleet`
// instances, and measures the memory per instance and the time that a follower needs to restart.
func memoryAndRestart(c *cluster, out results) error {
	time.Sleep(settleTime)
	resident, err := c.mean(residentMemory)
	if err != nil {
		return err
	}
	out[emptyMemory] = resident / (1 << 20)
	empty, err := c.mean(c.memory)
	if err != nil {
		return err
	}
	if err := fill(c); err != nil {
		return err
	}
	c.waitUntilIdle()
	// Allocators return unused memory with a delay.
	time.Sleep(settleTime)
	full, err := c.mean(c.memory)
	if err != nil {
		return err
	}
	out[instanceMemory] = (full - empty) / fleet
	out[restart], err = restartFollower(c)
	return err
}

// fill registers `fleet` instances, spread over `fleetApps` apps.
func fill(c *cluster) error {
	const writers = 5
	return parallel(writers, func(writer int) error {
		one, err := c.open(c.nodes[writer%3])
		if err != nil {
			return err
		}
		defer one.close()
		for app := writer; app < fleetApps; app += writers {
			if err := one.fill(app); err != nil {
				return err
			}
		}
		return nil
	})
}

// restartFollower kills a follower and restarts it. It returns how many seconds the follower takes from the restart
// until it lists all instances.
func restartFollower(c *cluster) (float64, error) {
	follower := c.nodes[1]
	c.kill(follower)
	begun := time.Now()
	if err := c.start(follower); err != nil {
		return 0, err
	}
	for time.Since(begun) < maxWait {
		count := 0
		err := c.within(maxWait, follower, func(one connection) (err error) {
			count, err = one.listFleet()
			return err
		})
		if err == nil && count == fleet {
			return time.Since(begun).Seconds(), nil
		}
		time.Sleep(5 * time.Millisecond)
	}
	return 0, errors.New("the restarted node did not return all registered instances in time")
}

func loads(c *cluster, out results) error {
	if err := fanOut(c, out); err != nil {
		return err
	}
	// Keep this connection open, because some systems delete the instances of a connection that
	// closes.
	one, err := c.open(c.nodes[0])
	if err != nil {
		return err
	}
	defer one.close()
	for number := range listed {
		if err := one.register("listed", fmt.Sprint(number)); err != nil {
			return err
		}
	}
	for _, load := range []struct {
		connections int
		// rate and cpu are the metrics that this load measures. Either is nil if the results table does not show it.
		rate, cpu *metric
		run       func(one connection, worker, call int) error
	}{
		{connections, nil, listCPU, func(one connection, _, _ int) error { return one.list("listed") }},
		{connections, nil, heartbeatCPU, func(one connection, worker, call int) error {
			return one.heartbeat("listed", fmt.Sprint((worker*7+call)%listed))
		}},
		{1, registerOne, nil, func(one connection, _, call int) error {
			return one.register("one", fmt.Sprint(call))
		}},
		{connections, registerRate, registerCPU, func(one connection, worker, call int) error {
			return one.register("many", fmt.Sprintf("%d-%d", worker, call))
		}},
	} {
		rate, cpu, err := runLoad(c, load.connections, load.run)
		if errors.Is(err, errors.ErrUnsupported) {
			continue
		}
		if err != nil {
			return err
		}
		out[load.rate], out[load.cpu] = rate, cpu
	}
	return nil
}

// runLoad calls run in a loop on each of `count` connections. It returns the operations per second and the nodes' CPU
// seconds per 1,000 operations. If there is only one connection, it goes to the leader.
func runLoad(
	c *cluster, count int, run func(one connection, worker, call int) error,
) (rate, cpu float64, err error) {
	opened, err := openAll(c, count)
	defer closeAll(opened)
	if err != nil {
		return 0, 0, err
	}
	c.waitUntilIdle()
	var done atomic.Int64
	var stop atomic.Bool
	result := make(chan error, 1)
	go func() {
		result <- parallel(count, func(worker int) error {
			for call := 0; !stop.Load(); call++ {
				if err := run(opened[worker], worker, call); err != nil {
					return err
				}
				done.Add(1)
			}
			return nil
		})
	}()
	time.Sleep(warmUp)
	begun, before, first := time.Now(), c.cpu(), done.Load()
	time.Sleep(*duration)
	operations := float64(done.Load() - first)
	rate, cpu = operations/time.Since(begun).Seconds(), (c.cpu()-before)/operations*1000
	stop.Store(true)
	return rate, cpu, <-result
}

// fanOut repeatedly registers and deregisters an instance. Each change waits until all watchers have received the
// previous one.
func fanOut(c *cluster, out results) error {
	opened, err := openAll(c, watchers+1)
	defer closeAll(opened)
	if err != nil {
		return err
	}
	arrived := make(chan struct{}, watchers)
	for _, one := range opened[1:] {
		if err := one.watch("watched", func(int) { arrived <- struct{}{} }); err != nil {
			return err
		}
	}
	registered := false
	run := func(duration time.Duration) (times []float64, err error) {
		for begun := time.Now(); time.Since(begun) < duration; registered = !registered {
			change, changed := opened[0].register, time.Now()
			if registered {
				change = opened[0].deregister
			}
			if err := change("watched", "a"); err != nil {
				return nil, err
			}
			for range watchers {
				select {
				case <-arrived:
				case <-time.After(maxWait):
					return nil, errors.New("a change did not reach all watchers in time")
				}
			}
			times = append(times, time.Since(changed).Seconds()*1000)
		}
		return times, nil
	}
	c.waitUntilIdle()
	if _, err := run(warmUp); err != nil {
		return err
	}
	before := c.cpu()
	times, err := run(*duration)
	if err != nil {
		return err
	}
	out[changeCPU] = (c.cpu() - before) / float64(len(times)) * 1000
	out[changeTime] = median(times)
	return nil
}

// outages repeatedly kills the leader, and measures the time until the next write succeeds.
func outages(c *cluster, out results) error {
	var times []float64
	for kill := range kills {
		if err := c.startAll(); err != nil {
			return err
		}
		c.waitUntilIdle()
		begun := time.Now()
		c.kill(c.nodes[0])
		for number := 0; ; number++ {
			err := c.within(attempt, c.nodes[1+number%2], func(one connection) error {
				return one.register("outage", fmt.Sprintf("%d-%d", kill, number))
			})
			if err == nil {
				break
			}
			if time.Since(begun) > maxWait {
				return fmt.Errorf("no write succeeded after the leader was killed: %w", err)
			}
		}
		times = append(times, time.Since(begun).Seconds())
	}
	out[outage] = median(times)
	return nil
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}

// openAll opens connections, distributed over the nodes.
func openAll(c *cluster, count int) ([]connection, error) {
	var opened []connection
	for i := range count {
		one, err := c.open(c.nodes[i%3])
		if err != nil {
			return opened, err
		}
		opened = append(opened, one)
	}
	return opened, nil
}

func closeAll(opened []connection) {
	for _, one := range opened {
		one.close()
	}
}

// parallel calls run(0) to run(count-1) concurrently, and returns the first error.
func parallel(count int, run func(number int) error) error {
	results := make(chan error, count)
	for number := range count {
		go func() { results <- run(number) }()
	}
	var first error
	for range count {
		if err := <-results; first == nil {
			first = err
		}
	}
	return first
}
