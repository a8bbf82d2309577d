package roster

import (
	"context"
	"fmt"
	"sync"
	"time"
)

// The longest time for which a request waits for a shard that is starting or stopping.
const admitWithin = 5 * time.Second

// A Guard admits only the requests for keys that this worker owns, and keeps a shard from stopping while its requests
// run. T is the state of one shard, which the guard hands to admitted requests. docs/reference/keys.md has the rules.
//
// Set the guard in [WorkOptions], call [Guard.Serve] in the work callback, and pass each request through [Guard.Admit]:
//
//	var guard roster.Guard[*Rooms]
//	client.WorkWith(ctx, "rooms", worker, roster.WorkOptions{Guard: &guard}, func(ctx context.Context, shard roster.Shard) {
//		rooms := load(shard)
//		guard.Serve(ctx, shard, rooms)
//		save(shard, rooms)
//	})
//
// The zero value is ready to use, and rejects all requests until its worker has shards. A Guard belongs to one worker.
// It is safe for concurrent use, and must not be copied.
type Guard[T any] struct {
	mutex sync.Mutex
	holdings
	served map[string]*servedShard[T]
	// Notified when the holdings change, or a shard starts.
	changed broadcast
}

// AnyGuard is a [*Guard] with any type of state.
type AnyGuard interface {
	// update changes the holdings under the guard's lock.
	update(change func(*holdings))
}

// holdings is what a worker tells its guard.
type holdings struct {
	set string
	// The assignments by the names of their shards, and the lease under which they were read.
	shards map[string]assignment
	lease  *lease
	// The number of shards that the latest assignments had. It is 0 if there were none yet, or if they route no keys.
	keyShards int
	// Whether the worker holds shards of a set that does not route keys.
	routesNoKeys bool
	// Whether the worker is deregistering, which ends its lease before the cluster has reassigned its shards.
	isLeaving bool
}

type servedShard[T any] struct {
	shard    Shard
	state    T
	ctx      context.Context
	requests sync.WaitGroup
}

// An Admission allows one request to use a shard, until [Admission.Done] is called.
type Admission[T any] struct {
	// Shard is the key's shard, with its fencing token.
	Shard Shard
	// State is the value that was passed to [Guard.Serve]. The requests of a shard share it, and run concurrently.
	State T
	// Stopping is closed when the shard waits for this request in order to stop. A long request should then end.
	Stopping <-chan struct{}

	done func()
}

// Done ends the request. Further calls do nothing.
func (a *Admission[T]) Done() { a.done() }

// NotOwnerError is a guard's rejection of a request. It matches [ErrNotOwner].
type NotOwnerError struct {
	// Shard is the key's shard. It is empty if the worker has not held a shard yet, and so does not know their number.
	Shard string
}

func (e *NotOwnerError) Error() string {
	if e.Shard == "" {
		return "roster: this worker serves no shards; retry at the key's owner"
	}
	return fmt.Sprintf("roster: this worker does not serve shard %s; retry at its owner", e.Shard)
}

func (e *NotOwnerError) Unwrap() error { return ErrNotOwner }

// Serve admits requests for a shard until ctx is done, and returns when the last of them has ended. Call it in the work
// callback, with that callback's context and shard. It panics if the guard is not set in the worker's [WorkOptions].
func (g *Guard[T]) Serve(ctx context.Context, shard Shard, state T) {
	if shard.task == nil || shard.task.guard != AnyGuard(g) {
		panic("roster: Guard.Serve needs a shard of the worker that has this guard in WorkOptions.Guard")
	}
	served := &servedShard[T]{shard: shard, state: state, ctx: ctx}
	g.mutex.Lock()
	if g.served == nil {
		g.served = map[string]*servedShard[T]{}
	}
	g.served[shard.Name] = served
	g.changed.notify()
	g.mutex.Unlock()

	<-ctx.Done()
	g.mutex.Lock()
	delete(g.served, shard.Name)
	g.mutex.Unlock()
	served.requests.Wait()
}

// Admit admits a request for a key if this worker serves the key's shard. Call it before any work, and call
// [Admission.Done] when the request has ended.
//
// While the shard is starting or stopping, Admit waits for up to 5 s, or until ctx is done. It returns a [*NotOwnerError]
// if it rejects the request; tell the caller to retry. It returns [ErrNoKeyRouting] if the worker's set does not route
// keys, which no retry can fix.
func (g *Guard[T]) Admit(ctx context.Context, key []byte) (*Admission[T], error) {
	var timeout <-chan time.Time
	for {
		admission, wait, err := g.tryAdmit(key)
		if wait.changed == nil {
			return admission, err
		}
		if timeout == nil {
			timeout = time.After(admitWithin)
		}
		select {
		case <-wait.changed:
		case <-wait.leaseEnded:
		case <-timeout:
			return nil, err
		case <-ctx.Done():
			return nil, err
		}
	}
}

// An admissionWait has the events after which a rejected request may be tried again. It is zero for a final decision.
type admissionWait struct{ changed, leaseEnded <-chan struct{} }

func (g *Guard[T]) tryAdmit(key []byte) (*Admission[T], admissionWait, error) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	if g.routesNoKeys {
		return nil, admissionWait{}, fmt.Errorf("roster: cannot guard the shard set %q: %w", g.set, ErrNoKeyRouting)
	}
	if g.keyShards == 0 {
		return nil, admissionWait{}, &NotOwnerError{}
	}
	name := ShardOf(key, g.keyShards)
	listed, isListed := g.shards[name]
	if isListed && g.isLeaving {
		return nil, admissionWait{changed: g.changed.next()}, &NotOwnerError{name}
	}
	if !isListed || !g.lease.isSafe() {
		return nil, admissionWait{}, &NotOwnerError{name}
	}
	served := g.served[name]
	isRunning := served != nil && served.ctx.Err() == nil && served.shard.FencingToken == listed.FencingToken
	if !isRunning || listed.Revoking || listed.KeyShards != g.keyShards {
		return nil, admissionWait{g.changed.next(), g.lease.ctx.Done()}, &NotOwnerError{name}
	}
	served.requests.Add(1)
	return &Admission[T]{served.shard, served.state, served.ctx.Done(), sync.OnceFunc(served.requests.Done)}, admissionWait{}, nil
}

func (g *Guard[T]) update(change func(*holdings)) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	change(&g.holdings)
	g.changed.notify()
}

// assign replaces the assignments.
func (h *holdings) assign(shards map[string]assignment, lease *lease) {
	h.shards = shards
	h.lease = lease
	h.routesNoKeys = false
	for _, listed := range shards {
		// The events of incoming shards do not have the number of shards.
		if listed.Handover == "" || listed.KeyShards > 0 {
			h.keyShards = listed.KeyShards
			h.routesNoKeys = listed.KeyShards == 0
			return
		}
	}
}

// A broadcast wakes all goroutines that wait for a change. Its owner's mutex protects it.
type broadcast struct{ waiters chan struct{} }

// next returns a channel that is closed at the next change.
func (b *broadcast) next() <-chan struct{} {
	if b.waiters == nil {
		b.waiters = make(chan struct{})
	}
	return b.waiters
}

func (b *broadcast) notify() {
	if b.waiters != nil {
		close(b.waiters)
		b.waiters = nil
	}
}
