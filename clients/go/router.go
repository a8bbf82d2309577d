package roster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The limits of the backoff before a call is sent to the same owner again.
	routeBackoffMin = 50 * time.Millisecond
	routeBackoffMax = time.Second
	// The interval at which a router reads its set again while no shard is assigned.
	readSetEvery = 2 * time.Second
)

// A Router finds the owners of keys in a shard set that routes keys. It sends no request for that: a watch keeps a local
// table up to date. While the cluster is unreachable, the router keeps the table. docs/reference/keys.md has the rules.
//
// The drain of a worker waits until the router has learned the next owners, and up to 5 s for each [Router.Call] to that
// worker. A Router is safe for concurrent use.
type Router struct {
	subscription *subscription
	set          string
	stop         context.CancelFunc
	// The errors of the latest attempts to open the watch and to read the set.
	watchFailure, setFailure atomic.Pointer[error]

	mutex    sync.Mutex
	table    routingTable
	changed  broadcast
	isClosed bool
}

// A Route leads to the owner of a key.
type Route struct {
	// Shard is the name of the key's shard, and FencingToken is the token under which the worker holds it.
	Shard        string
	FencingToken uint64
	// Worker is the owner. The caller must not modify its metadata, tags or payload.
	Worker Instance
	// Departed is closed when the worker's registration has ended, its address has changed, or the router is closed. Close
	// the connections to it then. Until then, all routes to the worker have the same channel.
	Departed <-chan struct{}
}

// NewRouter creates a router for a shard set, and returns once its table has arrived. It fails with an [Error] if the
// set does not exist or cannot be read, and with [ErrNoKeyRouting] if it does not route keys. ctx applies only to this
// call, not to the router.
func (c *Client) NewRouter(ctx context.Context, set string) (*Router, error) {
	watching, stop := context.WithCancel(context.WithoutCancel(ctx))
	r := &Router{subscription: c.newSubscription(), set: set, stop: stop}
	workers, err := r.readSet(ctx)
	if err != nil {
		stop()
		return nil, err
	}
	arrived := r.changed.next()
	failed := make(chan error, 1)
	go r.run(watching, workers, failed)
	select {
	case <-arrived:
		return r, nil
	case err = <-failed:
	case <-ctx.Done():
		err = context.Cause(ctx)
	}
	stop()
	return nil, err
}

// Locate returns the owner of a key. While the key's shard has none, as during a handover, it waits until ctx is done. It
// then returns an error that wraps ctx.Err(). If the router is closed, the error wraps [net.ErrClosed].
//
// The shard may move right afterwards. Prefer [Router.Call], which then retries.
func (r *Router) Locate(ctx context.Context, key []byte) (Route, error) {
	route, calls, err := r.beginCall(ctx, key)
	if err == nil {
		calls.open.Add(-1)
	}
	return route, err
}

// Call calls send with the owner of a key, for which it waits like [Router.Locate].
//
// send must return an error that wraps [ErrNotOwner] if the worker's guard has rejected the request, and one that wraps
// [ErrNotConnected] if no connection could be made. It is then called again, as soon as the shard has another owner, or
// after a backoff. Call returns any other result of send, because the request may have taken effect.
//
// If ctx is done while Call waits, the call has had no effect. The error then wraps ctx.Err(), and says whether the shard
// had no owner, or which owner rejected the call or could not be reached.
func (r *Router) Call(ctx context.Context, key []byte, send func(context.Context, Route) error) error {
	for backoff := routeBackoffMin; ; backoff = min(2*backoff, routeBackoffMax) {
		route, calls, err := r.beginCall(ctx, key)
		if err != nil {
			return err
		}
		func() {
			defer calls.open.Add(-1)
			err = send(ctx, route)
		}()
		var outcome string
		switch {
		case errors.Is(err, ErrNotOwner):
			outcome = "rejected the call"
		case errors.Is(err, ErrNotConnected):
			outcome = "could not be reached"
		default:
			return err
		}
		r.awaitOtherRoute(ctx, key, route, backoff)
		if ctx.Err() != nil {
			return r.gaveUp(ctx, route.Shard, fmt.Sprintf("its owner %q at %s %s (%v)", route.Worker.ID, route.Worker.Address(), outcome, err))
		}
	}
}

// Err returns the reason why the table may be outdated, such as a revoked token, an outage or a deleted set, or nil. The
// router keeps retrying.
func (r *Router) Err() error {
	if failure := r.watchFailure.Load(); failure != nil {
		return *failure
	}
	if failure := r.setFailure.Load(); failure != nil && r.isEmpty() {
		return *failure
	}
	return nil
}

// Close ends the watch, and fails the calls that wait for an owner. If Close fails, drains wait for this router for
// another 5 s.
func (r *Router) Close(ctx context.Context) error {
	r.stop()
	r.mutex.Lock()
	r.isClosed = true
	r.table.apply(r.set, nil, true)
	r.changed.notify()
	r.mutex.Unlock()
	return r.subscription.unsubscribe(ctx)
}

// beginCall waits until a key has an owner, and counts a call to it. The caller must end that call.
func (r *Router) beginCall(ctx context.Context, key []byte) (Route, *calls, error) {
	for {
		r.mutex.Lock()
		route, calls := r.table.route(key)
		if calls != nil {
			// The lock ensures that the watch sees this call before it acknowledges the drain of the owner.
			calls.open.Add(1)
			r.mutex.Unlock()
			return route, calls, nil
		}
		changed := r.changed.next()
		isClosed := r.isClosed
		r.mutex.Unlock()
		if isClosed {
			return Route{}, nil, fmt.Errorf("roster: the router of the shard set %q is closed: %w", r.set, net.ErrClosed)
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return Route{}, nil, r.gaveUp(ctx, route.Shard, "it has no owner")
		}
	}
}

// awaitOtherRoute waits until the route of a key is no longer the one that has failed, for at most the backoff.
func (r *Router) awaitOtherRoute(ctx context.Context, key []byte, failed Route, backoff time.Duration) {
	timeout := time.After(backoff)
	for {
		r.mutex.Lock()
		route, _ := r.table.route(key)
		changed := r.changed.next()
		r.mutex.Unlock()
		if route.FencingToken != failed.FencingToken || route.Departed != failed.Departed {
			return
		}
		select {
		case <-changed:
		case <-timeout:
			return
		case <-ctx.Done():
			return
		}
	}
}

// gaveUp returns the error for a call whose context ended while it waited.
func (r *Router) gaveUp(ctx context.Context, shard, why string) error {
	advice := fmt.Sprintf("see `roster shards list %s`", r.set)
	if err := r.Err(); err != nil {
		advice = fmt.Sprint("the router cannot follow the set: ", err)
	}
	return fmt.Errorf("roster: shard %s of the set %q: %w: %s; %s", shard, r.set, ctx.Err(), why, advice)
}

func (r *Router) isEmpty() bool {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return len(r.table.assignments) == 0
}

// readSet returns the app of the set's workers. An empty table also gets the number of shards, to name them in errors.
func (r *Router) readSet(ctx context.Context) (workers string, err error) {
	var set struct {
		Workers   string
		RouteKeys bool `json:"route_keys"`
		Counts    struct{ Shards int }
	}
	if _, err = r.subscription.client.call(ctx, request{method: "GET", path: path("shard-sets", r.set)}, &set); err == nil && !set.RouteKeys {
		err = ErrNoKeyRouting
	}
	if err != nil {
		return "", fmt.Errorf("roster: cannot route to the shard set %q: %w", r.set, err)
	}
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if len(r.table.assignments) == 0 {
		r.table.keyShards = max(set.Counts.Shards, 1)
	}
	return set.Workers, nil
}

// run watches the app of the set's workers until ctx is done, and switches if the set gets another one.
func (r *Router) run(ctx context.Context, workers string, failed chan<- error) {
	for ctx.Err() == nil {
		watching, cancel := context.WithCancel(ctx)
		var watch sync.WaitGroup
		watch.Go(func() { r.watch(watching, workers, failed) })
		next := r.awaitOtherWorkers(ctx, workers)
		cancel()
		watch.Wait()
		workers = next
	}
}

// awaitOtherWorkers reads the set while the table is empty, and returns the app of its workers once that is another one.
func (r *Router) awaitOtherWorkers(ctx context.Context, workers string) string {
	warn := r.subscription.client.warner("cannot read the shard set of a router", "set", r.set)
	for sleep(ctx, readSetEvery) {
		if !r.isEmpty() {
			r.setFailure.Store(nil)
			continue
		}
		current, err := r.readSet(ctx)
		if ctx.Err() != nil {
			break
		}
		warn(err)
		if err != nil {
			r.setFailure.Store(&err)
			continue
		}
		r.setFailure.Store(nil)
		if current != workers {
			return current
		}
	}
	return workers
}

// watch keeps the table up to date until ctx is done. It offers its errors to the channel failed.
func (r *Router) watch(ctx context.Context, workers string, failed chan<- error) {
	filter := r.subscription.query(workers, "instance,worker")
	for pause := time.Duration(0); sleep(ctx, pause) && ctx.Err() == nil; pause = retryPause() {
		isInitial := true
		err := r.subscription.follow(ctx, filter, 0, func(changes []change) bool {
			r.watchFailure.Store(nil)
			r.mutex.Lock()
			defer r.mutex.Unlock()
			if ctx.Err() != nil {
				return false
			}
			r.subscription.retire(r.table.apply(r.set, changes, isInitial))
			r.changed.notify()
			isInitial = false
			return true
		})
		if err == nil {
			continue
		}
		if r.watchFailure.Swap(&err) == nil {
			r.subscription.client.config.Logger.Warn("the owners of keys may be outdated", "set", r.set, "error", err)
		}
		select {
		case failed <- err:
		default:
		}
	}
}

// A routingTable has the assignments of a set by the names of their shards, and its workers by their ids.
type routingTable struct {
	keyShards   int
	assignments map[string]routedAssignment
	workers     map[string]routedWorker
}

type routedAssignment struct {
	assignment
	worker string
	calls  *calls
}

type routedWorker struct {
	record
	departed chan struct{}
}

// route returns the route of a key, and the calls that use it. If the key has no owner, calls is nil, and the route has
// only its shard.
func (t *routingTable) route(key []byte) (route Route, calls *calls) {
	shard := ShardOf(key, t.keyShards)
	assigned, isAssigned := t.assignments[shard]
	worker, isRegistered := t.workers[assigned.worker]
	if !isAssigned || assigned.Revoking || !isRegistered {
		return Route{Shard: shard}, nil
	}
	return Route{shard, assigned.FencingToken, worker.Instance, worker.departed}, assigned.calls
}

// apply applies the changes of one revision, or replaces the table with an initial state. It returns the calls of the
// assignments that have ended.
func (t *routingTable) apply(set string, changes []change, isInitial bool) (ended []*calls) {
	before := t.workers
	if isInitial {
		ended = t.unassignAll()
		t.workers = map[string]routedWorker{}
	}
	for _, c := range changes {
		switch {
		case c.Kind == "instance":
			t.applyInstance(c, before[c.ID])
			if isInitial {
				delete(before, c.ID)
			}
		case c.Kind == "worker" && c.Set == set:
			ended = append(ended, t.applyAssignment(c)...)
		}
	}
	if isInitial {
		for _, missing := range before {
			close(missing.departed)
		}
	}
	return ended
}

// applyInstance applies the change of a worker. known is what the table had under its id, or zero.
func (t *routingTable) applyInstance(c change, known routedWorker) {
	var worker routedWorker
	isPut := c.Event == "put" && json.Unmarshal(c.Value, &worker.record) == nil
	if isPut && worker.Incarnation == known.Incarnation && worker.Address() == known.Address() {
		worker.departed = known.departed
	} else if known.departed != nil {
		close(known.departed)
	}
	if !isPut {
		delete(t.workers, c.ID)
		return
	}
	if worker.departed == nil {
		worker.departed = make(chan struct{})
	}
	worker.App = c.App
	worker.ID = c.ID
	t.workers[c.ID] = worker
}

// applyAssignment applies the change of an assignment, and returns the calls of the assignments that it ends.
func (t *routingTable) applyAssignment(c change) (ended []*calls) {
	var put assignment
	if c.Event == "delete" || json.Unmarshal(c.Value, &put) != nil {
		if known, ok := t.assignments[c.Shard]; ok && known.FencingToken == c.FencingToken {
			delete(t.assignments, c.Shard)
			return []*calls{known.calls}
		}
		return nil
	}
	if put.KeyShards != t.keyShards {
		// This is another set with the same name. It may not even route keys.
		ended = t.unassignAll()
		if put.KeyShards == 0 {
			return ended
		}
		t.keyShards = put.KeyShards
	}
	next := routedAssignment{put, c.ID, &calls{}}
	if known, ok := t.assignments[c.Shard]; ok && known.FencingToken == put.FencingToken {
		next.calls = known.calls
	} else if ok {
		ended = append(ended, known.calls)
	}
	t.assignments[c.Shard] = next
	return ended
}

func (t *routingTable) unassignAll() (ended []*calls) {
	for _, assigned := range t.assignments {
		ended = append(ended, assigned.calls)
	}
	t.assignments = map[string]routedAssignment{}
	return ended
}
