package roster

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

// ErrLeaseLost means that the cluster acknowledged no heartbeat in time, so work under the lease must stop.
var ErrLeaseLost = errors.New("roster: no heartbeat was acknowledged within four fifths of the TTL")

// A lease is a period during which the cluster cannot give this process's work to another process. The lease expires
// early, leaving a safety margin before the cluster can reassign the work. The margin is one fifth of the TTL. An
// expired lease cannot be renewed.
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

// newLease starts a lease. Its expiry time is computed from t, the timing fields of a node's response.
func newLease(t timing) *lease {
	l := &lease{}
	l.ctx, l.end = context.WithCancelCause(context.Background())
	until := t.safeUntil()
	l.until.Store(&until)
	l.timer = time.AfterFunc(time.Until(until), func() { l.end(ErrLeaseLost) })
	return l
}

// renew extends the lease. It returns false if the lease has already expired.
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

// isSafe reports whether the lease is still valid. It checks the clock as well as the context, because the timer may
// fire late if the process was paused.
func (l *lease) isSafe() bool { return l.ctx.Err() == nil && time.Now().Before(*l.until.Load()) }

func (t timing) safeUntil() time.Time { return t.sent.Add(time.Duration(t.TTL) * 4 / 5) }

// pause returns the delay before the next heartbeat. err is the result of the last heartbeat. The delay has jitter, so
// that processes that started together drift apart.
func (t timing) pause(err error) time.Duration {
	interval := max(time.Duration(t.Interval), 100*time.Millisecond)
	if err != nil {
		return interval/20 + rand.N(interval/5)
	}
	// Like the lease, the interval counts from when the last request was sent. That request may have been slow.
	return interval*9/10 + rand.N(interval/10) - time.Since(t.sent)
}

// heartbeat returns a heartbeat request whose timeout leaves time to try another node before the TTL expires.
func (t timing) heartbeat(path string) request {
	interval := time.Duration(t.Interval)
	return request{method: "PUT", path: path, attempt: min(max(interval/2, 250*time.Millisecond), backoffMax), retryFor: interval}
}

// A span is a duration in the API's format: "500ms", "1m30s".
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
