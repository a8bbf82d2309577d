package roster

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"
)

// The first revision of a cluster that has replaced the original one.
const newCluster = 100

func put(id, state string, incarnation, revision uint64) string {
	const value = `{"state": %q, "incarnation": %d, "revision": %d, "ttl": "1h", "registered_at": "2001-01-01T00:00:00Z"}`
	return fmt.Sprintf(`{"event": "put", "kind": "instance", "id": %q, "revision": %d, "value": `+value+`}`, id, revision, state, incarnation, revision)
}

func mark(event string, revision uint64) string {
	return fmt.Sprintf(`{"event": %q, "revision": %d}`, event, revision)
}

// expectAfter lets the cache read a stream, and compares its members, each written as id@incarnation.
func expectAfter(t *testing.T, i *Instances, expected string, lines ...string) {
	t.Helper()
	i.read(context.Background(), strings.NewReader(strings.Join(lines, "\n")), func() bool { return true }, func() {})
	var members []string
	for _, m := range i.list.Load().members {
		members = append(members, fmt.Sprintf("%s@%d", m.ID, m.Incarnation))
	}
	if actual := strings.Join(members, " "); actual != expected {
		t.Fatalf("the cache has %q, not %q", actual, expected)
	}
}

func TestCachedRecordsOutlastThoseOfABackup(t *testing.T) {
	i := &Instances{grace: map[string]time.Time{}, retained: map[string]*member{}}
	i.list.Store(&list{changed: make(chan struct{})})
	expectAfter(t, i, "back@1 drained@1 lost@1 old@1 started@1",
		put("back", "up", 1, 1), put("drained", "up", 1, 1), put("lost", "up", 1, 1), put("old", "up", 1, 1),
		put("started", "up", 1, 1), mark("initial-state-end", 1))
	expectAfter(t, i, "back@1 lost@1 old@1 started@1",
		mark("initial-state-begin", newCluster+1), put("drained", "draining", newCluster, newCluster),
		put("left", "up", newCluster, newCluster), put("old", "up", newCluster, newCluster), put("started", "starting", newCluster, newCluster),
		`{"event": "initial-state-end", "revision": 101, "began_after": 100}`)

	since := i.list.Load().members[0].since
	expectAfter(t, i, "back@102 lost@1 old@1 started@1", put("back", "up", newCluster+2, newCluster+2))
	if !i.list.Load().members[0].since.Equal(since) {
		t.Fatal("a retained instance warms up again")
	}

	_, changed := i.List()
	for id := range i.grace {
		i.grace[id] = time.Now()
	}
	expectAfter(t, i, "back@102 left@100 old@100", mark("bookmark", newCluster+2))
	select {
	case <-changed:
	default:
		t.Fatal("the end of the retention is not reported")
	}
}

func TestAnotherGapOnlyPausesTheGracePeriodOfARetainedInstance(t *testing.T) {
	i := &Instances{grace: map[string]time.Time{}, retained: map[string]*member{}}
	i.list.Store(&list{changed: make(chan struct{})})
	gap := func() {
		before := time.Now().Add(-time.Minute)
		i.confirmed.Store(&before)
	}
	revoked := func(id string) string {
		return fmt.Sprintf(`{"event": "delete", "kind": "instance", "id": %q, "revision": 2, "reason": "revoked"}`, id)
	}
	expectAfter(t, i, "back@1 dead@1", put("back", "up", 1, 1), put("dead", "up", 1, 1), mark("initial-state-end", 1))
	gap()
	expectAfter(t, i, "back@1 dead@1", revoked("back"), revoked("dead"))

	// Both periods were over when the next gap began.
	for id := range i.grace {
		i.grace[id] = time.Now().Add(-2 * time.Minute)
	}
	gap()
	expectAfter(t, i, "back@3", put("back", "up", 3, 3), revoked("back"), mark("bookmark", 4))
}
