package roster

import (
	"context"
	"errors"
	"maps"
	"net/url"
	"time"
)

// Shard describes a unit of work that is assigned to this worker.
type Shard struct {
	// Name is the name of a static shard, or app/instance.
	Name string `json:"shard"`
	// FencingToken is higher than the token of any earlier holder. Send it with each write, so that the receiver can
	// reject writes with a lower token.
	FencingToken uint64 `json:"fencing_token"`
}

// Work registers the given instance as a worker and processes the shards that are assigned to it. The instance must
// belong to the shard set's worker app.
//
// For each shard, Work calls the work callback in a new goroutine. The callback's context is cancelled when the shard
// is revoked or heartbeats fail, and the callback must then return within a fifth of the TTL. The shard is released to
// another worker only after the callback has returned. If the callback returns before its context is cancelled, it is
// called again after a second. A callback that hangs blocks only its own shard. A panic crashes the process, as in any
// goroutine.
//
// When ctx is done, Work waits for all callbacks to return, deregisters the worker, and returns nil. If a callback
// hangs, the worker keeps all its shards until that callback returns or the process exits. Work returns [ErrReplaced]
// if another process takes over the worker's id.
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

// A shardWorker implements the protocol in docs/guides/shards.md.
type shardWorker struct {
	client *Client
	path   string
	work   func(context.Context, Shard)
	// The running work callback for each shard, by shard name.
	running map[string]running
	// Signalled when a work callback has returned.
	returned chan struct{}
	// Assignments whose work was stopped so that the shard can be released. Work on them is never resumed.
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

// serve processes shards until the lease expires or ctx is done, and then cancels the context of all work.
func (w *shardWorker) serve(ctx context.Context, current *incarnation) {
	leased, cancel := context.WithCancel(current.ctx)
	defer context.AfterFunc(ctx, cancel)()
	defer cancel()
	views := make(chan *assignments)
	go w.watchAssignments(leased, current, views)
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

// watchAssignments sends the worker's assignments to the views channel after each change. It sends nil if the cluster
// reports that the worker is not registered.
func (w *shardWorker) watchAssignments(ctx context.Context, current *incarnation, views chan<- *assignments) {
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

// stopAllBut cancels the work on all shards that are not in the wanted set. It also removes a shard from w.running if
// the work on that shard has finished.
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

// start runs the work callback in a new goroutine for each shard in wanted. It skips a shard if an earlier call for
// that shard is still running.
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

// release releases the shards in the unreleased map and removes them from the map. It skips a shard if that shard's
// callback is still running.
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
		var response struct{ Results []struct{ Code string } }
		release := request{method: "POST", path: w.path + "/release", body: map[string][]Shard{"shards": some}}
		if _, err := w.client.call(ctx, release, &response); err != nil {
			return err
		}
		for _, result := range response.Results {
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
