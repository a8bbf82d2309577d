package roster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"time"
)

// ErrTakenAway ends a lock or a leadership that an operator has taken.
var ErrTakenAway = errors.New("roster: the lock was taken away")

// The longest wait that a node accepts.
const waitMax = 10 * time.Minute

// LockOptions has the settings of a lock or a candidacy.
type LockOptions struct {
	// TTL is the time after which the lock of a process that has died passes on; 15 s by default.
	TTL time.Duration
	// Shared lets others hold the lock at the same time, if they also ask for a shared one.
	Shared bool
}

// Lock is a lock or a leadership that this process holds, on a session of its own.
type Lock struct {
	// FencingToken is higher than those of all earlier holders. Send it with each write, and let the
	// receiver reject lower ones.
	FencingToken uint64

	client        *Client
	path, session string
	lease         *lease
}

// Lock waits for a lock, in a fair queue, until ctx ends.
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

// Lead waits until this process leads an election, or until ctx ends. The election then publishes value.
func (c *Client) Lead(ctx context.Context, election, value string, options LockOptions) (*Lock, error) {
	return c.hold(ctx, path("elections", election), options, func(ctx context.Context, l *Lock) (err error) {
		for l.FencingToken == 0 && err == nil {
			err = l.ask(ctx, "/campaign", map[string]string{"value": value}, waitMax)
		}
		return err
	})
}

// Leader returns the value that the leader of an election publishes. Without a leader, it fails with
// the [Code] "unknown-election".
func (c *Client) Leader(ctx context.Context, election string) (string, error) {
	var answer struct{ Value string }
	_, err := c.call(ctx, request{method: "GET", path: path("elections", election)}, &answer)
	return answer.Value, err
}

// FollowLeader yields the value that the leader of an election publishes, and whether there is a leader:
// at first, and after each change, until ctx ends. While no node answers, it yields nothing. A slow loop
// skips to the newest value.
func (c *Client) FollowLeader(ctx context.Context, election string) func(yield func(string, bool) bool) {
	return func(yield func(string, bool) bool) {
		type leader struct {
			Value  string
			exists bool
		}
		var last *leader
		poll(ctx, c, path("elections", election), nil, func(next leader, err error) bool {
			if next.exists = err == nil; !next.exists && !hasCode(err, "unknown-election") {
				c.config.Logger.Warn("the leader may be outdated", "election", election, "error", err)
				return true
			}
			if last != nil && *last == next {
				return true
			}
			last = &next
			return yield(next.Value, next.exists)
		})
	}
}

// hold opens a session, and keeps it while get waits and afterwards.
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
	// After a pause of this process, a grant may be read before the lease's timer fires.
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
	return l.ask(ctx, "/acquire", body, wait)
}

func (l *Lock) ask(ctx context.Context, verb string, body map[string]string, wait time.Duration) error {
	var answer struct {
		FencingToken uint64 `json:"fencing_token"`
	}
	body["session"] = l.session
	// An outage ends the wait only when it ends the lease.
	post := request{method: "POST", path: l.path + verb, body: body, wait: wait, waitInBody: true, retryFor: wait}
	_, err := l.client.call(ctx, post, &answer)
	l.FencingToken = answer.FencingToken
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

// guard checks the lock after each of its changes.
func (l *Lock) guard() {
	check := request{method: "GET", path: l.path + "/check", query: url.Values{"fencing_token": number(l.FencingToken)}}
	poll(l.lease.ctx, l.client, l.path, nil, func(struct{}, error) bool {
		var answer struct{ Holds bool }
		if _, err := l.client.call(l.lease.ctx, check, &answer); err == nil && !answer.Holds {
			l.lease.end(ErrTakenAway)
		}
		return true
	})
}

// Context ends when the lock is lost or released, which is before another process can get it, unless an
// operator takes it away. [context.Cause] says why.
func (l *Lock) Context() context.Context { return l.lease.ctx }

// IsSafe reports whether the lock is held at this moment.
func (l *Lock) IsSafe() bool { return l.lease.isSafe() }

// Release passes the lock on. After an error, it passes on when the TTL is over.
func (l *Lock) Release(ctx context.Context) error {
	l.lease.end(net.ErrClosed)
	if _, err := l.client.call(ctx, request{method: "DELETE", path: path("sessions", l.session)}, nil); !isGone(err) {
		return err
	}
	return nil
}
