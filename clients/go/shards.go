package roster

import (
	"context"
	"errors"
	"maps"
	"net/url"
	"slices"
	"time"
)

// Shard is the assignment of a shard to this worker.
type Shard struct {
	// Name is that of a static shard, or app/instance.
	Name string `json:"shard"`
	// FencingToken is higher than those of all earlier holders. Send it with each write, and let the
	// receiver refuse lower ones.
	FencingToken uint64 `json:"fencing_token"`
}

// Work registers worker, an instance of the app of a shard set's workers, and calls work in a goroutine
// for each shard that it gets. The context of work ends when the shard is revoked or heartbeats fail.
// work must then return within a fifth of the TTL; the shard passes to another worker only afterwards.
// If work returns while its context lasts, it is called again after a second.
//
// When ctx ends, Work waits for all work, deregisters the worker, and returns nil. It returns
// [ErrReplaced] if another process takes the worker's id.
func (c *Client) Work(ctx context.Context, set string, worker Instance, work func(context.Context, Shard)) error {
	registration, err := c.Register(ctx, worker)
	if err != nil {
		return err
	}
	w := shardWorker{c, path("shard-sets", set, "workers", worker.ID), work, map[Shard]running{}, map[Shard]bool{}}
	for ctx.Err() == nil && registration.Err() == nil {
		current, changed := registration.state()
		w.serve(ctx, current)
		select {
		case <-changed:
		case <-registration.Done():
		case <-ctx.Done():
		}
	}
	return errors.Join(registration.Err(), registration.Close(context.WithoutCancel(ctx)))
}

// A shardWorker follows the protocol in docs/shards.md.
type shardWorker struct {
	client  *Client
	path    string
	work    func(context.Context, Shard)
	running map[Shard]running
	// Assignments that were stopped to be released. They are never resumed.
	spent map[Shard]bool
}

type running struct {
	stop context.CancelFunc
	done chan struct{}
}

type assignments struct {
	Shards []struct {
		Shard
		Revoking bool
	}
}

// serve works until a lease or ctx ends, and returns when all work has stopped.
func (w *shardWorker) serve(ctx context.Context, current *incarnation) {
	leased, cancel := context.WithCancel(current.ctx)
	defer context.AfterFunc(ctx, cancel)()
	defer w.stopAllBut(nil)
	defer cancel()
	lastCode := "none"
	for query := (url.Values{"incarnation": number(current.number)}); ; sleep(leased, time.Second) {
		poll(leased, w.client, w.path, query, func(view assignments, err error) bool {
			if err == nil {
				lastCode = "none"
				// After a release that has failed, the next read must not wait for a change.
				return current.isSafe() && w.apply(leased, view) == nil
			}
			if status := asError(err).Status; status == 404 || status == 409 {
				w.stopAllBut(nil)
			}
			if Code(err) != lastCode {
				lastCode = Code(err)
				w.client.config.Logger.Warn("cannot read the assigned shards", "worker", w.path, "error", err)
			}
			return true
		})
		if leased.Err() != nil {
			return
		}
	}
}

func (w *shardWorker) apply(ctx context.Context, view assignments) error {
	wanted, spent := map[Shard]bool{}, map[Shard]bool{}
	for _, held := range view.Shards {
		if held.Revoking || w.spent[held.Shard] {
			spent[held.Shard] = true
		} else {
			wanted[held.Shard] = true
		}
	}
	w.spent = spent
	w.stopAllBut(wanted)
	for shard := range wanted {
		if _, runs := w.running[shard]; !runs && ctx.Err() == nil {
			working, stop := context.WithCancel(ctx)
			done := make(chan struct{})
			w.running[shard] = running{stop, done}
			go func() {
				defer close(done)
				for again := true; again; again = sleep(working, time.Second) && working.Err() == nil {
					w.work(working, shard)
				}
			}()
		}
	}
	for some := range slices.Chunk(slices.Collect(maps.Keys(spent)), 10_000) {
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
	}
	return nil
}

func (w *shardWorker) stopAllBut(wanted map[Shard]bool) {
	for shard, work := range w.running {
		if !wanted[shard] {
			work.stop()
		}
	}
	for shard, work := range w.running {
		if !wanted[shard] {
			<-work.done
			delete(w.running, shard)
		}
	}
}
