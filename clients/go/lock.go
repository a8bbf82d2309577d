package roster

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"time"
)

// ErrTakenAway means that an operator forcibly released the lock, or forced this process to step down as leader.
var ErrTakenAway = errors.New("roster: the lock was taken away")

// The longest wait that a node accepts.
const waitMax = 10 * time.Minute

// LockOptions holds the settings for acquiring a lock or campaigning in an election.
type LockOptions struct {
	// TTL is the time after which the lock is released if its holder dies; 15 s by default.
	TTL time.Duration
	// Shared requests the lock in shared mode. Several processes can hold a lock in shared mode at the same time.
	Shared bool
}

// Lock represents a lock that this process holds, or an election that it has won. Each Lock has its own session.
type Lock struct {
	// FencingToken is higher than the token of any earlier holder. Send it with each write, so that the receiver can
	// reject writes with a lower token.
	FencingToken uint64

	client        *Client
	path, session string
	lease         *lease
}

// Lock acquires a lock, waiting in a fair queue until it is free or ctx is done.
func (c *Client) Lock(ctx context.Context, name string, options LockOptions) (*Lock, error) {
	return c.hold(ctx, path("locks", name), options, func(ctx context.Context, l *Lock) (err error) {
		for err = l.acquire(ctx, options, waitMax); hasCode(err, "lock-held"); {
			err = l.acquire(ctx, options, waitMax)
		}
		return err
	})
}

// TryLock takes a lock if it is free. Otherwise it fails with the [Code] "lock-held".
func (c *Client) TryLock(ctx context.Context, name string, options LockOptions) (*Lock, error) {
	return c.hold(ctx, path("locks", name), options, func(ctx context.Context, l *Lock) error {
		return l.acquire(ctx, options, 0)
	})
}

// Lead campaigns in an election and waits until this process is the leader or ctx is done. While this process is the
// leader, other clients can read the given value from the election.
func (c *Client) Lead(ctx context.Context, election, value string, options LockOptions) (*Lock, error) {
	return c.hold(ctx, path("elections", election), options, func(ctx context.Context, l *Lock) (err error) {
		for l.FencingToken == 0 && err == nil {
			err = l.enqueue(ctx, "/campaign", map[string]string{"value": value}, waitMax)
		}
		return err
	})
}

// Leader returns the value that the leader of an election publishes. Without a leader, it fails with
// the [Code] "unknown-election".
func (c *Client) Leader(ctx context.Context, election string) (string, error) {
	var response struct{ Value string }
	_, err := c.call(ctx, request{method: "GET", path: path("elections", election)}, &response)
	return response.Value, err
}

// WatchLeader returns an iterator over the state of an election. Each item is the value that the leader publishes, and
// a flag that is true if there is a leader. The iterator yields the current state and then each change, until ctx is
// done. It leaves a silent node after 2 s. While no node responds, it yields nothing. A slow consumer skips to
// the newest value.
func (c *Client) WatchLeader(ctx context.Context, election string) iter.Seq2[string, bool] {
	return func(yield func(string, bool) bool) {
		type leader struct {
			Value  string
			exists bool
		}
		ctx, stop := context.WithCancel(ctx)
		defer stop()
		warnOnce := c.warner("the leader may be outdated", "election", election)
		warn := func(err error) {
			if ctx.Err() == nil {
				warnOnce(err)
			}
		}
		changed := make(chan struct{}, 1)
		go func() {
			for pause := time.Duration(0); sleep(ctx, pause); pause = retryPause() {
				warn(c.newSubscription().follow(ctx, url.Values{"election": {election}}, 0, func([]change) bool {
					notify(changed)
					return true
				}))
			}
		}()
		var last *leader
		for {
			select {
			case <-changed:
			case <-ctx.Done():
				return
			}
			value, err := c.Leader(ctx, election)
			if next := (leader{value, err == nil}); err != nil && !hasCode(err, "unknown-election") {
				warn(err)
				sleep(ctx, retryPause())
				notify(changed)
			} else if last == nil || *last != next {
				warn(nil)
				if last = &next; !yield(next.Value, next.exists) {
					return
				}
			}
		}
	}
}

// hold opens a session and acquires the lock by calling the function get. It keeps the session alive both while waiting
// for the lock and while holding it.
func (c *Client) hold(ctx context.Context, lock string, options LockOptions, get func(context.Context, *Lock) error) (*Lock, error) {
	body, key := map[string]string{}, fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64())
	if options.TTL > 0 {
		body["ttl"] = duration(options.TTL)
	}
	var opened struct {
		timing
		Session string
	}
	opened.sent = time.Now()
	open := request{method: "POST", path: path("sessions"), body: body, header: http.Header{"Idempotency-Key": {key}}}
	if _, err := c.call(ctx, open, &opened); err != nil {
		return nil, err
	}
	l := &Lock{client: c, path: lock, session: opened.Session, lease: newLease(opened.timing)}
	go l.keep(opened.timing)
	waiting, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(l.lease.ctx, func() { cancel(context.Cause(l.lease.ctx)) })()
	err := get(waiting, l)
	// If this process was paused, the lease may have expired although its timer has not fired yet.
	if err == nil && !l.IsSafe() {
		err = ErrLeaseLost
	}
	if err != nil {
		// If this fails, too, the session expires.
		_ = l.Release(context.WithoutCancel(ctx))
		return nil, err
	}
	go l.guard()
	return l, nil
}

func (l *Lock) acquire(ctx context.Context, options LockOptions, wait time.Duration) error {
	body := map[string]string{"mode": "exclusive"}
	if options.Shared {
		body["mode"] = "shared"
	}
	return l.enqueue(ctx, "/acquire", body, wait)
}

func (l *Lock) enqueue(ctx context.Context, verb string, body map[string]string, wait time.Duration) error {
	var response struct {
		FencingToken uint64 `json:"fencing_token"`
	}
	body["session"] = l.session
	// Retry throughout an outage, until the lease expires.
	post := request{method: "POST", path: l.path + verb, body: body, wait: wait, waitInBody: true, retryFor: wait}
	_, err := l.client.call(ctx, post, &response)
	l.FencingToken = response.FencingToken
	return err
}

func (l *Lock) keep(last timing) {
	for err := error(nil); sleep(l.lease.ctx, last.pause(err)); {
		last.sent = time.Now()
		if _, err = l.client.call(l.lease.ctx, last.heartbeat(path("sessions", l.session, "heartbeat")), &last); err == nil {
			l.lease.renew(last)
		} else if isGone(err) {
			l.lease.end(err)
		}
	}
}

// guard watches the lock and checks after each change that this process still holds it, because an operator can
// forcibly release it.
func (l *Lock) guard() {
	check := request{method: "GET", path: l.path + "/check", query: url.Values{"fencing_token": number(l.FencingToken)}}
	poll(l.lease.ctx, l.client, l.path, nil, func(struct{}, error) bool {
		var response struct{ Holds bool }
		if _, err := l.client.call(l.lease.ctx, check, &response); err == nil && !response.Holds {
			l.lease.end(ErrTakenAway)
		}
		return true
	})
}

// Context returns a context that is cancelled when the lock is lost or released. The context is cancelled before
// another process can acquire the lock, unless an operator forcibly releases the lock. [context.Cause] returns the
// reason.
func (l *Lock) Context() context.Context { return l.lease.ctx }

// IsSafe reports whether the lock is held at this moment.
func (l *Lock) IsSafe() bool { return l.lease.isSafe() }

// Release releases the lock. If the request fails, the lock is released when the TTL expires.
func (l *Lock) Release(ctx context.Context) error {
	l.lease.end(net.ErrClosed)
	if _, err := l.client.call(ctx, request{method: "DELETE", path: path("sessions", l.session)}, nil); !isGone(err) {
		return err
	}
	return nil
}
