package roster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"sync"
	"time"
)

// ErrReplaced ends a registration whose id another process has taken. Do not register again: the two
// would replace each other for ever.
var ErrReplaced = errors.New("roster: another process has registered the same id")

// Instance is a member of an app.
type Instance struct {
	App string `json:"-"`
	ID  string `json:"-"`
	// IP is the address or host name at which others reach it.
	IP       string `json:"ip"`
	Port     int    `json:"port"`
	Hostname string `json:"hostname"`
	Version  string `json:"version"`
	Zone     string `json:"zone"`
	// Weight is its share of calls, keys and shards, 1 (the default) to 1,024.
	Weight   int               `json:"weight,omitempty"`
	Metadata map[string]string `json:"metadata,omitempty"`
	Tags     []string          `json:"tags,omitempty"`
	Payload  []byte            `json:"payload,omitempty"`
	// Health is nil for a healthy instance.
	Health *Health `json:"health,omitempty"`
	// TTL is the time without heartbeats after which it is evicted; 0 for the default of the app.
	TTL time.Duration `json:"-"`
}

// Address returns host:port.
func (i Instance) Address() string { return net.JoinHostPort(i.IP, strconv.Itoa(i.Port)) }

// Health says whether an instance can serve.
type Health struct {
	// Status is "healthy", "starting", "unhealthy", "draining" or "maintenance".
	Status string `json:"status"`
	// Detail has at most 256 bytes.
	Detail string `json:"detail,omitempty"`
}

// A record is an instance as the cluster has it.
type record struct {
	Instance
	Incarnation, Revision uint64
	State                 string
	RegisteredAt          time.Time `json:"registered_at"`
}

// Registration keeps an instance registered, also after an eviction and in a new cluster.
type Registration struct {
	client *Client
	path   string
	ctx    context.Context
	stop   context.CancelCauseFunc
	done   chan struct{}

	mutex     sync.Mutex
	instance  Instance
	isDrained bool // By this process, as its last word on the health.
	current   *incarnation
	changed   chan struct{} // Closed when current is replaced.
}

// An incarnation is a registration with one of its leases.
type incarnation struct {
	*lease
	number uint64
}

type registered struct {
	timing
	Incarnation, Revision uint64
	RecordRevision        uint64 `json:"record_revision"`
}

// Register registers an instance, in place of any process that has its id, and sends heartbeats until
// [Registration.Close]. ctx limits only this call.
func (c *Client) Register(ctx context.Context, instance Instance) (*Registration, error) {
	return c.keepRegistered(ctx, instance, (*Registration).takeOver)
}

// RegisterIfAbsent is like [Client.Register], but fails with the [Code] "instance-exists" if a live
// instance has the id. If that [Error] has MayHaveApplied, the instance may come from this call, and
// expires after its TTL.
func (c *Client) RegisterIfAbsent(ctx context.Context, instance Instance) (*Registration, error) {
	return c.keepRegistered(ctx, instance, func(r *Registration, ctx context.Context) (registered, error) { return r.register(ctx, 0) })
}

func (c *Client) keepRegistered(ctx context.Context, instance Instance, first func(*Registration, context.Context) (registered, error)) (*Registration, error) {
	r := &Registration{client: c, path: path("apps", instance.App, "instances", instance.ID), instance: instance}
	r.done, r.changed = make(chan struct{}), make(chan struct{})
	answer, err := first(r, ctx)
	if err != nil {
		return nil, err
	}
	r.ctx, r.stop = context.WithCancelCause(context.WithoutCancel(ctx))
	go r.keep(answer)
	return r, nil
}

// takeOver names the record that it replaces, so that a request that comes late replaces nothing newer.
func (r *Registration) takeOver(ctx context.Context) (answer registered, err error) {
	for attempt, replaces := 0, uint64(0); attempt < 10; attempt++ {
		if answer, err = r.register(ctx, replaces); !hasCode(err, "instance-exists", "precondition-failed") {
			break
		}
		var live record
		if _, err := r.client.call(ctx, request{method: "GET", path: r.path}, &live); err != nil && !isGone(err) {
			return answer, err
		}
		replaces = live.Revision
	}
	return answer, err
}

// register begins an incarnation, in place of the record with this revision, or of none.
func (r *Registration) register(ctx context.Context, replaces uint64) (answer registered, err error) {
	r.mutex.Lock()
	body := struct {
		Instance
		TTL string `json:"ttl,omitempty"`
	}{Instance: r.instance}
	r.mutex.Unlock()
	if body.Instance.TTL > 0 {
		body.TTL = duration(body.Instance.TTL)
	}
	put := request{method: "PUT", path: r.path, body: body, header: http.Header{"If-None-Match": {"*"}}}
	if replaces > 0 {
		put.header, put.query = http.Header{"If-Match": {fmt.Sprintf(`"r%d"`, replaces)}}, url.Values{"takeover": {"true"}}
	}
	answer.sent = time.Now()
	if _, err = r.client.call(ctx, put, &answer); err == nil {
		r.begin(&incarnation{newLease(answer.timing), answer.Incarnation})
	}
	return answer, err
}

func (r *Registration) begin(next *incarnation) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	close(r.changed)
	r.current, r.changed = next, make(chan struct{})
}

func (r *Registration) state() (*incarnation, <-chan struct{}) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.current, r.changed
}

// keep sends heartbeats, and registers the instance again when the cluster does not know it.
func (r *Registration) keep(last registered) {
	defer close(r.done)
	var err error
	// An attempt to register again may have left an instance, which has expired by this time.
	var ownUntil time.Time
	for isKnown := true; sleep(r.ctx, last.pause(err)); {
		if isKnown {
			err = r.heartbeat(&last)
			isKnown = !isGone(err)
		} else {
			// Close waits for this, so that no registration arrives after the deregistration.
			var answer registered
			if answer, err = r.register(context.WithoutCancel(r.ctx), 0); err == nil {
				last, isKnown = answer, true
			} else if asError(err).MayHaveApplied {
				ownUntil = time.Now().Add(2*time.Duration(last.TTL) + 10*time.Second)
			}
		}
		if hasCode(err, "stale-incarnation") || hasCode(err, "instance-exists") && time.Now().After(ownUntil) {
			r.stop(fmt.Errorf("%w: %s", ErrReplaced, asError(err).Detail))
		} else if asError(err).Status == http.StatusBadRequest {
			r.stop(err)
		} else if err != nil && r.ctx.Err() == nil {
			r.client.config.Logger.Warn("the instance is not renewed", "instance", r.path, "error", err)
		}
	}
	current, _ := r.state()
	current.end(context.Cause(r.ctx))
}

func (r *Registration) heartbeat(last *registered) error {
	current, _ := r.state()
	put := last.heartbeat(r.path + "/heartbeat")
	put.query = url.Values{"incarnation": number(current.number)}
	answer := registered{timing: timing{sent: time.Now()}}
	if _, err := r.client.call(r.ctx, put, &answer); err != nil {
		if isGone(err) {
			current.end(err)
		}
		return err
	}
	if last.timing = answer.timing; !current.renew(answer.timing) {
		r.begin(&incarnation{newLease(answer.timing), current.number})
	}
	// Changes that others have made must survive an eviction.
	if get, live := last.heartbeat(r.path), (record{}); answer.RecordRevision > last.Revision {
		get.method = "GET"
		if _, err := r.client.call(r.ctx, get, &live); err == nil && live.Incarnation == current.number {
			r.mutex.Lock()
			live.TTL, last.Revision = r.instance.TTL, live.Revision
			// The record may lack a drain that is on its way or has failed.
			if r.isDrained {
				live.Health = r.instance.Health
			}
			r.instance = live.Instance
			r.mutex.Unlock()
		}
	}
	return nil
}

// IsSafe reports whether the cluster cannot have given this instance's work to another.
func (r *Registration) IsSafe() bool {
	current, _ := r.state()
	return current.isSafe()
}

// Done is closed when the heartbeats have ended. [Registration.Err] says why.
func (r *Registration) Done() <-chan struct{} { return r.done }

// Err returns why the heartbeats have ended, such as [ErrReplaced]; nil while they go on.
func (r *Registration) Err() error { return context.Cause(r.ctx) }

// SetHealth says whether the instance can serve. Only a change is written.
func (r *Registration) SetHealth(ctx context.Context, health Health) error {
	_, err := r.client.call(ctx, r.putHealth(health), nil)
	return err
}

func (r *Registration) putHealth(health Health) request {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.instance.Health, r.isDrained = &health, health.Status == "draining"
	return request{method: "PUT", path: r.path + "/health", body: health, query: url.Values{"incarnation": number(r.current.number)}}
}

// Drain takes the instance out of service, and waits until every subscriber of its app knows that, but
// at most for wait; then it returns a [*DrainError]. Whatever it returns, stop serving next, and Close.
// If no node answers, it fails at the latest 2 s after wait or the RetryTimeout, whichever is longer.
func (r *Registration) Drain(ctx context.Context, wait time.Duration) error {
	put := r.putHealth(Health{"draining", "asked to stop"})
	began := time.Now()
	put.until = began.Add(max(wait, r.client.config.RetryTimeout))
	// A request that waits would take long to notice a silent node, and the instance would stay in service.
	if _, err := r.client.call(ctx, put, nil); err != nil || wait <= 0 {
		return err
	}
	put.wait = max(wait-time.Since(began), time.Millisecond)
	var answer struct {
		Drain *struct {
			DrainError
			Complete bool
		}
	}
	if _, err := r.client.call(ctx, put, &answer); err != nil || answer.Drain == nil || answer.Drain.Complete {
		return err
	}
	return &answer.Drain.DrainError
}

// DrainError names those who may still call an instance when the wait of its drain is over.
type DrainError struct {
	// Lagging are up to 100 subscribers that lack the change, and Omitted counts the others.
	Lagging []struct{ ID, App, Token, Address, Protocol, Node string }
	Omitted int `json:"omitted"`
	// UnresponsiveNodes are the nodes whose subscribers are unknown.
	UnresponsiveNodes []string `json:"unresponsive_nodes"`
}

func (e *DrainError) Error() string {
	return fmt.Sprintf("roster: the drain has not reached the subscribers %q, %d more, and the nodes %q", e.Lagging, e.Omitted, e.UnresponsiveNodes)
}

// Close ends the heartbeats and deregisters the instance, but never a newer one with its id. After an
// error, the instance is left to expire.
func (r *Registration) Close(ctx context.Context) error {
	r.stop(net.ErrClosed)
	select {
	case <-r.done:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	current, _ := r.state()
	_, err := r.client.call(ctx, request{method: "DELETE", path: r.path, query: url.Values{"incarnation": number(current.number)}}, nil)
	if isGone(err) || hasCode(err, "stale-incarnation") {
		return nil
	}
	return err
}

func hasCode(err error, codes ...string) bool { return slices.Contains(codes, Code(err)) }

func isGone(err error) bool {
	return hasCode(err, "unknown-instance", "unknown-app", "unknown-session")
}
