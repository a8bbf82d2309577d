package roster

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

// ErrLeaseLost ends work for which the cluster has acknowledged no heartbeat in time.
var ErrLeaseLost = errors.New("roster: no heartbeat was acknowledged within four fifths of the TTL")

// A lease is a time in which the cluster cannot give this process's work to another. It ends a fifth
// of the TTL before the cluster may do so, and is never renewed after its end.
type lease struct {
	ctx   context.Context
	end   context.CancelCauseFunc
	timer *time.Timer
	until atomic.Pointer[time.Time]
}

// timing is the part of a response that says when the next heartbeats are due.
type timing struct {
	TTL      span `json:"ttl"`
	Interval span `json:"heartbeat_interval"`
	// When the request was first sent.
	sent time.Time
}

// newLease begins a lease with the response to a request.
func newLease(t timing) *lease {
	l := &lease{}
	l.ctx, l.end = context.WithCancelCause(context.Background())
	until := t.safeUntil()
	l.until.Store(&until)
	l.timer = time.AfterFunc(time.Until(until), func() { l.end(ErrLeaseLost) })
	return l
}

// renew returns false if it comes too late.
func (l *lease) renew(t timing) bool {
	if !l.isSafe() || !l.timer.Stop() {
		l.end(ErrLeaseLost)
		return false
	}
	until := t.safeUntil()
	l.until.Store(&until)
	l.timer.Reset(time.Until(until))
	return true
}

// isSafe also reads the clock, since the timer may be late in a process that has stood still.
func (l *lease) isSafe() bool { return l.ctx.Err() == nil && time.Now().Before(*l.until.Load()) }

func (t timing) safeUntil() time.Time { return t.sent.Add(time.Duration(t.TTL) * 4 / 5) }

// pause returns the time until the next heartbeat, after one that has ended with err. It varies, so
// that processes that began together do not stay together.
func (t timing) pause(err error) time.Duration {
	interval := max(time.Duration(t.Interval), 100*time.Millisecond)
	if err != nil {
		return interval/20 + rand.N(interval/5)
	}
	// Like the lease, it counts from the last request, which may have taken long.
	return interval*9/10 + rand.N(interval/10) - time.Since(t.sent)
}

// heartbeat returns a request that leaves time for another node before the TTL is over.
func (t timing) heartbeat(path string) request {
	interval := time.Duration(t.Interval)
	return request{method: "PUT", path: path, attempt: min(max(interval/2, 250*time.Millisecond), backoffMax), retryFor: interval}
}

// A span is a duration as the API writes it: "500ms", "1m30s".
type span time.Duration

func (s *span) UnmarshalJSON(data []byte) error {
	var text string
	if err := json.Unmarshal(data, &text); err != nil || text == "" {
		return err
	}
	parsed, err := time.ParseDuration(text)
	*s = span(parsed)
	return err
}
