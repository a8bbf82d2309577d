package roster

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The part of its weight with which an instance begins to warm up.
	cold = 0.1
	// The longest time for which a call to an instance that is out of service delays a drain.
	callsEndWithin = 5 * time.Second
	// Drains pass over a subscriber that no node has served for this long.
	subscriberLease = 5 * time.Second
	// Nodes send a subscriber a line every second.
	watchSilenceMax = 2 * time.Second
)

// Instances is a cache of the instances of an app that may be called. While no node answers, it keeps
// the last ones that it knew. It is a subscriber of the app, which drains wait for, until it is closed.
type Instances struct {
	client  *Client
	app, id string
	list    atomic.Pointer[list]
	failure atomic.Pointer[Error]
	stop    context.CancelFunc
	// The last time at which a node said that the list lacks no change.
	confirmed atomic.Pointer[time.Time]

	// Only the goroutine of the watch uses these.
	position uint64
	former   []*calls
	// The number of streams in a row that fell silent before they confirmed the list.
	silences int
}

// A list never changes. Its channel is closed when there is a newer one.
type list struct {
	members []member // By id.
	policy
	changed chan struct{}
}

// policy is the part of an app's policy that is about its callers.
type policy struct {
	WarmUp       span `json:"warm_up"`
	OwnZoneFirst int  `json:"own_zone_first"`
}

// staysIn reports whether enough of the accepted members are up in a zone for its callers to use no other.
func (l *list) staysIn(zone string, accept func(Instance) bool) bool {
	if zone == "" || l.OwnZoneFirst == 0 {
		return false
	}
	up := 0
	for at := range l.members {
		if m := &l.members[at]; m.Zone == zone && m.State == "up" && accept(m.Instance) {
			up++
		}
	}
	return up >= l.OwnZoneFirst
}

type member struct {
	record
	since time.Time // When it came into service.
	calls *calls
}

// calls counts those who have chosen one incarnation of an instance.
type calls struct {
	open     atomic.Int64
	isFormer atomic.Bool
	// Once it is former, the time until which its calls delay drains.
	countUntil time.Time
}

func (c *calls) areOver() bool { return c.open.Load() == 0 || time.Now().After(c.countUntil) }

// Follow keeps the instances of an app in memory, and returns once it has them. The app need not exist
// yet. ctx limits only this call.
func (c *Client) Follow(ctx context.Context, app string) (*Instances, error) {
	// Operators find a stalled subscriber by its host, or else by its address.
	host, _ := os.Hostname()
	i := &Instances{client: c, app: app, id: fmt.Sprintf("%.100s-%012x", host, rand.Uint64()>>16)}
	empty, failed := &list{changed: make(chan struct{})}, make(chan error, 1)
	i.list.Store(empty)
	watching, stop := context.WithCancel(context.WithoutCancel(ctx))
	i.stop = stop
	go i.follow(watching, failed)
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

// List returns the instances in the order of their ids, and a channel that is closed at the next change.
// To call one, use [Instances.Choose]. Their metadata, tags and payloads must not be changed.
func (i *Instances) List() (instances []Instance, changed <-chan struct{}) {
	list := i.list.Load()
	for _, member := range list.members {
		instances = append(instances, member.Instance)
	}
	return instances, list.changed
}

// Borrow is like [Instances.List], for a balancer that chooses by itself. Call done when it has a newer
// list: a drain of one of these instances waits for that, for up to 5 s.
func (i *Instances) Borrow() (instances []Instance, changed <-chan struct{}, done func()) {
	list := i.list.Load()
	for _, member := range list.members {
		if member.calls.open.Add(1); !member.calls.isFormer.Load() {
			instances = append(instances, member.Instance)
		}
	}
	return instances, list.changed, sync.OnceFunc(func() {
		for _, member := range list.members {
			member.calls.open.Add(-1)
		}
	})
}

// Choose picks an instance at random by its weight, which rises during the app's warm-up, and in
// [Config.Zone] if the app's policy says so. It makes no request and takes no lock. Call done when the call
// to the instance has ended: a drain of the instance waits for that, for up to 5 s. ok is false if there is
// no instance.
func (i *Instances) Choose() (instance Instance, done func(), ok bool) {
	return i.ChooseFunc(func(Instance) bool { return true })
}

// ChooseFunc is like [Instances.Choose], among the instances that are accepted.
func (i *Instances) ChooseFunc(accept func(Instance) bool) (instance Instance, done func(), ok bool) {
	for {
		var chosen *member
		list, now, sum := i.list.Load(), time.Now(), 0.0
		zone, warmUp := i.client.config.Zone, time.Duration(list.WarmUp)
		stays := list.staysIn(zone, accept)
		for at := range list.members {
			member := &list.members[at]
			if stays && member.Zone != zone || !accept(member.Instance) {
				continue
			}
			weight := float64(member.Weight)
			if age := now.Sub(member.since); age < warmUp && warmUp > 0 {
				weight *= max(cold, float64(age)/float64(warmUp))
			}
			if sum += weight; rand.Float64()*sum < weight {
				chosen = member
			}
		}
		if chosen == nil {
			return Instance{}, func() {}, false
		}
		// Either the watch sees this call before it acknowledges, or this sees that it came too late.
		if chosen.calls.open.Add(1); !chosen.calls.isFormer.Load() {
			return chosen.Instance, sync.OnceFunc(func() { chosen.calls.open.Add(-1) }), true
		}
		chosen.calls.open.Add(-1)
	}
}

// IsStale reports whether no node has confirmed the list for 5 s, so that drains may have passed this
// cache over. It keeps trying.
func (i *Instances) IsStale() bool { return time.Since(*i.confirmed.Load()) > subscriberLease }

// Err returns why the list may be outdated, such as a revoked token or an outage; nil while a node
// sends its changes. The cache keeps trying.
func (i *Instances) Err() error {
	if failure := i.failure.Load(); failure != nil {
		return failure
	}
	return nil
}

// Close ends the subscription. After an error, drains wait for it for another 5 s.
func (i *Instances) Close(ctx context.Context) error {
	i.stop()
	_, err := i.client.call(ctx, request{method: "DELETE", path: path("subscribers", i.id)}, nil)
	return err
}

func (i *Instances) follow(ctx context.Context, failed chan<- error) {
	for pause := time.Duration(0); sleep(ctx, pause); {
		pause = rand.N(100 * time.Millisecond)
		if err := i.watch(ctx); err != nil && ctx.Err() == nil {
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

// watch opens a stream and reads it to its end. It fails only if no stream begins.
func (i *Instances) watch(ctx context.Context) error {
	query := url.Values{"app": {i.app}, "kind": {"app,instance"}, "restart": {"initial-state"}, "subscriber": {i.id}}
	if app := i.client.config.App; app != "" {
		query.Set("subscriber_app", app)
	}
	if i.position > 0 {
		query["from"] = number(i.position)
	}
	get := request{method: "GET", path: path("watch"), query: query, header: http.Header{"Accept": {"application/x-ndjson"}}}
	get.pauseMax = time.Second
	var read func()
	err := i.client.failOver(ctx, get, func(node string, _, limit time.Duration) *Error {
		streaming, cancel := context.WithCancel(ctx)
		silence := time.AfterFunc(min(limit, 2*watchSilenceMax), cancel)
		response, failure := i.client.open(streaming, node, get, 0)
		if failure != nil {
			cancel()
			return failure
		}
		read = func() {
			defer response.Body.Close()
			defer cancel()
			i.failure.Store(nil)
			began, before := time.Now(), i.confirmed.Load()
			heard := began
			isSentAway := i.read(ctx, response.Body, func() bool {
				// A busy node must get the time to send one initial state or large revision.
				limit := watchSilenceMax << i.silences
				// After a pause of this process, the lines in the connection are old.
				if time.Since(heard) > max(limit, subscriberLease) {
					cancel()
				}
				heard = time.Now()
				silence.Reset(limit)
				return streaming.Err() == nil
			})
			isSilent := streaming.Err() != nil
			if isSilent && i.confirmed.Load() == before {
				i.silences = min(i.silences+1, 4)
			}
			// Proxies end connections. If the node is gone, the next attempt shows it.
			if ctx.Err() == nil && (isSilent || isSentAway || time.Since(began) < servedAfter) {
				i.client.nodes.leave(node)
			}
		}
		return nil
	})
	if err == nil {
		read()
	}
	return err
}

type event struct {
	Event, Kind, ID string
	Revision        uint64
	More            bool
	Value           struct {
		record
		policy
	}
}

// read applies the events of each revision together, and those of an initial state, while heard accepts
// their lines. It reports whether the node has said that another one must be asked.
func (i *Instances) read(ctx context.Context, stream io.Reader, heard func() bool) bool {
	lines := bufio.NewScanner(stream)
	lines.Buffer(nil, 1<<20)
	var events []event
	for heard() && lines.Scan() && heard() {
		var e event
		if json.Unmarshal(lines.Bytes(), &e) != nil {
			return false
		}
		switch e.Event {
		case "compacted", "initial-state-begin":
			i.position, events = 0, nil
		case "initial-state-end":
			i.confirm()
			i.publish(events, true)
			i.position, events = e.Revision, nil
		case "put", "delete":
			if events = append(events, e); i.position > 0 && !e.More {
				i.publish(events, false)
				i.position, events = e.Revision, nil
			}
		case "bookmark":
			i.confirm()
			i.position = e.Revision
		case "ack-request":
			go i.acknowledge(ctx, e.Revision, slices.Clone(i.former))
		case "bye":
			return true
		}
	}
	return false
}

func (i *Instances) confirm() {
	now := time.Now()
	i.confirmed.Store(&now)
	i.silences = 0
}

func (i *Instances) publish(events []event, isInitial bool) {
	before, known := i.list.Load(), map[string]member{}
	for _, member := range before.members {
		known[member.ID] = member
	}
	next, members := &list{changed: make(chan struct{})}, map[string]member{}
	if !isInitial {
		next.policy, members = before.policy, maps.Clone(known)
	}
	for _, e := range events {
		if e.Kind == "app" {
			next.policy = e.Value.policy
			continue
		}
		if e.Event != "put" || e.Value.State != "up" && e.Value.State != "suspect" {
			delete(members, e.ID)
			continue
		}
		m := known[e.ID]
		if m.Incarnation != e.Value.Incarnation {
			if m = (member{since: time.Now(), calls: &calls{}}); isInitial {
				m.since = e.Value.RegisteredAt
			}
		}
		m.record = e.Value.record
		m.App, m.ID = i.app, e.ID
		members[e.ID] = m
	}
	for _, member := range members {
		next.members = append(next.members, member)
	}
	slices.SortFunc(next.members, func(a, b member) int { return cmp.Compare(a.ID, b.ID) })
	i.list.Store(next)
	for id, member := range known {
		if members[id].calls != member.calls {
			member.calls.isFormer.Store(true)
			member.calls.countUntil = time.Now().Add(callsEndWithin)
			i.former = append(i.former, member.calls)
		}
	}
	i.former = slices.DeleteFunc(i.former, (*calls).areOver)
	close(before.changed)
}

func (i *Instances) acknowledge(ctx context.Context, revision uint64, former []*calls) {
	for _, calls := range former {
		for !calls.areOver() {
			time.Sleep(5 * time.Millisecond)
		}
	}
	// The node asks again if this fails.
	_, _ = i.client.call(ctx, request{method: "PUT", path: path("subscribers", i.id), body: map[string]uint64{"revision": revision}}, nil)
}
