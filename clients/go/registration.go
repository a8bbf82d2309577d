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

// ErrReplaced means that another process has registered the same id. Do not register again: the two processes would
// keep replacing each other.
var ErrReplaced = errors.New("roster: another process has registered the same id")

// Instance is a member of an app.
type Instance struct {
	App string `json:"-"`
	ID  string `json:"-"`
	// IP is the address or host name at which clients reach the instance.
	IP       string `json:"ip"`
	Port     int    `json:"port"`
	Hostname string `json:"hostname"`
	Version  string `json:"version"`
	Zone     string `json:"zone"`
	// Weight is the instance's relative share of calls, keys and shards. It ranges from 1 (the default) to 1,024.
	Weight   int               `json:"weight,omitempty"`
	Metadata map[string]string `json:"metadata,omitempty"`
	Tags     []string          `json:"tags,omitempty"`
	Payload  []byte            `json:"payload,omitempty"`
	// Health is nil for a healthy instance.
	Health *Health `json:"health,omitempty"`
	// TTL is the time without heartbeats after which the instance is evicted; 0 for the app's default.
	TTL time.Duration `json:"-"`
}

// Address returns host:port.
func (i Instance) Address() string { return net.JoinHostPort(i.IP, strconv.Itoa(i.Port)) }

// Health says whether an instance can serve.
type Health struct {
	// Status is "healthy", "starting", "unhealthy", "draining" or "maintenance".
	Status string `json:"status"`
	// Detail is a human-readable explanation of at most 256 bytes.
	Detail string `json:"detail,omitempty"`
}

// A record is an instance as the cluster stores it.
type record struct {
	Instance
	Incarnation, Revision uint64
	State                 string
	RegisteredAt          time.Time `json:"registered_at"`
	EffectiveTTL          span      `json:"ttl"` // 0 for a persistent instance.
}

// Registration keeps an instance registered. It registers again after an eviction or if the cluster is recreated.
type Registration struct {
	client *Client
	path   string
	ctx    context.Context
	stop   context.CancelCauseFunc
	done   chan struct{}

	mutex     sync.Mutex
	instance  Instance
	isDrained bool // The last health that this process set was "draining".
	current   *incarnation
	changed   chan struct{} // Closed when current is replaced.
}

// An incarnation represents a single registration. It holds the registration's number and current lease.
type incarnation struct {
	*lease
	number uint64
}

type registered struct {
	timing
	Incarnation, Revision uint64
	RecordRevision        uint64 `json:"record_revision"`
}

// Register registers an instance, replacing any live instance with the same id, and sends heartbeats until
// [Registration.Close] is called. ctx applies only to this call, not to the heartbeats.
func (c *Client) Register(ctx context.Context, instance Instance) (*Registration, error) {
	return c.keepRegistered(ctx, instance, (*Registration).takeOver)
}

// RegisterIfAbsent is like [Client.Register], but fails with the [Code] "instance-exists" if a live instance has the
// id. If the [Error] has MayHaveApplied set, an earlier attempt of this call may have created that instance, which then
// expires after its TTL.
func (c *Client) RegisterIfAbsent(ctx context.Context, instance Instance) (*Registration, error) {
	return c.keepRegistered(ctx, instance, func(r *Registration, ctx context.Context) (registered, error) { return r.register(ctx, 0) })
}

func (c *Client) keepRegistered(ctx context.Context, instance Instance, first func(*Registration, context.Context) (registered, error)) (*Registration, error) {
	r := &Registration{client: c, path: path("apps", instance.App, "instances", instance.ID), instance: instance}
	r.done, r.changed = make(chan struct{}), make(chan struct{})
	response, err := first(r, ctx)
	if err != nil {
		return nil, err
	}
	r.ctx, r.stop = context.WithCancelCause(context.WithoutCancel(ctx))
	go r.keep(response)
	return r, nil
}

// takeOver registers the instance, replacing any live instance with the same id. Each request succeeds only if the
// existing record still has the expected revision, so a delayed request cannot replace a newer registration.
func (r *Registration) takeOver(ctx context.Context) (response registered, err error) {
	for attempt, replaces := 0, uint64(0); attempt < 10; attempt++ {
		if response, err = r.register(ctx, replaces); !hasCode(err, "instance-exists", "precondition-failed") {
			break
		}
		var live record
		if _, err := r.client.call(ctx, request{method: "GET", path: r.path}, &live); err != nil && !isGone(err) {
			return response, err
		}
		replaces = live.Revision
	}
	return response, err
}

// register starts a new incarnation. The argument "replaces" is the revision of the record to replace. If it is 0, the
// registration succeeds only if there is no live instance with this id.
func (r *Registration) register(ctx context.Context, replaces uint64) (response registered, err error) {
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
	response.sent = time.Now()
	if _, err = r.client.call(ctx, put, &response); err == nil {
		r.begin(&incarnation{newLease(response.timing), response.Incarnation})
	}
	return response, err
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

// keep sends heartbeats. If the cluster reports that the instance no longer exists, keep registers it again.
func (r *Registration) keep(last registered) {
	defer close(r.done)
	var err error
	// A failed attempt to register again may still have created an instance. Such an instance will have expired by this
	// time.
	var ownUntil time.Time
	for isKnown := true; sleep(r.ctx, last.pause(err)); {
		if isKnown {
			err = r.heartbeat(&last)
			isKnown = !isGone(err)
		} else {
			// Close waits for this, so that no registration arrives after the deregistration.
			var response registered
			if response, err = r.register(context.WithoutCancel(r.ctx), 0); err == nil {
				last, isKnown = response, true
			} else if asError(err).MayHaveApplied {
				ownUntil = time.Now().Add(2*time.Duration(last.TTL) + 10*time.Second)
			}
		}
		if hasCode(err, "stale-incarnation") || hasCode(err, "instance-exists") && time.Now().After(ownUntil) {
			r.stop(fmt.Errorf("%w: %s", ErrReplaced, asError(err).Detail))
		} else if asError(err).Status == http.StatusBadRequest {
			r.stop(err)
		} else if err != nil && r.ctx.Err() == nil {
			r.client.config.Logger.Warn("cannot renew the instance; retrying", "instance", r.path, "error", err)
		}
	}
	current, _ := r.state()
	current.end(context.Cause(r.ctx))
}

func (r *Registration) heartbeat(last *registered) error {
	current, _ := r.state()
	put := last.heartbeat(r.path + "/heartbeat")
	put.query = url.Values{"incarnation": number(current.number)}
	response := registered{sent: time.Now()}
	if _, err := r.client.call(r.ctx, put, &response); err != nil {
		if isGone(err) {
			current.end(err)
		}
		return err
	}
	if last.timing = response.timing; !current.renew(response.timing) {
		r.begin(&incarnation{newLease(response.timing), current.number})
	}
	// Changes that others have made must survive an eviction.
	if get, live := last.heartbeat(r.path), (record{}); response.RecordRevision > last.Revision {
		get.method = "GET"
		if _, err := r.client.call(r.ctx, get, &live); err == nil && live.Incarnation == current.number {
			r.mutex.Lock()
			live.TTL, last.Revision = r.instance.TTL, live.Revision
			// The record may not reflect a drain request that is still in flight or has failed.
			if r.isDrained {
				live.Health = r.instance.Health
			}
			r.instance = live.Instance
			r.mutex.Unlock()
		}
	}
	return nil
}

// IsSafe reports whether the lease is still valid. While it is, the cluster cannot have reassigned this instance's
// work.
func (r *Registration) IsSafe() bool {
	current, _ := r.state()
	return current.isSafe()
}

// Done returns a channel that is closed when the heartbeats have stopped. [Registration.Err] returns the reason.
func (r *Registration) Done() <-chan struct{} { return r.done }

// Err returns the reason why the heartbeats have stopped, such as [ErrReplaced], or nil while they continue.
func (r *Registration) Err() error { return context.Cause(r.ctx) }

// SetHealth sets the instance's health. The cluster writes nothing if the health is unchanged.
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

// Drain takes the instance out of service, and waits until every subscriber of its app has seen the change. If the wait
// duration elapses first, Drain returns a [*DrainError]. Whatever the result, the caller should then stop serving and
// call Close.
//
// If no node responds, Drain fails within the wait duration or the RetryTimeout, whichever is longer, plus 2 s.
func (r *Registration) Drain(ctx context.Context, wait time.Duration) error {
	put := r.putHealth(Health{"draining", "asked to stop"})
	began := time.Now()
	put.until = began.Add(max(wait, r.client.config.RetryTimeout))
	// The first request does not wait. A long poll would be slow to notice an unresponsive node, and the instance would
	// stay in service meanwhile.
	if _, err := r.client.call(ctx, put, nil); err != nil || wait <= 0 {
		return err
	}
	put.wait = max(wait-time.Since(began), time.Millisecond)
	var response struct {
		Drain *struct {
			DrainError
			Complete bool
		}
	}
	if _, err := r.client.call(ctx, put, &response); err != nil || response.Drain == nil || response.Drain.Complete {
		return err
	}
	return &response.Drain.DrainError
}

// DrainError reports that a drain timed out, and lists the subscribers that may still call the instance.
type DrainError struct {
	// Lagging lists up to 100 subscribers that have not seen the change. Omitted counts the rest.
	Lagging []struct{ ID, App, Token, Address, Protocol, Node string }
	Omitted int `json:"omitted"`
	// UnresponsiveNodes lists the nodes that did not report their subscribers.
	UnresponsiveNodes []string `json:"unresponsive_nodes"`
	// Workers lists the shard sets in which the instance still holds shards.
	Workers []struct {
		Set    string
		Shards int
	}
}

func (e *DrainError) Error() string {
	return fmt.Sprintf("roster: the drain timed out; lagging subscribers: %q (%d omitted); unresponsive nodes: %q; shards left: %v",
		e.Lagging, e.Omitted, e.UnresponsiveNodes, e.Workers)
}

// Close stops the heartbeats and deregisters the instance. It never removes a newer registration of the same id. If
// deregistration fails, the instance is left to expire.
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
