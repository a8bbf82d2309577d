package main

// The loads in this file are open loops, like those of a real fleet: requests are sent on a schedule,
// however fast the nodes answer.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

const (
	// liveApp is the app whose instances have the TTL liveTTL, and send a heartbeat after a third of it.
	liveApp = "live"
	liveTTL = 9 * time.Second
	// openLoopWarmUp is long enough for a JVM to compile what the load runs.
	openLoopWarmUp  = 12 * time.Second
	rolloutWatchers = 1000
	// writeEvery is the time from one registration to the next, which takes the next of openLoopWriters connections.
	writeEvery      = 10 * time.Millisecond
	openLoopWriters = 21
	// loneApp has the instances of the lone writes. floor.c knows it, too.
	loneApp = "alone"
	// warmUpWrites precede the lone writes, as fast as possible.
	warmUpWrites = 20_000
)

// liveFleet runs instances that have a connection each and do nothing but send heartbeats.
func liveFleet(c *cluster, f figures) error {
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
		// ZooKeeper's clients keep the rhythm in which they have connected.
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
	f[liveCPU] = cpu / (float64(*instances) * measured.Seconds() / every.Seconds()) * 1000
	// The floor keeps nothing outside the kernel.
	if _, isFloor := c.system.(*floor); !isFloor {
		f[liveNode] = full / (1 << 20)
		f[liveMemory] = 3 * (full - empty) / float64(*instances) / 1024
	}
	return nil
}

// onSchedule registers `count` instances, one every writeEvery from `begun` on. It returns the time that each
// took in milliseconds, and the CPU time of the nodes before the one with the number `unmeasured`.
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

// loneWrites registers instances so seldom that each finds the nodes asleep, and then leaves them idle.
func loneWrites(c *cluster, f figures) error {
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
	f[aloneCPU], f[aloneTime] = (c.cpu()-before)/float64(measured)*1000, median(times[unmeasured:])
	if _, isFloor := c.system.(*floor); !isFloor {
		time.Sleep(settleTime)
		before = c.cpu()
		time.Sleep(idleTime)
		f[idleCPU] = (c.cpu() - before) / idleTime.Seconds()
	}
	return nil
}

// rollout registers instances of an app that many watch. The delay of an event counts from the time
// for which its registration was scheduled.
func rollout(c *cluster, f figures) error {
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
			return errors.New("the rollout has not reached all watchers")
		}
	}
	f[rolloutCPU] = (c.cpu() - before) / float64(changes-unmeasured) * 1000
	var delays []float64
	for _, times := range all {
		for change := unmeasured; change < changes; change++ {
			delays = append(delays, times[change].Sub(scheduled(change)).Seconds()*1000)
		}
	}
	slices.Sort(delays)
	f[rolloutDelay] = delays[len(delays)*99/100]
	return nil
}
