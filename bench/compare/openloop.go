package main

// The loads in this file are open loops, like those of a real fleet: requests are sent on a schedule,
// however fast the nodes respond.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	// liveApp is the app used by liveFleet. Its instances have the TTL liveTTL and send three heartbeats per TTL.
	liveApp = "live"
	liveTTL = 9 * time.Second
	// openLoopWarmUp is the warm-up time, long enough for a JVM to JIT-compile the code that the load exercises.
	openLoopWarmUp  = 12 * time.Second
	rolloutWatchers = 1000
	// writeEvery is the interval between registrations. They are sent round-robin over openLoopWriters connections.
	writeEvery      = 10 * time.Millisecond
	openLoopWriters = 21
	// loneApp is the app in which loneWrites registers its instances. floor.c hard-codes the same name.
	loneApp = "alone"
	// warmUpWrites is the number of writes that are sent at full speed before loneWrites starts measuring.
	warmUpWrites = 20_000
)

// liveFleet measures the nodes' CPU and memory usage while many instances send only heartbeats. Each instance has its
// own connection.
func liveFleet(c *cluster, out results) error {
	const every = liveTTL / 3
	time.Sleep(settleTime)
	empty, err := c.mean(residentMemory)
	if err != nil {
		return err
	}
	running, stop := context.WithCancelCause(context.Background())
	var joined, ended sync.WaitGroup
	defer ended.Wait()
	defer stop(nil)
	begun, joining := time.Now(), make(chan struct{}, 16)
	live := func(number int) error {
		id, slot := fmt.Sprint(number), begun.Add(every*time.Duration(number)/time.Duration(*instances))
		// Stagger the connections, because ZooKeeper's clients send pings on a schedule that starts when they connect.
		time.Sleep(time.Until(slot))
		joining <- struct{}{}
		one, err := c.open(c.nodes[number%3])
		if err == nil {
			defer one.close()
			err = one.register(liveApp, id)
		}
		<-joining
		joined.Done()
		for err == nil || errors.Is(err, errors.ErrUnsupported) {
			select {
			case <-running.Done():
				return nil
			case <-time.After(every - time.Since(slot)%every):
				err = one.heartbeat(liveApp, id)
			}
		}
		return err
	}
	joined.Add(*instances)
	for number := range *instances {
		ended.Go(func() { stop(live(number)) })
	}
	joined.Wait()
	time.Sleep(openLoopWarmUp)
	before, measured := c.cpu(), 3**duration
	time.Sleep(measured)
	cpu := c.cpu() - before
	full, err := c.mean(residentMemory)
	if err := errors.Join(err, context.Cause(running)); err != nil {
		return err
	}
	out[liveCPU] = cpu / (float64(*instances) * measured.Seconds() / every.Seconds()) * 1000
	// The floor server keeps no per-connection state outside the kernel.
	if _, isFloor := c.system.(*floor); !isFloor {
		out[liveNode] = full / (1 << 20)
		out[liveMemory] = 3 * (full - empty) / float64(*instances) / 1024
	}
	return nil
}

// onSchedule registers `count` instances at intervals of writeEvery, starting at the time `begun`. It returns each
// registration's latency in milliseconds. The first `unmeasured` registrations are a warm-up. cpuBefore is the total
// CPU time that the nodes had used by the end of the warm-up.
func onSchedule(
	c *cluster, opened []connection, app string, begun time.Time, unmeasured, count int,
) (times []float64, cpuBefore float64, err error) {
	times = make([]float64, count)
	err = parallel(openLoopWriters, func(writer int) error {
		for number := writer; number < count; number += openLoopWriters {
			time.Sleep(time.Until(begun.Add(time.Duration(number) * writeEvery)))
			if number == unmeasured {
				cpuBefore = c.cpu()
			}
			sent := time.Now()
			if err := opened[writer].register(app, fmt.Sprint(number)); err != nil {
				return err
			}
			times[number] = time.Since(sent).Seconds() * 1000
		}
		return nil
	})
	return times, cpuBefore, err
}

// loneWrites measures the CPU time and latency of isolated writes. It registers instances at a low rate, so that the
// nodes are idle before each write. Afterwards, it measures the nodes' CPU usage without any load.
func loneWrites(c *cluster, out results) error {
	opened, err := openAll(c, openLoopWriters)
	defer closeAll(opened)
	if err != nil {
		return err
	}
	err = parallel(openLoopWriters, func(writer int) (err error) {
		for number := writer; number < warmUpWrites && err == nil; number += openLoopWriters {
			err = opened[writer].register(loneApp, fmt.Sprint("warm-", number))
		}
		return err
	})
	if err != nil {
		return err
	}
	c.waitUntilIdle()
	unmeasured, measured := int(openLoopWarmUp/writeEvery), int(3**duration/writeEvery)
	times, before, err := onSchedule(c, opened, loneApp, time.Now(), unmeasured, unmeasured+measured)
	if err != nil {
		return err
	}
	out[aloneCPU], out[aloneTime] = (c.cpu()-before)/float64(measured)*1000, median(times[unmeasured:])
	if _, isFloor := c.system.(*floor); !isFloor {
		time.Sleep(settleTime)
		before = c.cpu()
		time.Sleep(idleTime)
		out[idleCPU] = (c.cpu() - before) / idleTime.Seconds()
	}
	return nil
}

// rollout registers instances in an app that has many watchers. Each event's delay is measured from the time at which
// the registration was scheduled to be sent.
func rollout(c *cluster, out results) error {
	opened, err := openAll(c, openLoopWriters+rolloutWatchers)
	defer closeAll(opened)
	if err != nil {
		return err
	}
	unmeasured := int(openLoopWarmUp / 3 / writeEvery)
	changes := unmeasured + int(2**duration/writeEvery)
	arrivals := make(chan []time.Time, rolloutWatchers)
	for _, one := range opened[openLoopWriters:] {
		times := make([]time.Time, 0, changes)
		err := one.watch("rolled", func(count int) {
			if times = append(times, slices.Repeat([]time.Time{time.Now()}, count)...); len(times) == changes {
				arrivals <- times
			}
		})
		if err != nil {
			return err
		}
	}
	c.waitUntilIdle()
	begun := time.Now()
	scheduled := func(change int) time.Time { return begun.Add(time.Duration(change) * writeEvery) }
	_, before, err := onSchedule(c, opened, "rolled", begun, unmeasured, changes)
	if err != nil {
		return err
	}
	var all [][]time.Time
	for range rolloutWatchers {
		select {
		case times := <-arrivals:
			all = append(all, times)
		case <-time.After(maxWait):
			return errors.New("the rollout did not reach all watchers in time")
		}
	}
	out[rolloutCPU] = (c.cpu() - before) / float64(changes-unmeasured) * 1000
	var delays []float64
	for _, times := range all {
		for change := unmeasured; change < changes; change++ {
			delays = append(delays, times[change].Sub(scheduled(change)).Seconds()*1000)
		}
	}
	slices.Sort(delays)
	out[rolloutDelay] = delays[len(delays)*99/100]
	return nil
}
