package roster

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"
)

// startNode starts a server that responds to each request with the status that respond returns for its path.
func startNode(t *testing.T, respond func(path string) int) *httptest.Server {
	node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		status := respond(r.URL.Path)
		code := map[int]string{401: "unauthenticated", 503: "no-leader"}[status]
		w.WriteHeader(status)
		fmt.Fprintf(w, `{"code": %q, "retryable": %t}`, code, status == 503)
	}))
	t.Cleanup(node.Close)
	return node
}

func listApps(client *Client) error {
	_, err := client.call(context.Background(), request{method: "GET", path: path("apps")}, nil)
	return err
}

func newClient(t *testing.T, endpoints string) *Client {
	client, err := New(Config{Endpoints: endpoints, KeepEndpointOrder: true, Token: "rst_ci_1", RetryTimeout: time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}
	return client
}

func TestANodeThatIsCutOffDoesNotOverruleARejectionThenOrLater(t *testing.T) {
	rejecting := startNode(t, func(string) int { return 401 })
	cutOff := startNode(t, func(path string) int {
		if path == "/v1/whoami" {
			return 503
		}
		return 200
	})
	client := newClient(t, rejecting.URL+","+cutOff.URL)
	if err := listApps(client); Code(err) != "unauthenticated" {
		t.Fatalf("the rejection does not stand: %v", err)
	}
	rejecting.Close()
	if err := listApps(client); Code(err) != "no-leader" {
		t.Fatalf("the node that is cut off has served a later call: %v", err)
	}
}

func TestASingleAddressIsAskedAgainInCaseOtherNodesAreBehindIt(t *testing.T) {
	var requests atomic.Int32
	balancer := startNode(t, func(string) int {
		if requests.Add(1) <= 2 {
			return 401
		}
		return 200
	})
	if err := listApps(newClient(t, balancer.URL)); err != nil {
		t.Fatal(err)
	}
}
