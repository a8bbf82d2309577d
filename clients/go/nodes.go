package roster

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	learnNodesEvery = 5 * time.Minute
	// The minimum time between two checks for an earlier endpoint to return to.
	returnCheckEvery = 30 * time.Second
)

// nextReturnCheck adds jitter, so that the clients of a restarted node do not return together.
func nextReturnCheck() time.Time { return time.Now().Add(returnCheckEvery + rand.N(returnCheckEvery)) }

// nodes holds the addresses of a cluster's nodes, such as https://a:7400, and tracks which node to try next.
type nodes struct {
	configured []string
	// How often the client has returned to an earlier endpoint. Watches follow each return.
	returns atomic.Uint64

	mutex         sync.Mutex
	all           []string // The configured ones, then those that were learned.
	next          int
	learnAt       time.Time
	returnCheckAt time.Time
}

func parseNodes(config Config) (*nodes, error) {
	scheme := "http://"
	if config.Token != "" || config.TokenFile != "" || config.CAFile != "" {
		scheme = "https://"
	}
	var all []string
	for address := range strings.SplitSeq(config.Endpoints, ",") {
		address = strings.TrimRight(strings.TrimSpace(address), "/")
		if !strings.Contains(address, "://") {
			address = scheme + address
		}
		parsed, err := url.Parse(address)
		if err != nil || parsed.Host == "" || parsed.Path != "" || (parsed.Scheme != "http" && parsed.Scheme != "https") {
			return nil, fmt.Errorf("roster: %q is not the address of a node; write host:port or https://host:port", address)
		}
		if all = append(all, address); usesTLS(address) != usesTLS(all[0]) || config.CAFile != "" && !usesTLS(address) {
			return nil, fmt.Errorf("roster: only some endpoints use TLS; begin all with https://: %s", config.Endpoints)
		}
	}
	if !config.KeepEndpointOrder {
		rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
	}
	return &nodes{configured: all, all: all, returnCheckAt: nextReturnCheck()}, nil
}

func usesTLS(node string) bool { return strings.HasPrefix(node, "https://") }

// current returns the node to try next and the total number of nodes.
func (n *nodes) current() (string, int) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return n.all[n.next%len(n.all)], len(n.all)
}

// leave fails over from the failed node to the next one, unless another call has already done so.
func (n *nodes) leave(failed string) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if n.all[n.next%len(n.all)] == failed {
		n.next = (n.next + 1) % len(n.all)
		if n.next == len(n.configured) {
			// The client falls back to learned nodes, although a configured one may be ready.
			n.returnCheckAt = time.Time{}
		}
	}
}

// others returns all nodes except the given one. A single address may be a load balancer, so it is returned twice, as if
// three nodes were behind it.
func (n *nodes) others(node string) []string {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if len(n.all) == 1 {
		return []string{n.all[0], n.all[0]}
	}
	return slices.DeleteFunc(slices.Clone(n.all), func(other string) bool { return other == node })
}

// prefer makes a node the one to try next.
func (n *nodes) prefer(node string) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if index := slices.Index(n.all, node); index >= 0 {
		n.next = index
	}
}

// recordResponse starts the background work that is due: a refresh of the list of nodes from source, which has just
// responded, and a check for an endpoint to return to.
func (c *Client) recordResponse(source string) {
	// Never send the token unencrypted to addresses that the user has not configured.
	mayLearn := !c.credentials.hasToken() || usesTLS(source)
	n := c.nodes
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if mayLearn && time.Now().After(n.learnAt) {
		n.learnAt = time.Now().Add(learnNodesEvery)
		go c.readNodes(source)
	}
	if time.Now().After(n.returnCheckAt) {
		n.returnCheckAt = nextReturnCheck()
		earlier := n.configured[:min(n.next%len(n.all), len(n.configured))]
		go c.returnToFirstReady(earlier)
	}
}

func (c *Client) returnToFirstReady(nodes []string) {
	if index := slices.IndexFunc(nodes, c.isReady); index >= 0 {
		c.nodes.prefer(nodes[index])
		c.nodes.returns.Add(1)
	}
}

func (c *Client) isReady(node string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
	defer cancel()
	response, failure := c.open(ctx, node, request{method: "GET", path: "/readyz"}, 0)
	if failure != nil {
		return false
	}
	defer response.Body.Close()
	return response.StatusCode == http.StatusOK
}

func (c *Client) readNodes(source string) {
	type node struct {
		ID, API   string
		ClusterID string `json:"cluster_id"`
		Nodes     []node
	}
	read := func(address, what string) (result node, ok bool) {
		ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
		defer cancel()
		response, failure := c.open(ctx, address, request{method: "GET", path: path(what)}, 0)
		if failure != nil {
			return result, false
		}
		defer response.Body.Close()
		return result, json.NewDecoder(response.Body).Decode(&result) == nil
	}
	cluster, ok := read(source, "cluster")
	if !ok {
		return
	}
	all := slices.Clone(c.nodes.configured)
	scheme, _, _ := strings.Cut(source, "://")
	for _, member := range cluster.Nodes {
		// Behind a proxy, a node's advertised address may be unreachable or lead to another cluster.
		if address := scheme + "://" + member.API; !slices.Contains(all, address) {
			if found, ok := read(address, "node"); ok && found.ID == member.ID && found.ClusterID == cluster.ClusterID {
				all = append(all, address)
			}
		}
	}
	c.nodes.mutex.Lock()
	defer c.nodes.mutex.Unlock()
	c.nodes.all = all
}
