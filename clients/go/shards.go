package roster

import (
	"context"
	"errors"
	"maps"
	"net/url"
	"time"
)

// Shard is the assignment of a shard to this worker.
type Shard struct {
	// Name is that of a static shard, or app/instance.
	Name string `json:"shard"`
	// FencingToken is higher than those of all earlier holders. Send it with each write, and let the
	// receiver reject lower ones.
	FencingToken uint64 `json:"fencing_token"`
}

// Work registers worker, an instance of the app of a shard set's workers, and calls work in a goroutine
// for each shard that it gets. The context of work ends when the shard is revoked or heartbeats fail.
// work must then return within a fifth of the TTL; the shard passes to another worker only afterwards.
// If work returns while its context lasts, it is called again after a second. Work that does not return
// holds up only its own shard. A panic ends the process, as in any goroutine.
//
// When ctx ends, Work waits for all work, deregisters the worker, and returns nil. If the work on one
// shard hangs then, the worker keeps all its shards until that returns or the process ends. Work returns
// [ErrReplaced] if another process takes the worker's id.
func (c *Client) Work(ctx context.Context, set string, worker Instance, work func(context.Context, Shard)) error {
	registration, err := c.Register(ctx, worker)
	if err != nil {
		return err
	}
	w := shardWorker{client: c, path: path("shard-sets", set, "workers", worker.ID), work: work}
	w.running, w.returned = map[string]running{}, make(chan struct{}, 1)
	for ctx.Err() == nil && registration.Err() == nil {
		current, changed := registration.state()
		w.serve(ctx, current)
		select {
		case <-changed:
		case <-registration.Done():
		case <-ctx.Done():
		}
	}
	for _, work := range w.running {
		<-work.done
	}
	return errors.Join(registration.Err(), registration.Close(context.WithoutCancel(ctx)))
}

// A shardWorker follows the protocol in docs/guides/shards.md.
type shardWorker struct {
	client *Client
	path   string
	work   func(context.Context, Shard)
	// The work on each shard, until it has returned.
	running map[string]running
	// Has a value if some work has returned.
	returned chan struct{}
	// Assignments that were stopped to be released. They are never resumed.
	spent map[Shard]bool
}

type running struct {
	Shard
	stop context.CancelFunc
	done chan struct{}
}

type assignments struct {
	Shards []struct {
		Shard
		Revoking bool
	}
}

// serve works until a lease or ctx ends, which ends the context of all work.
func (w *shardWorker) serve(ctx context.Context, current *incarnation) {
	leased, cancel := context.WithCancel(current.ctx)
	defer context.AfterFunc(ctx, cancel)()
	defer cancel()
	views := make(chan *assignments)
	go w.follow(leased, current, views)
	var wanted, unreleased map[Shard]bool
	var again <-chan time.Time
	for {
		select {
		case view := <-views:
			if wanted, unreleased = nil, nil; view != nil {
				wanted, w.spent = w.split(view)
				unreleased = maps.Clone(w.spent)
			}
		case <-w.returned:
		case <-again:
		case <-leased.Done():
			return
		}
		if leased.Err() != nil || !current.isSafe() {
			continue
		}
		w.stopAllBut(wanted)
		w.start(leased, wanted)
		if w.release(leased, unreleased) != nil {
			again = time.After(time.Second)
		}
	}
}

// follow sends the worker's assignments after each change; nil if the cluster knows no such worker.
func (w *shardWorker) follow(ctx context.Context, current *incarnation, views chan<- *assignments) {
	lastCode := "none"
	poll(ctx, w.client, w.path, url.Values{"incarnation": number(current.number)}, func(view *assignments, err error) bool {
		if err == nil {
			lastCode = "none"
		} else if Code(err) != lastCode {
			lastCode = Code(err)
			w.client.config.Logger.Warn("cannot read the assigned shards", "worker", w.path, "error", err)
		}
		if status := asError(err).Status; err == nil || status == 404 || status == 409 {
			select {
			case views <- view:
			case <-ctx.Done():
			}
		}
		return true
	})
}

func (w *shardWorker) split(view *assignments) (wanted, spent map[Shard]bool) {
	wanted, spent = map[Shard]bool{}, map[Shard]bool{}
	for _, held := range view.Shards {
		if held.Revoking || w.spent[held.Shard] {
			spent[held.Shard] = true
		} else {
			wanted[held.Shard] = true
		}
	}
	return wanted, spent
}

// stopAllBut ends the context of all other work, and forgets the work that has returned.
func (w *shardWorker) stopAllBut(wanted map[Shard]bool) {
	for name, work := range w.running {
		if !wanted[work.Shard] {
			work.stop()
		}
		select {
		case <-work.done:
			delete(w.running, name)
		default:
		}
	}
}

// start begins the work on those shards whose earlier work has returned.
func (w *shardWorker) start(ctx context.Context, wanted map[Shard]bool) {
	for shard := range wanted {
		if _, runs := w.running[shard.Name]; runs {
			continue
		}
		working, stop := context.WithCancel(ctx)
		done := make(chan struct{})
		w.running[shard.Name] = running{shard, stop, done}
		go func() {
			for again := true; again; again = sleep(working, time.Second) && working.Err() == nil {
				w.work(working, shard)
			}
			close(done)
			select {
			case w.returned <- struct{}{}:
			default:
			}
		}()
	}
}

// release passes on those shards whose work has returned, and removes them from unreleased.
func (w *shardWorker) release(ctx context.Context, unreleased map[Shard]bool) error {
	var stopped []Shard
	for shard := range unreleased {
		if _, runs := w.running[shard.Name]; !runs {
			stopped = append(stopped, shard)
		}
	}
	for len(stopped) > 0 {
		some := stopped[:min(len(stopped), 10_000)]
		stopped = stopped[len(some):]
		var answer struct{ Results []struct{ Code string } }
		release := request{method: "POST", path: w.path + "/release", body: map[string][]Shard{"shards": some}}
		if _, err := w.client.call(ctx, release, &answer); err != nil {
			return err
		}
		for _, result := range answer.Results {
			if result.Code != "" && result.Code != "stale-fencing-token" {
				return errors.New(result.Code)
			}
		}
		for _, shard := range some {
			delete(unreleased, shard)
		}
	}
	return nil
}
