// Package roster is the client of a Roster cluster: registrations with heartbeats, cached lists of
// instances, locks, elections, hash rings, shard workers, and calls to the owner of a key.
//
// A [Client] tries one node after another until one responds. It is safe for concurrent use by multiple goroutines.
package roster

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"
)

const (
	// The default timeout for one node to respond.
	attemptTimeout = 2 * time.Second
	// A long poll is sent again after this time, so that the client notices an unresponsive node.
	pollWait = 10 * time.Second
	// If a node has held a long poll open for this long, a broken connection does not count as a failure.
	servedAfter = time.Second
	// How often in a row a call is sent again because a node has overruled the rejection of its token. More than once is
	// needed only if a load balancer sends the call back to the node that rejects it.
	overrulesMax = 3
	// The longest pause between two attempts.
	backoffMax       = 5 * time.Second
	responseBytesMax = 256 << 20
)

// Config holds the settings of a [Client].
type Config struct {
	// Endpoints lists the addresses of the nodes, separated by commas: host:port, https://host:port or http://host:port.
	// With a token or a CAFile, an address without a scheme uses TLS. A single address may point to a load balancer. The
	// client learns the addresses of other nodes from the cluster.
	Endpoints string
	// KeepEndpointOrder keeps the given order of Endpoints, for example to prefer a nearby node. By default the client
	// shuffles them, so that clients spread over the nodes. It uses the first one that works, and returns to an earlier one
	// when that is ready again.
	KeepEndpointOrder bool
	// CAFile is the path of a PEM file with the CAs that issue the nodes' certificates; by default the system's CAs are
	// used. The file is reloaded when a certificate fails verification.
	CAFile string
	// TokenFile is the path of a file that contains the token. It is reloaded when a node rejects the token.
	TokenFile string
	// Token is the token itself, instead of a file.
	Token string
	// App is the name of the app that this process belongs to. When this process watches another app, it is listed under
	// this name among that app's subscribers.
	App string
	// Zone is the zone of this process. [Instances.Choose] prefers instances in this zone if the app's policy sets
	// own_zone_first.
	Zone string
	// RetryTimeout is the time for which a call is retried before it fails; 5 s by default.
	RetryTimeout time.Duration
	// Logger receives the errors of background work; [slog.Default] by default.
	Logger *slog.Logger
}

// ConfigFromEnv reads the settings from the environment. It uses the same variables as the roster command
// (ROSTER_ENDPOINT, ROSTER_CA_FILE, ROSTER_TOKEN_FILE and ROSTER_TOKEN), plus ROSTER_ZONE. The endpoints default to the
// addresses that `roster dev` listens on.
func ConfigFromEnv() Config {
	return Config{
		Endpoints: cmp.Or(os.Getenv("ROSTER_ENDPOINT"), "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403"),
		CAFile:    os.Getenv("ROSTER_CA_FILE"),
		TokenFile: os.Getenv("ROSTER_TOKEN_FILE"),
		Token:     os.Getenv("ROSTER_TOKEN"),
		Zone:      os.Getenv("ROSTER_ZONE"),
	}
}

// Client is a client of one cluster.
type Client struct {
	config      Config
	credentials *credentials
	nodes       *nodes
}

// New creates a client. It validates the settings and reads the CA and token files, but opens no connection yet.
func New(config Config) (*Client, error) {
	config.RetryTimeout = cmp.Or(config.RetryTimeout, 5*time.Second)
	config.Logger = cmp.Or(config.Logger, slog.Default())
	nodes, err := parseNodes(config)
	if err != nil {
		return nil, err
	}
	credentials, err := readCredentials(config)
	if err != nil {
		return nil, err
	}
	return &Client{config, credentials, nodes}, nil
}

// Error describes a failed call: either a node rejected it, or no response arrived.
type Error struct {
	// Code is the API's error code, such as "lock-held". It is empty if no node responded.
	Code string `json:"code"`
	// Status is the HTTP status code, or 0 if no node responded.
	Status int    `json:"-"`
	Detail string `json:"detail"`
	// Retryable is true if the same call may succeed later.
	Retryable bool `json:"retryable"`
	// MayHaveApplied is true if a write may have taken effect despite the error.
	MayHaveApplied bool `json:"-"`
	// Node is the address of the node that the request was sent to.
	Node string `json:"-"`

	retryAfter time.Duration
	cause      error
}

func (e *Error) Error() string {
	return fmt.Sprintf("roster: %s: %s: %s", e.Node, cmp.Or(e.Code, "no response"), e.Detail)
}

func (e *Error) Unwrap() error { return e.cause }

// Code returns the error code of the [Error] that err wraps, or an empty string if there is none.
func Code(err error) string { return asError(err).Code }

func asError(err error) *Error {
	failure := &Error{}
	errors.As(err, &failure)
	return failure
}

// A request is an API request. It must be idempotent, because it may be retried.
type request struct {
	method, path string
	query        url.Values
	header       http.Header
	body         any
	// How long a node may hold the request open. It is sent as ?wait=, or in the body if waitInBody is set.
	wait       time.Duration
	waitInBody bool
	// The timeout of one attempt, the timeout of all attempts together, and the maximum backoff. For each, 0 selects the
	// default.
	attempt, retryFor, pauseMax time.Duration
	// If set, the deadline for retries. Even if many nodes are unresponsive, the call exceeds this deadline by at most the
	// timeout of one attempt.
	until time.Time
}

// path builds an API path from /v1 and the escaped segments.
func path(segments ...string) string {
	joined := "/v1"
	for _, segment := range segments {
		joined += "/" + url.PathEscape(segment)
	}
	return joined
}

func number(n uint64) []string { return []string{strconv.FormatUint(n, 10)} }

// duration formats a duration for the API, rounded up to milliseconds.
func duration(d time.Duration) string {
	return strconv.FormatInt((max(d, 0)+time.Millisecond-1).Milliseconds(), 10) + "ms"
}

// call sends a request and returns the revision of the response. If out is not nil, it decodes the response into out.
func (c *Client) call(ctx context.Context, r request, out any) (revision uint64, err error) {
	err = c.failOver(ctx, r, func(node string, wait, limit time.Duration) *Error {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		response, failure := c.open(ctx, node, r, wait)
		if failure != nil {
			return failure
		}
		defer response.Body.Close()
		body, err := io.ReadAll(io.LimitReader(response.Body, responseBytesMax))
		if err == nil && out != nil {
			err = json.Unmarshal(body, out)
		}
		if err != nil {
			return noResponse(node, err)
		}
		revision, _ = strconv.ParseUint(response.Header.Get("Roster-Revision"), 10, 64)
		return nil
	})
	return revision, err
}

// failOver calls the function try for one node after another. It stops when an attempt succeeds, or when all nodes have
// been tried and the deadline has passed. The wait argument of try is how much longer a node may hold the request open.
// The limit argument is the timeout for that attempt.
func (c *Client) failOver(ctx context.Context, r request, try func(node string, wait, limit time.Duration) *Error) error {
	retryFor, attempt := cmp.Or(r.retryFor, c.config.RetryTimeout), cmp.Or(r.attempt, attemptTimeout)
	giveUp, waitUntil := time.Now().Add(retryFor), time.Now().Add(r.wait)
	hasEnd, end := !r.until.IsZero(), r.until.Add(attempt)
	if hasEnd {
		giveUp = r.until
	}
	var reported *Error
	mayHaveApplied := false
	overrules := 0
	for failures := 0; ; {
		node, count := c.nodes.current()
		began, wait := time.Now(), time.Until(waitUntil)
		rounds := min(failures/count, 5)
		limit := min(max(wait, 0), pollWait) + attempt<<min(rounds, 2)
		if hasEnd {
			limit = min(limit, time.Until(end))
		}
		failure := try(node, wait, limit)
		if failure == nil {
			c.recordResponse(node)
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if failure.Code == "unauthenticated" {
			timeout := attempt
			if hasEnd {
				timeout = min(timeout, time.Until(end)/time.Duration(count+1))
			}
			if c.overrule(ctx, node, timeout) && overrules < overrulesMax {
				overrules++
				continue
			}
		}
		mayHaveApplied = mayHaveApplied || failure.MayHaveApplied
		// A rejection is more informative than a failed connection.
		if reported == nil || failure.Status != 0 || reported.Status == 0 {
			reported = failure
		}
		reported.MayHaveApplied = mayHaveApplied
		if !failure.Retryable || hasEnd && time.Now().After(end) {
			return reported
		}
		if wait > 0 && time.Since(began) > servedAfter && failure.Status == 0 {
			// Either a proxy closed the idle connection or the node is gone. The next attempt will show which.
			overrules = 0
			if failures = 0; !hasEnd {
				giveUp = time.Now().Add(retryFor)
			}
			if !errors.Is(failure, context.DeadlineExceeded) {
				continue
			}
		}
		c.nodes.leave(node)
		failures++
		if failures%count != 0 {
			continue
		}
		if time.Now().After(giveUp) {
			return reported
		}
		pause := max(rand.N(100*time.Millisecond<<rounds), failure.retryAfter)
		if !sleep(ctx, min(pause, cmp.Or(r.pauseMax, backoffMax), time.Until(giveUp))) {
			return context.Cause(ctx)
		}
	}
}

// overrule is called when a node has rejected the token. It asks each other node once, and reports whether one of them
// accepts the token. That node is tried first from then on.
func (c *Client) overrule(ctx context.Context, rejecting string, timeout time.Duration) bool {
	c.credentials.isRejected.Store(true)
	for _, node := range c.nodes.others(rejecting) {
		// A load balancer picks a node anew only for a new connection.
		c.credentials.transport.Load().CloseIdleConnections()
		if c.confirmToken(ctx, node, timeout) == nil {
			c.nodes.prefer(node)
			return true
		}
	}
	return false
}

// confirmToken checks the token with a linearizable read, which succeeds only on a node that is current with the leader.
func (c *Client) confirmToken(ctx context.Context, node string, timeout time.Duration) *Error {
	ctx, cancel := context.WithTimeout(ctx, min(timeout, attemptTimeout))
	defer cancel()
	response, failure := c.exchange(ctx, node, request{method: "GET", path: path("whoami")}, 0)
	if failure != nil {
		failure.MayHaveApplied = false
		return failure
	}
	defer response.Body.Close()
	// Reading the body lets the next request reuse the connection, and so reach the same node.
	_, _ = io.Copy(io.Discard, response.Body)
	c.credentials.isRejected.Store(false)
	return nil
}

// open sends a request to one node, and returns its successful response.
//
// While a rejection of the token stands, the node must first overrule it. Otherwise a node that is cut off, and has not
// heard of a revocation, would still serve the request.
func (c *Client) open(ctx context.Context, node string, r request, wait time.Duration) (*http.Response, *Error) {
	if c.credentials.isRejected.Load() {
		if failure := c.confirmToken(ctx, node, attemptTimeout); failure != nil {
			return nil, failure
		}
	}
	return c.exchange(ctx, node, r, wait)
}

// exchange is like open, but ignores earlier rejections of the token.
func (c *Client) exchange(ctx context.Context, node string, r request, wait time.Duration) (*http.Response, *Error) {
	query, body := url.Values{}, r.body
	maps.Copy(query, r.query)
	// A wait of 0 would take a waiter out of the queue of its lock.
	if formatted := duration(max(wait, time.Millisecond)); r.wait > 0 && r.waitInBody {
		body.(map[string]string)["wait"] = formatted
	} else if r.wait > 0 {
		query.Set("wait", formatted)
	}
	var encoded []byte
	if body != nil {
		encoded, _ = json.Marshal(body) // The bodies of this package contain only strings and numbers.
	}
	for isRetry := false; ; isRetry = true {
		target := strings.TrimSuffix(node+r.path+"?"+query.Encode(), "?")
		sent, err := http.NewRequestWithContext(ctx, r.method, target, bytes.NewReader(encoded))
		if err != nil {
			return nil, &Error{Code: "invalid-request", Detail: err.Error(), Node: node, cause: err}
		}
		maps.Copy(sent.Header, r.header)
		response, again, err := c.credentials.send(sent)
		if again && !isRetry {
			if err == nil {
				response.Body.Close()
			}
			continue
		}
		if err != nil {
			return nil, noResponse(node, err)
		}
		if response.StatusCode/100 != 2 {
			return nil, rejection(node, response)
		}
		return response, nil
	}
}

func noResponse(node string, err error) *Error {
	// The URL may contain the secret id of a session.
	if withURL := new(url.Error); errors.As(err, &withURL) {
		err = withURL.Err
	}
	return &Error{Detail: err.Error(), Retryable: true, MayHaveApplied: !wasNotSent(err), Node: node, cause: err}
}

func rejection(node string, response *http.Response) *Error {
	defer response.Body.Close()
	body, _ := io.ReadAll(io.LimitReader(response.Body, 64<<10))
	var problem struct {
		Error
		Outcome string `json:"outcome"`
	}
	if json.Unmarshal(body, &problem) != nil || problem.Code == "" {
		// The response came from a proxy, or from something other than Roster.
		return noResponse(node, fmt.Errorf("HTTP %s %.200q", response.Status, body))
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
	problem.Status, problem.Node, problem.MayHaveApplied = response.StatusCode, node, problem.Outcome == "unknown"
	problem.retryAfter = time.Duration(seconds) * time.Second
	return &problem.Error
}

// sleep waits for d. It returns false if ctx is done first.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// poll long-polls an object and passes each version to the callback read, until ctx is done or the callback returns
// false. Errors are also passed to the callback, and poll pauses after each error.
func poll[T any](ctx context.Context, c *Client, path string, query url.Values, read func(T, error) bool) {
	for index := uint64(0); ; {
		r := request{method: "GET", path: path, query: url.Values{}}
		maps.Copy(r.query, query)
		if index > 0 {
			r.query["index"], r.wait = number(index), pollWait
		}
		var value T
		revision, err := c.call(ctx, r, &value)
		if ctx.Err() != nil || !read(value, err) {
			return
		}
		if index = revision; err != nil && !sleep(ctx, retryPause()) {
			return
		}
	}
}
