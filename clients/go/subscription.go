package roster

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/url"
	"os"
	"slices"
	"sync/atomic"
	"time"
)

// The maximum time for which in-flight calls to an out-of-service instance or a former owner delay a drain.
const callsEndWithin = 5 * time.Second

// A subscription names a watch, and acknowledges the drains that wait for it. Nodes send a line every second on a watch
// that has a name.
type subscription struct {
	client *Client
	id     string
	// The calls that the next acknowledgement waits for. Only the watch goroutine uses this field.
	former []*calls
}

func (c *Client) newSubscription() *subscription {
	// The host name lets operators locate a stalled subscriber. If it is missing, they still see the subscriber's address.
	host, _ := os.Hostname()
	return &subscription{client: c, id: fmt.Sprintf("%.100s-%012x", host, rand.Uint64()>>16)}
}

// calls counts the in-flight calls to one incarnation of an instance, or to one assignment of a shard.
type calls struct {
	open     atomic.Int64
	isFormer atomic.Bool
	// Set when the calls are retired. Until this deadline, drains wait for them.
	countUntil time.Time
}

func (c *calls) areOver() bool { return c.open.Load() == 0 || time.Now().After(c.countUntil) }

// query returns the parameters of a watch of these kinds in an app.
func (s *subscription) query(app, kinds string) url.Values {
	query := url.Values{"app": {app}, "kind": {kinds}, "subscriber": {s.id}}
	if own := s.client.config.App; own != "" {
		query.Set("subscriber_app", own)
	}
	return query
}

// retire records that the targets of these calls get no new ones.
func (s *subscription) retire(retired []*calls) {
	for _, calls := range retired {
		calls.isFormer.Store(true)
		calls.countUntil = time.Now().Add(callsEndWithin)
	}
	s.former = slices.DeleteFunc(append(s.former, retired...), (*calls).areOver)
}

// acknowledge acknowledges a revision in the background, once the calls that were retired so far are over.
func (s *subscription) acknowledge(ctx context.Context, revision uint64) {
	former := slices.Clone(s.former)
	go func() {
		for _, calls := range former {
			for !calls.areOver() {
				time.Sleep(5 * time.Millisecond)
			}
		}
		// If the acknowledgement fails, the node requests it again.
		put := request{method: "PUT", path: path("subscribers", s.id), body: map[string]uint64{"revision": revision}}
		_, _ = s.client.call(ctx, put, nil)
	}()
}

// unsubscribe tells the cluster that drains need not wait for this subscriber any more.
func (s *subscription) unsubscribe(ctx context.Context) error {
	_, err := s.client.call(ctx, request{method: "DELETE", path: path("subscribers", s.id)}, nil)
	return err
}
