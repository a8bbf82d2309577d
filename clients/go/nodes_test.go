package roster

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"sync/atomic"
	"testing"
	"time"
)

// A fakeNode sends only bookmarks on its watches. An open watch goes on if the node is not ready.
type fakeNode struct {
	*httptest.Server
	isUnready atomic.Bool
	checks    atomic.Int32
	bookmarks atomic.Int32
	// The number of open watches, and the parameter from of the newest one.
	watches atomic.Int32
	from    atomic.Value
}

func startFakeNode(t *testing.T) *fakeNode {
	node := &fakeNode{}
	node.Server = httptest.NewServer(node)
	t.Cleanup(node.Close)
	return node
}

func (n *fakeNode) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/readyz" {
		n.checks.Add(1)
	}
	if n.isUnready.Load() {
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	if r.URL.Path != "/v1/watch" {
		return
	}
	n.from.Store(r.FormValue("from"))
	n.watches.Add(1)
	defer n.watches.Add(-1)
	if r.FormValue("from") == "" {
		fmt.Fprintln(w, mark("initial-state-end", 4))
	}
	for sleep(r.Context(), 5*time.Millisecond) {
		fmt.Fprintln(w, mark("bookmark", 5))
		w.(http.Flusher).Flush()
		n.bookmarks.Add(1)
	}
}

func waitUntil(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for giveUp := time.Now().Add(20 * time.Second); !condition(); time.Sleep(time.Millisecond) {
		if time.Now().After(giveUp) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

func currentNode(client *Client) string {
	node, _ := client.nodes.current()
	return node
}

func makeReturnCheckDue(client *Client) {
	client.nodes.mutex.Lock()
	defer client.nodes.mutex.Unlock()
	client.nodes.returnCheckAt = time.Time{}
}

func mustListApps(t *testing.T, client *Client) {
	t.Helper()
	if err := listApps(client); err != nil {
		t.Fatal(err)
	}
}

func TestClientsStartAtAllEndpointsUnlessTheyKeepTheOrder(t *testing.T) {
	for keepsOrder, expected := range map[bool]int{false: 3, true: 1} {
		starts := map[string]bool{}
		for range 100 {
			client, err := New(Config{Endpoints: "a:1,b:1,c:1", KeepEndpointOrder: keepsOrder})
			if err != nil {
				t.Fatal(err)
			}
			starts[currentNode(client)] = true
		}
		if len(starts) != expected || !starts["http://a:1"] {
			t.Errorf("with KeepEndpointOrder %t, clients start at %v", keepsOrder, starts)
		}
	}
}

func TestAClientReturnsToTheFirstEarlierEndpointThatIsReady(t *testing.T) {
	first, second, third := startFakeNode(t), startFakeNode(t), startFakeNode(t)
	first.isUnready.Store(true)
	second.isUnready.Store(true)
	client := newClient(t, first.URL+","+second.URL+","+third.URL)
	mustListApps(t, client)
	for _, node := range []*fakeNode{second, first} {
		node.isUnready.Store(false)
		makeReturnCheckDue(client)
		mustListApps(t, client)
		waitUntil(t, "the return", func() bool { return currentNode(client) == node.URL })
	}
	if checks := fmt.Sprint(first.checks.Load(), second.checks.Load(), third.checks.Load()); checks != "2 1 0" {
		t.Fatalf("the nodes were checked %s times", checks)
	}
}

func TestAClientChecksItsEndpointsAtOnceAfterFallingBack(t *testing.T) {
	configured, learned := startFakeNode(t), startFakeNode(t)
	client := newClient(t, configured.URL)
	client.nodes.all = []string{configured.URL, learned.URL}
	client.nodes.leave(configured.URL)
	mustListApps(t, client)
	waitUntil(t, "the return", func() bool { return currentNode(client) == configured.URL })
}

func TestAWatchFollowsAReturnButNotTheFailoverOfAnotherCall(t *testing.T) {
	watches := map[string]func(*testing.T, *Client){
		"cache": func(t *testing.T, client *Client) {
			cache, err := client.WatchInstances(t.Context(), "pay")
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(cache.stop)
		},
		"changes": func(t *testing.T, client *Client) {
			go client.newSubscription().follow(t.Context(), url.Values{}, 0, func([]change) bool { return true })
		},
	}
	for name, watch := range watches {
		t.Run(name, func(t *testing.T) {
			first, second, third := startFakeNode(t), startFakeNode(t), startFakeNode(t)
			first.isUnready.Store(true)
			client := newClient(t, first.URL+","+second.URL+","+third.URL)
			watch(t, client)
			waitUntil(t, "the watch", func() bool { return second.watches.Load() == 1 })

			second.isUnready.Store(true)
			mustListApps(t, client)
			sent := second.bookmarks.Load()
			waitUntil(t, "more bookmarks", func() bool { return second.bookmarks.Load() > sent+20 })

			first.isUnready.Store(false)
			makeReturnCheckDue(client)
			waitUntil(t, "the move", func() bool { return first.watches.Load() == 1 && second.watches.Load() == 0 })
			if from := first.from.Load(); from != "5" || third.from.Load() != nil {
				t.Fatalf("the watch resumes from %q, and from %v on the third node", from, third.from.Load())
			}
		})
	}
}
