package roster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// How often a callback may fail in a row before the shard is given up, and the pause before it is called again.
	shardAttempts   = 3
	shardRetryPause = time.Second
	// Work that has lasted this long had started well, so its end is the first failure in a row.
	shardStableAfter = 30 * time.Second
	// How long a shard waits for the end of its earlier work, unless prepare_timeout is shorter.
	shardBlockedMax  = 30 * time.Second
	shardCostMax     = 1_000_000
	reportCostsEvery = 10 * time.Second
	shardsPerRequest = 10_000
)

// Shard describes a unit of work that is assigned to this worker.
type Shard struct {
	// Name is the name of a static shard, or app/instance.
	Name string `json:"shard"`
	// FencingToken is higher than the token of any earlier holder. Send it with each write, so that the receiver can
	// reject writes with a lower token.
	FencingToken uint64 `json:"fencing_token"`

	task *shardTask
}

// SetCost sets what the shard costs at the moment, in a set with "cost":"reported". The worker reports the latest cost
// of each shard every 10 s, and the cluster averages the reports. SetCost fails unless cost is 0 to 1,000,000.
func (s Shard) SetCost(cost float64) error {
	if !(cost >= 0 && cost <= shardCostMax) {
		return fmt.Errorf("roster: the cost %v of shard %q is not a number from 0 to %d", cost, s.Name, shardCostMax)
	}
	if s.task != nil {
		s.task.cost.Store(&cost)
	}
	return nil
}

// Fail gives up a shard that this worker cannot run. The context of its work is cancelled, the shard goes to another
// worker, this worker gets no shards for a while, and operators see the error.
func (s Shard) Fail(err error) {
	if s.task != nil {
		s.task.fail(fmt.Sprint(err))
	}
}

// WorkOptions has the optional settings of [Client.WorkWith].
type WorkOptions struct {
	// Prepare loads what the work on a shard needs, and is called before that work. In a set with "handover":"prepare",
	// another worker runs the shard meanwhile, so Prepare must not write to the shard's data. Its context lasts for as
	// long as the worker has the shard; use [context.AfterFunc] to free what was loaded. After three errors, or the set's
	// prepare_timeout, the shard goes to another worker.
	Prepare func(context.Context, Shard) error
	// Overlap is how long the work needs to take effect. In a set with "handover":"overlap", the previous worker goes on
	// for that long. If the work fails within this time, the previous worker keeps the shard.
	Overlap time.Duration
	// Drain is how long the worker may take to hand over its shards when the context is done. With 0, it stops at once,
	// and the shards are unserved until other workers have started them.
	Drain time.Duration
	// Guard is the [Guard] through which the worker passes its requests, in a set that routes keys.
	Guard AnyGuard
}

// Work registers the given instance as a worker and processes the shards that are assigned to it. The instance must
// belong to the shard set's worker app.
//
// For each shard, Work calls the work callback in a new goroutine. The callback's context is cancelled when the shard
// is revoked or heartbeats fail, and the callback must then return within a fifth of the TTL. The shard is released to
// another worker only after the callback has returned. If the callback returns before its context is cancelled, it has
// failed: it is called again after a second, and after three failures in a row the shard goes to another worker. A
// callback that hangs blocks only its own shard. A panic crashes the process, as in any goroutine.
//
// When ctx is done, Work waits for all callbacks to return, deregisters the worker, and returns nil. If a callback
// hangs, the worker keeps all its shards until that callback returns or the process exits. Work returns [ErrReplaced]
// if another process takes over the worker's id.
func (c *Client) Work(ctx context.Context, set string, worker Instance, work func(context.Context, Shard)) error {
	return c.WorkWith(ctx, set, worker, WorkOptions{}, work)
}

// WorkWith is like [Client.Work], with options.
func (c *Client) WorkWith(ctx context.Context, set string, worker Instance, options WorkOptions, work func(context.Context, Shard)) error {
	registration, err := c.Register(ctx, worker)
	if err != nil {
		return err
	}
	w := &shardWorker{
		client:  c,
		set:     set,
		self:    worker,
		options: options,
		work:    work,
		tasks:   map[string]*shardTask{},
		wake:    make(chan struct{}, 1),
		failed:  make(chan struct{}, 1),
	}
	w.tellGuard(func(h *holdings) { *h = holdings{set: set} })
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	defer context.AfterFunc(ctx, func() {
		if options.Drain > 0 {
			if err := registration.Drain(serving, options.Drain); err != nil {
				c.config.Logger.Warn("stopping before all shards are handed over", "worker", worker.ID, "error", err)
			}
		}
		stop()
	})()
	for serving.Err() == nil && registration.Err() == nil {
		current, changed := registration.state()
		w.serve(serving, current)
		select {
		case <-changed:
		case <-registration.Done():
		case <-serving.Done():
		}
	}
	for _, task := range w.tasks {
		<-task.done
	}
	// The guard holds requests back until the deregistration is confirmed. By then, their callers can learn the next owners.
	w.tellGuard(func(h *holdings) { h.isLeaving = h.lease != nil && h.lease.isSafe() })
	defer w.tellGuard(func(h *holdings) { h.assign(nil, nil) })
	return errors.Join(registration.Err(), registration.Close(context.WithoutCancel(ctx)))
}

// A shardWorker implements the protocol in docs/guides/shards.md. Only the goroutine of WorkWith uses its maps.
type shardWorker struct {
	client  *Client
	set     string
	self    Instance
	options WorkOptions
	work    func(context.Context, Shard)
	// The task of each shard, by name, until it has ended.
	tasks map[string]*shardTask
	// Signalled when a task has become ready, has failed or has ended.
	wake chan struct{}
	// Signalled when a shard is given up.
	failed chan struct{}
	// The assignments that are to be released. Work on them is never resumed.
	spent map[Shard]*release
}

// An assignment is a shard as the cluster lists it for this worker.
type assignment struct {
	Shard
	Revoking bool
	// "prepare" or "overlap" while another worker still holds the shard.
	Handover string
	// The number of shards in the set, if it routes keys.
	KeyShards int `json:"key_shards"`
}

// A workerView has the assignments of a worker by the names of their shards.
type workerView struct {
	shards         map[string]assignment
	prepareTimeout time.Duration
}

type release struct {
	Shard
	Error  string `json:"error,omitempty"`
	isDone bool
}

func (w *shardWorker) path(more ...string) string {
	return path(append([]string{"shard-sets", w.set, "workers", w.self.ID}, more...)...)
}

func (w *shardWorker) tellGuard(change func(*holdings)) {
	if w.options.Guard != nil {
		w.options.Guard.update(change)
	}
}

// serve processes shards until the lease expires or ctx is done, and then cancels the context of all work.
func (w *shardWorker) serve(ctx context.Context, current *incarnation) {
	leased, cancel := context.WithCancel(current.ctx)
	defer context.AfterFunc(ctx, cancel)()
	defer cancel()
	var latest atomic.Pointer[workerView]
	go w.watchAssignments(leased, current, func(view workerView) {
		w.tellGuard(func(h *holdings) {
			// A watch that has been ended must not overwrite the view of the next one.
			if leased.Err() == nil {
				h.assign(view.shards, current.lease)
			}
		})
		latest.Store(&view)
		notify(w.wake)
	})
	costsDue := time.NewTicker(reportCostsEvery)
	defer costsDue.Stop()
	warnOfCosts := w.client.warner("cannot report the costs of shards", "worker", w.path())
	warnOfHandovers := w.client.warner("cannot hand over shards", "worker", w.path())
	var again <-chan time.Time
	for {
		select {
		case <-w.wake:
		case <-again:
		case <-costsDue.C:
			go w.reportCosts(leased, w.costs(), warnOfCosts)
			continue
		case <-leased.Done():
			return
		}
		view := latest.Load()
		if view == nil || leased.Err() != nil || !current.isSafe() {
			continue
		}
		w.markSpent(view)
		w.stopUnwanted(view)
		w.startWanted(leased, current, view)
		err := errors.Join(w.release(leased), w.reportReady(leased, view))
		if err != nil {
			again = time.After(time.Second)
		}
		if leased.Err() == nil {
			warnOfHandovers(err)
		}
	}
}

// watchAssignments reads the worker's shards, and then applies their changes from a watch. It publishes each new view.
func (w *shardWorker) watchAssignments(ctx context.Context, current *incarnation, publish func(workerView)) {
	read := request{method: "GET", path: w.path(), query: url.Values{"incarnation": number(current.number)}}
	// The filter names no kinds, because older nodes do not know the kind "handover".
	filter := url.Values{"app": {w.self.App}, "id": {w.self.ID}}
	warn := w.client.warner("cannot read the assigned shards", "worker", w.path())
	for pause := time.Duration(0); sleep(ctx, pause); pause = retryPause() {
		var listed struct {
			Shards, Incoming []assignment
			PrepareTimeout   span `json:"prepare_timeout"`
		}
		revision, err := w.client.call(ctx, read, &listed)
		if err == nil {
			view := workerView{map[string]assignment{}, time.Duration(listed.PrepareTimeout)}
			for _, shard := range append(listed.Shards, listed.Incoming...) {
				view.shards[shard.Name] = shard
			}
			publish(view)
			untilFailure, cancel := w.untilFailure(ctx)
			err = w.client.newSubscription().follow(untilFailure, filter, revision, func(changes []change) (isRegistered bool) {
				view.shards, isRegistered = w.applied(view.shards, changes)
				publish(view)
				return isRegistered
			})
			cancel()
		} else if status := asError(err).Status; status == 404 || status == 409 {
			publish(workerView{})
		}
		if ctx.Err() == nil {
			warn(err)
		}
	}
}

// untilFailure returns a context that is cancelled when a shard is given up. The list of shards is then read again,
// because only that tells whether an operator has raised prepare_timeout.
func (w *shardWorker) untilFailure(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		select {
		case <-w.failed:
			cancel()
		case <-ctx.Done():
		}
	}()
	return ctx, cancel
}

// applied returns the assignments after the changes of one revision, and false if they end the worker's registration.
func (w *shardWorker) applied(before map[string]assignment, changes []change) (map[string]assignment, bool) {
	shards := maps.Clone(before)
	for _, c := range changes {
		var put assignment
		switch {
		case c.Kind == "instance" && c.Event == "delete":
			// Later assignments belong to another registration with this id.
			return nil, false
		case c.Set != w.set || c.Kind != "worker" && c.Kind != "handover":
		case json.Unmarshal(c.Value, &put) == nil:
			shards[c.Shard] = put
		case (shards[c.Shard].Handover != "") == (c.Kind == "handover"):
			delete(shards, c.Shard)
		}
	}
	return shards, true
}

// markSpent notes the listed shards that are revoked or have failed, and forgets those that are no longer listed.
func (w *shardWorker) markSpent(view *workerView) {
	spent := map[Shard]*release{}
	for name, listed := range view.shards {
		var failure *string
		if task := w.tasks[name]; task != nil && task.shard == listed.Shard {
			failure = task.failure.Load()
		} else if task != nil {
			failure = task.blockage.Load()
		}
		switch earlier := w.spent[listed.Shard]; {
		case earlier != nil:
			spent[listed.Shard] = earlier
		case failure != nil:
			w.client.config.Logger.Warn("giving up a shard", "worker", w.path(), "shard", name, "error", *failure)
			notify(w.failed)
			spent[listed.Shard] = &release{Shard: listed.Shard, Error: *failure}
		case listed.Revoking:
			spent[listed.Shard] = &release{Shard: listed.Shard}
		}
	}
	w.spent = spent
}

// stopUnwanted cancels the tasks of the shards that are spent or no longer listed, and forgets those that have ended.
func (w *shardWorker) stopUnwanted(view *workerView) {
	for name, task := range w.tasks {
		isWanted := view.shards[name].Shard == task.shard && w.spent[task.shard] == nil
		if !isWanted {
			task.stop()
		}
		select {
		case <-task.done:
			// A failure that markSpent has not seen yet must not get lost.
			if !isWanted || task.failure.Load() == nil {
				delete(w.tasks, name)
			}
		default:
		}
	}
}

// startWanted starts a task for each shard that needs one, unless an earlier task for that shard is still running. It
// lets tasks go on from preparing to working where the cluster allows that.
func (w *shardWorker) startWanted(ctx context.Context, current *incarnation, view *workerView) {
	for name, listed := range view.shards {
		if w.spent[listed.Shard] != nil {
			continue
		}
		if w.tasks[name] == nil {
			w.tasks[name] = w.newTask(ctx, current, listed.Shard, view.prepareTimeout)
		}
		if task := w.tasks[name]; task.shard == listed.Shard {
			task.isIncoming.Store(listed.Handover != "")
			if listed.Handover != "prepare" {
				task.allowWork()
			}
		}
	}
}

// release releases the spent shards, except those on which a callback may still be working.
func (w *shardWorker) release(ctx context.Context) error {
	var due []*release
	for _, spent := range w.spent {
		task := w.tasks[spent.Name]
		// An assignment that an earlier one has blocked never began.
		wasBlocked := task != nil && task.shard != spent.Shard && spent.Error != ""
		if !spent.isDone && (task == nil || !task.mayBeWorking() || wasBlocked) {
			due = append(due, spent)
		}
	}
	return inRequests(due, func(some []*release) error {
		err := w.post(ctx, "release", map[string]any{"shards": some})
		for _, spent := range some {
			spent.isDone = err == nil
			if hasCode(err, "unknown-field") {
				// Nodes of version 0.1 accept no errors.
				spent.Error = ""
			}
		}
		return err
	})
}

// reportReady reports the incoming shards that are prepared or, with overlap, have started.
func (w *shardWorker) reportReady(ctx context.Context, view *workerView) error {
	var due []Shard
	body := map[string]any{}
	for name, task := range w.tasks {
		listed := view.shards[name]
		if listed.Shard != task.shard || task.isReportedReady || w.spent[task.shard] != nil {
			continue
		}
		if listed.Handover == "prepare" && task.isPrepared.Load() {
			due = append(due, task.shard)
		} else if listed.Handover == "overlap" && task.hasStarted.Load() {
			due = append(due, task.shard)
			body["delay"] = duration(w.options.Overlap)
		}
	}
	return inRequests(due, func(some []Shard) error {
		body["shards"] = some
		err := w.post(ctx, "ready", body)
		for _, shard := range some {
			w.tasks[shard.Name].isReportedReady = err == nil
		}
		return err
	})
}

// post sends a request about shards. An outdated fencing token means that there is nothing left to do for its shard.
func (w *shardWorker) post(ctx context.Context, action string, body map[string]any) error {
	var response struct{ Results []struct{ Code string } }
	if _, err := w.client.call(ctx, request{method: "POST", path: w.path(action), body: body}, &response); err != nil {
		return err
	}
	for _, result := range response.Results {
		if result.Code != "" && result.Code != "stale-fencing-token" {
			return errors.New(result.Code)
		}
	}
	return nil
}

type shardCost struct {
	name string
	cost float64
}

func (w *shardWorker) costs() (costs []shardCost) {
	for name, task := range w.tasks {
		if cost := task.cost.Load(); cost != nil && task.ctx.Err() == nil {
			costs = append(costs, shardCost{name, *cost})
		}
	}
	return costs
}

func (w *shardWorker) reportCosts(ctx context.Context, costs []shardCost, warn func(error)) {
	err := inRequests(costs, func(some []shardCost) error {
		named := map[string]float64{}
		for _, one := range some {
			named[one.name] = one.cost
		}
		_, err := w.client.call(ctx, request{method: "POST", path: w.path("costs"), body: map[string]any{"costs": named}}, nil)
		return err
	})
	// A shard may have just moved away. The next report will not have it.
	if ctx.Err() == nil && !hasCode(err, "not-holder") {
		warn(err)
	}
}

// inRequests calls send with as many items at a time as one request may have, until it fails.
func inRequests[T any](items []T, send func([]T) error) error {
	for len(items) > 0 {
		some := items[:min(len(items), shardsPerRequest)]
		if err := send(some); err != nil {
			return err
		}
		items = items[len(some):]
	}
	return nil
}

// A shardTask is the goroutine that prepares one assignment and works on it.
type shardTask struct {
	shard Shard
	ctx   context.Context
	stop  context.CancelFunc
	done  chan struct{}
	wake  chan<- struct{}
	guard AnyGuard
	// allowWork closes mayWork.
	mayWork   chan struct{}
	allowWork func()

	isIncoming, isPrepared, hasStarted atomic.Bool
	failure                            atomic.Pointer[string]
	// The error for later assignments of the shard, once the stopped task has kept them waiting for too long.
	blockage atomic.Pointer[string]
	cost     atomic.Pointer[float64]
	// Only the worker's goroutine uses this field.
	isReportedReady bool
}

func (w *shardWorker) newTask(ctx context.Context, current *incarnation, shard Shard, prepareTimeout time.Duration) *shardTask {
	task := &shardTask{shard: shard, done: make(chan struct{}), wake: w.wake, guard: w.options.Guard, mayWork: make(chan struct{})}
	task.ctx, task.stop = context.WithCancel(ctx)
	task.allowWork = sync.OnceFunc(func() { close(task.mayWork) })
	shard.task = task
	if prepareTimeout > 0 {
		context.AfterFunc(task.ctx, func() { task.awaitEnd(min(prepareTimeout, shardBlockedMax)) })
	}
	go func() {
		defer notify(w.wake)
		defer close(task.done)
		defer task.stop()
		if w.options.Prepare != nil && !task.prepare(shard, w.options.Prepare, prepareTimeout) {
			return
		}
		task.isPrepared.Store(true)
		notify(w.wake)
		select {
		case <-task.mayWork:
		case <-task.ctx.Done():
		}
		// This process may have been paused since it read the assignment.
		if task.ctx.Err() == nil && current.isSafe() {
			task.run(shard, w.work)
		}
	}()
	return task
}

// awaitEnd waits for a stopped task to end, and sets its blockage if that takes longer than timeout.
func (t *shardTask) awaitEnd(timeout time.Duration) {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-t.done:
	case <-timer.C:
		message := fmt.Sprint("earlier work on the shard has not ended within ", timeout)
		t.blockage.Store(&message)
		notify(t.wake)
	}
}

// prepare calls the callback until it succeeds, and reports whether it has.
func (t *shardTask) prepare(shard Shard, callback func(context.Context, Shard) error, timeout time.Duration) bool {
	if timeout > 0 {
		defer time.AfterFunc(timeout, func() { t.fail(fmt.Sprint("the shard was not prepared within ", timeout)) }).Stop()
	}
	for attempt := 1; t.ctx.Err() == nil; attempt++ {
		err := callback(t.ctx, shard)
		if err == nil {
			return true
		}
		if attempt == shardAttempts {
			t.fail(err.Error())
		}
		sleep(t.ctx, shardRetryPause)
	}
	return false
}

// run calls the work callback until the task is stopped or has failed.
func (t *shardTask) run(shard Shard, work func(context.Context, Shard)) {
	t.hasStarted.Store(true)
	notify(t.wake)
	for failures := 1; t.ctx.Err() == nil; failures++ {
		began := time.Now()
		work(t.ctx, shard)
		if time.Since(began) >= shardStableAfter {
			failures = 1
		}
		// The holder of an incoming shard must not stop for work that has already failed.
		if failures == shardAttempts || t.isIncoming.Load() {
			t.fail("the work has returned before its context was cancelled")
		}
		sleep(t.ctx, shardRetryPause)
	}
}

// fail gives the shard up, unless the task is being stopped anyway.
func (t *shardTask) fail(message string) {
	if t.ctx.Err() == nil {
		t.failure.CompareAndSwap(nil, &message)
		t.stop()
		notify(t.wake)
	}
}

// mayBeWorking reports whether the work callback of a stopped task may be running. A task that is not prepared by the
// time it is stopped never calls it.
func (t *shardTask) mayBeWorking() bool { return t.isPrepared.Load() }
