package roster

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// If a subscriber has been disconnected from all nodes for this long, drains stop waiting for it.
	subscriberLease = 5 * time.Second
	// The watch reconnects if it receives nothing for this long. Nodes send a line to each subscriber every second.
	watchSilenceMax = 2 * time.Second
)

// Instances is a cache of an app's available instances. While the cluster is unreachable, it keeps the last known list.
// Afterwards, it gives evicted instances a grace period of one TTL in which to register again.
// The cache is a subscriber of the app until it is closed: a drain of an instance waits until the cache has stopped
// using that instance.
type Instances struct {
	subscription
	app     string
	list    atomic.Pointer[list]
	failure atomic.Pointer[Error]
	stop    context.CancelFunc
	// The last time a node confirmed that the list is up to date.
	confirmed atomic.Pointer[time.Time]

	// Only the watch goroutine uses these fields.
	position uint64
	// The number of consecutive streams that timed out before the node confirmed that the list is up to date.
	silences int
	// The revision at which the cluster was created or restored.
	beganAfter uint64
	// The end of each instance's grace period, if it has one.
	grace map[string]time.Time
	// The instances whose loss or restore waits for the end of their grace period, each with the member that is listed
	// afterwards, or nil.
	retained map[string]*member
}

// A list is an immutable snapshot of the instances. Its channel is closed when a newer snapshot replaces it.
type list struct {
	members []member // By id.
	policy
	changed chan struct{}
}

// candidates returns the members that pass the accept filter, with their present warmth.
func (l *list) candidates(accept func(Instance) bool) []candidate {
	candidates := make([]candidate, 0, len(l.members))
	now := time.Now()
	for at := range l.members {
		c := candidate{&l.members[at], 1}
		if age := now.Sub(c.since); l.WarmUp > 0 && age < time.Duration(l.WarmUp) {
			c.warmth = max(warmthMin, float64(age)/float64(l.WarmUp))
		}
		if accept(c.Instance) {
			candidates = append(candidates, c)
		}
	}
	return candidates
}

func acceptAll(Instance) bool { return true }

type member struct {
	record
	since time.Time // When it came into service.
	calls *calls
}

// WatchInstances creates a cache that watches the instances of an app. It returns once the initial instance list has
// arrived. The app does not have to exist yet. ctx applies only to this call, not to the cache.
func (c *Client) WatchInstances(ctx context.Context, app string) (*Instances, error) {
	i := &Instances{subscription: *c.newSubscription(), app: app}
	i.grace, i.retained = map[string]time.Time{}, map[string]*member{}
	empty, failed := &list{changed: make(chan struct{})}, make(chan error, 1)
	i.list.Store(empty)
	watching, stop := context.WithCancel(context.WithoutCancel(ctx))
	i.stop = stop
	go i.run(watching, failed)
	select {
	case <-empty.changed:
		return i, nil
	case err := <-failed:
		stop()
		return nil, err
	case <-ctx.Done():
		stop()
		return nil, context.Cause(ctx)
	}
}

// List returns the instances, sorted by id, and a channel that is closed at the next change. To pick an instance for a
// call, use [Instances.Choose]. The caller must not modify the instances' metadata, tags or payloads.
func (i *Instances) List() (instances []Instance, changed <-chan struct{}) {
	list := i.list.Load()
	for _, member := range list.members {
		instances = append(instances, member.Instance)
	}
	return instances, list.changed
}

// Borrow is like [Instances.List], but is meant for a load balancer that picks instances itself. Call the returned done
// function once the balancer has switched to a newer list. If one of the returned instances is being drained (taken out
// of service), the drain waits up to 5 s for done to be called. Borrow omits the versions to which the app's split gives
// no calls.
func (i *Instances) Borrow() (instances []Instance, changed <-chan struct{}, done func()) {
	list := i.list.Load()
	weights := list.weights(list.candidates(acceptAll), "")
	for at, member := range list.members {
		if member.calls.open.Add(1); !member.calls.isFormer.Load() && weights[at] > 0 {
			instances = append(instances, member.Instance)
		}
	}
	return instances, list.changed, sync.OnceFunc(func() {
		for _, member := range list.members {
			member.calls.open.Add(-1)
		}
	})
}

// Choose picks an instance by weighted random choice. ok is false if there is no instance. The app's split, its warm-up
// and its preference for [Config.Zone] apply, as docs/reference/balancing.md specifies. Choose sends no request and takes
// no lock.
//
// Call the returned done function when the request to the instance has finished. A drain of the instance waits up to 5
// s for done to be called.
func (i *Instances) Choose() (instance Instance, done func(), ok bool) {
	return i.ChooseFunc(acceptAll)
}

// ChooseFunc is like [Instances.Choose], but considers only the instances for which accept returns true.
func (i *Instances) ChooseFunc(accept func(Instance) bool) (instance Instance, done func(), ok bool) {
	for {
		var chosen *member
		list := i.list.Load()
		candidates := list.candidates(accept)
		sum := 0.0
		for at, weight := range list.weights(candidates, i.client.config.Zone) {
			if sum += weight; rand.Float64()*sum < weight {
				chosen = candidates[at].member
			}
		}
		if chosen == nil {
			return Instance{}, func() {}, false
		}
		// Count the call before checking isFormer. Either the watch sees the call before it acknowledges a drain, or this
		// goroutine sees that the instance was removed.
		if chosen.calls.open.Add(1); !chosen.calls.isFormer.Load() {
			return chosen.Instance, sync.OnceFunc(func() { chosen.calls.open.Add(-1) }), true
		}
		chosen.calls.open.Add(-1)
	}
}

// IsStale reports whether 5 s have passed since a node last confirmed that the instance list is up to date. If so,
// drains may have completed without waiting for this cache. The cache keeps trying to reconnect.
func (i *Instances) IsStale() bool { return time.Since(*i.confirmed.Load()) > subscriberLease }

// Err returns the reason why the list may be outdated, such as a revoked token or an outage, or nil while the watch is
// connected. The cache keeps retrying.
func (i *Instances) Err() error {
	if failure := i.failure.Load(); failure != nil {
		return failure
	}
	return nil
}

// Close unsubscribes from the app. If Close fails, the cluster treats this client as subscribed for another 5 s. During
// that time, a request to drain an instance (take it out of service) still waits for this client.
func (i *Instances) Close(ctx context.Context) error {
	i.stop()
	return i.unsubscribe(ctx)
}

func (i *Instances) run(ctx context.Context, failed chan<- error) {
	for pause := time.Duration(0); sleep(ctx, pause); {
		var err error
		pause, err = i.watch(ctx)
		if err != nil && ctx.Err() == nil {
			if i.failure.Swap(asError(err)) == nil {
				i.client.config.Logger.Warn("the list of instances may be outdated", "app", i.app, "error", err)
			}
			select {
			case failed <- err:
			default:
			}
			pause += time.Second / 2
		}
	}
}

// watch opens a stream and reads it to its end. Its results are those of [Client.stream].
func (i *Instances) watch(ctx context.Context) (time.Duration, error) {
	query := i.query(i.app, "app,instance")
	query.Set("restart", "initial-state")
	if i.position > 0 {
		query["from"] = number(i.position)
	}
	return i.client.stream(ctx, query, &i.silences, func(stream io.Reader, heard func() bool, bookmarked func()) (isSentAway, isConfirmed bool) {
		i.failure.Store(nil)
		before := i.confirmed.Load()
		isSentAway = i.read(ctx, stream, heard, bookmarked)
		return isSentAway, i.confirmed.Load() != before
	})
}

type event struct {
	Event, Kind, ID, Reason string
	Revision                uint64
	BeganAfter              uint64 `json:"began_after"`
	More                    bool
	Value                   struct {
		record
		policy
	}
}

// read reads events from the stream and applies them in batches. A batch contains either the events of one revision or
// a full snapshot. The callbacks are those of a [streamReader]. read returns true if the node told the client to switch
// to another node.
func (i *Instances) read(ctx context.Context, stream io.Reader, heard func() bool, bookmarked func()) bool {
	lines := bufio.NewScanner(stream)
	lines.Buffer(nil, 1<<20)
	var events []event
	// A gap ends with the first revision or bookmark of a stream that resumes.
	resume := sync.OnceFunc(func() { i.beginGrace(false) })
	for heard() && lines.Scan() && heard() {
		var e event
		if json.Unmarshal(lines.Bytes(), &e) != nil {
			return false
		}
		switch e.Event {
		case "compacted", "initial-state-begin":
			i.position, events = 0, nil
		case "initial-state-end":
			isNewCluster := e.BeganAfter != i.beganAfter && i.confirmed.Load() != nil
			i.beganAfter = e.BeganAfter
			if i.beginGrace(isNewCluster); isNewCluster {
				i.beginGraceOfBackup(events)
			}
			resume = func() {}
			i.confirm()
			i.publish(events, true)
			i.position, events = e.Revision, nil
		case "put", "delete":
			if events = append(events, e); i.position > 0 && !e.More {
				resume()
				i.publish(events, false)
				i.position, events = e.Revision, nil
			}
		case "bookmark":
			resume()
			i.confirm()
			if i.hasRetentionEnded() {
				i.publish(nil, false)
			}
			i.position = e.Revision
			bookmarked()
		case "ack-request":
			i.acknowledge(ctx, e.Revision)
		case "forbidden":
			i.client.credentials.isRejected.Store(true)
		case "bye":
			return true
		}
	}
	return false
}

// beginGrace begins a grace period for each instance that may have missed too many heartbeats, had it shared the gap
// since the last confirmation. The period of a retained instance only pauses.
func (i *Instances) beginGrace(isNewCluster bool) {
	for _, m := range i.list.Load().members {
		gap, ttl := time.Since(*i.confirmed.Load()), time.Duration(m.EffectiveTTL)
		if ttl > 0 && (isNewCluster || gap > min(subscriberLease, ttl/2)) {
			end, hasGrace := i.grace[m.ID]
			if _, isRetained := i.retained[m.ID]; isRetained && hasGrace && !isNewCluster {
				ttl = min(ttl, time.Until(end)+gap)
			}
			i.grace[m.ID] = time.Now().Add(ttl)
		}
	}
}

// beginGraceOfBackup begins a grace period for each record of a backup, which may have failed or left since.
func (i *Instances) beginGraceOfBackup(events []event) {
	for _, e := range events {
		if ttl := time.Duration(e.Value.EffectiveTTL); ttl > 0 && i.isFromBackup(e.Value.record) {
			i.grace[e.ID] = time.Now().Add(ttl)
		}
	}
}

// confirm records that the list is up to date. Grace periods end only here, so that none runs out during an outage.
func (i *Instances) confirm() {
	now := time.Now()
	i.confirmed.Store(&now)
	i.silences = 0
	maps.DeleteFunc(i.grace, func(_ string, end time.Time) bool { return !now.Before(end) })
}

func (i *Instances) hasRetentionEnded() bool {
	for id := range i.retained {
		if _, ok := i.grace[id]; !ok {
			return true
		}
	}
	return false
}

// isFromBackup reports whether r is unchanged since it was restored from a backup. An operator's override changes the
// state without changing the record, so it may be newer.
func (i *Instances) isFromBackup(r record) bool {
	return r.Revision == i.beganAfter && r.State != "draining" && r.State != "maintenance"
}

func (i *Instances) publish(events []event, isInitial bool) {
	before, known := i.list.Load(), map[string]member{}
	for _, member := range before.members {
		known[member.ID] = member
	}
	next, members := &list{changed: make(chan struct{})}, maps.Clone(known)
	set := func(id string, m *member) {
		delete(i.retained, id)
		if delete(members, id); m != nil {
			members[id] = *m
		}
	}
	wasRetained := maps.Clone(i.retained)
	if isInitial {
		// Each instance counts as lost until the initial state lists it.
		clear(i.retained)
		for id := range known {
			i.retained[id] = nil
		}
	} else {
		next.policy = before.policy
	}
	for _, e := range events {
		if e.Kind == "app" {
			next.policy = e.Value.policy
			if e.Event == "delete" && e.Reason != "expired" {
				clear(i.grace)
			}
			continue
		}
		cached, isCached := known[e.ID]
		_, isRetained := wasRetained[e.ID]
		if isRetained && !isInitial && e.Event == "put" {
			// If this event is from the gap, the instance may have been lost again since.
			i.grace[e.ID] = time.Now().Add(time.Duration(e.Value.EffectiveTTL))
		}
		var m *member
		if e.Event == "put" && (e.Value.State == "up" || e.Value.State == "suspect") {
			m = &member{record: e.Value.record, since: cached.since, calls: cached.calls}
			m.App, m.ID = i.app, e.ID
			if m.Incarnation != cached.Incarnation {
				m.calls = &calls{}
				// A retained instance has been serving all along, even if it has registered again.
				if !isCached || !isRetained {
					if m.since = time.Now(); isInitial {
						m.since = m.RegisteredAt
					}
				}
			}
		}
		if e.Reason == "expired" || e.Reason == "revoked" || isInitial && i.isFromBackup(e.Value.record) {
			i.retained[e.ID] = m
		} else {
			set(e.ID, m)
		}
	}
	// A loss or a restore takes effect when the grace period ends.
	for id, successor := range i.retained {
		if _, ok := i.grace[id]; !ok {
			set(id, successor)
		}
	}
	for _, member := range members {
		next.members = append(next.members, member)
	}
	slices.SortFunc(next.members, func(a, b member) int { return cmp.Compare(a.ID, b.ID) })
	i.list.Store(next)
	var removed []*calls
	for id, member := range known {
		if members[id].calls != member.calls {
			removed = append(removed, member.calls)
		}
	}
	i.retire(removed)
	close(before.changed)
}
