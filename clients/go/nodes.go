package roster

import (
	"context"
	"encoding/json"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"
)

const learnNodesEvery = 5 * time.Minute

// nodes has the addresses of a cluster, such as https://a:7400, and knows which to ask next.
type nodes struct {
	configured []string

	mutex   sync.Mutex
	all     []string // The configured ones, then those that were learned.
	next    int
	learnAt time.Time
}

func parseNodes(config Config) (*nodes, error) {
	scheme := "http://"
	if config.Token != "" || config.TokenFile != "" || config.CAFile != "" {
		scheme = "https://"
	}
	var all []string
	for _, address := range strings.Split(config.Endpoints, ",") {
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
	return &nodes{configured: all, all: all}, nil
}

func usesTLS(node string) bool { return strings.HasPrefix(node, "https://") }

// current returns the node to ask, and the number of all.
func (n *nodes) current() (string, int) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	return n.all[n.next%len(n.all)], len(n.all)
}

// leave goes on to the next node, unless another call has done so since it chose the failed one.
func (n *nodes) leave(failed string) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if n.all[n.next%len(n.all)] == failed {
		n.next = (n.next + 1) % len(n.all)
	}
}

// learnNodes asks a node that has just answered for the others, in the background, if that is due.
func (c *Client) learnNodes(source string) {
	// A token in the clear goes only where the user has sent it.
	if c.credentials.hasToken() && !usesTLS(source) {
		return
	}
	c.nodes.mutex.Lock()
	defer c.nodes.mutex.Unlock()
	if time.Now().After(c.nodes.learnAt) {
		c.nodes.learnAt = time.Now().Add(learnNodesEvery)
		go c.readNodes(source)
	}
}

func (c *Client) readNodes(source string) {
	type node struct {
		ID, API   string
		ClusterID string `json:"cluster_id"`
		Nodes     []node
	}
	read := func(address, what string) (answer node, ok bool) {
		ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
		defer cancel()
		response, failure := c.open(ctx, address, request{method: "GET", path: path(what)}, 0)
		if failure != nil {
			return answer, false
		}
		defer response.Body.Close()
		return answer, json.NewDecoder(response.Body).Decode(&answer) == nil
	}
	cluster, ok := read(source, "cluster")
	if !ok {
		return
	}
	all := slices.Clone(c.nodes.configured)
	scheme, _, _ := strings.Cut(source, "://")
	for _, member := range cluster.Nodes {
		// Behind a proxy, the address that a node gives may lead nowhere, or to another cluster.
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
