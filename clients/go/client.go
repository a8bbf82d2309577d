// Package roster is the client of a Roster cluster: registrations with heartbeats, cached lists of
// instances, locks, elections, hash rings and shard workers.
//
// A [Client] asks one node after the other until one answers. All its methods may be called from
// several goroutines.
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
	"math/rand/v2"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"
)

const (
	// The time for one node to answer, unless the request says otherwise.
	attemptTimeout = 2 * time.Second
	// A request that waits is sent again after this time, so that a silent node is noticed.
	pollWait = 10 * time.Second
	// A request that a node has held for this long does not count as a failure when it breaks.
	servedAfter = time.Second
	// The longest pause between two attempts.
	backoffMax     = 5 * time.Second
	answerBytesMax = 256 << 20
)

// Config has the settings of a [Client].
type Config struct {
	// Endpoints are the nodes, separated by commas: host:port, https://host:port or http://host:port.
	// With a token or a CAFile, an address without a scheme uses TLS. One address may be that of a
	// load balancer. The client learns the addresses of further nodes from the cluster.
	Endpoints string
	// CAFile has the CAs of the nodes' certificates, in PEM; by default those of the system. It is read
	// again when a certificate is rejected.
	CAFile string
	// TokenFile has the token. It is read again when a node rejects the token.
	TokenFile string
	// Token is the token itself, instead of a file.
	Token string
	// App is the app that this process belongs to. The apps that it follows show it as a subscriber.
	App string
	// Zone is that of this process, to which [Instances.Choose] keeps if an app's policy says so.
	Zone string
	// RetryTimeout is the time for which a call is retried before it fails; 5 s by default.
	RetryTimeout time.Duration
	// Logger gets the failures of work in the background; [slog.Default] by default.
	Logger *slog.Logger
}

// ConfigFromEnv returns the settings in ROSTER_ENDPOINT, ROSTER_CA_FILE, ROSTER_TOKEN_FILE and
// ROSTER_TOKEN, as the command line reads them, and in ROSTER_ZONE. The default endpoints are those of
// `roster dev`.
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

// New checks the settings and reads their files. It opens no connection yet.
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

// Error is the failure of a call: the rejection of a node, or the lack of a response.
type Error struct {
	// Code names the rejection, such as "lock-held". It is empty if no node answered.
	Code string `json:"code"`
	// Status is that of HTTP; 0 if no node answered.
	Status int    `json:"-"`
	Detail string `json:"detail"`
	// Retryable is true if the same call may succeed later.
	Retryable bool `json:"retryable"`
	// MayHaveApplied is true if a write may have taken effect nevertheless.
	MayHaveApplied bool `json:"-"`
	// Node is the address of the node that was asked.
	Node string `json:"-"`

	retryAfter time.Duration
	cause      error
}

func (e *Error) Error() string {
	return fmt.Sprintf("roster: %s: %s: %s", e.Node, cmp.Or(e.Code, "no response"), e.Detail)
}

func (e *Error) Unwrap() error { return e.cause }

// Code returns the code of the [Error] in err; empty if it has none.
func Code(err error) string { return asError(err).Code }

func asError(err error) *Error {
	failure := &Error{}
	errors.As(err, &failure)
	return failure
}

// A request is safe to send twice.
type request struct {
	method, path string
	query        url.Values
	header       http.Header
	body         any
	// The time for which a node may hold the request. It is sent as ?wait=, unless the body has it.
	wait       time.Duration
	waitInBody bool
	// The time for one node to answer, that for all attempts, and the longest pause between two of
	// them; 0 for the defaults.
	attempt, retryFor, pauseMax time.Duration
	// If set, the retries end at this time. However many nodes are silent, the call outlasts it only by
	// the time for one answer.
	until time.Time
}

// path joins segments below /v1.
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

// call sends a request, decodes the response into out unless that is nil, and returns its revision.
func (c *Client) call(ctx context.Context, r request, out any) (revision uint64, err error) {
	err = c.failOver(ctx, r, func(node string, wait, limit time.Duration) *Error {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		response, failure := c.open(ctx, node, r, wait)
		if failure != nil {
			return failure
		}
		defer response.Body.Close()
		body, err := io.ReadAll(io.LimitReader(response.Body, answerBytesMax))
		if err == nil && out != nil {
			err = json.Unmarshal(body, out)
		}
		if err != nil {
			return unanswered(node, err)
		}
		revision, _ = strconv.ParseUint(response.Header.Get("Roster-Revision"), 10, 64)
		return nil
	})
	return revision, err
}

// failOver tries one node after the other, until one answers or all were asked and the time is over.
// An attempt gets what is left of the request's wait, and its time limit.
func (c *Client) failOver(ctx context.Context, r request, try func(node string, wait, limit time.Duration) *Error) error {
	retryFor, attempt := cmp.Or(r.retryFor, c.config.RetryTimeout), cmp.Or(r.attempt, attemptTimeout)
	giveUp, waitUntil := time.Now().Add(retryFor), time.Now().Add(r.wait)
	hasEnd, end := !r.until.IsZero(), r.until.Add(attempt)
	if hasEnd {
		giveUp = r.until
	}
	var reported *Error
	mayHaveApplied := false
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
			c.learnNodes(node)
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		mayHaveApplied = mayHaveApplied || failure.MayHaveApplied
		// A rejection says more than a connection that failed.
		if reported == nil || failure.Status != 0 || reported.Status == 0 {
			reported = failure
		}
		reported.MayHaveApplied = mayHaveApplied
		if !failure.Retryable || hasEnd && time.Now().After(end) {
			return reported
		}
		if wait > 0 && time.Since(began) > servedAfter && failure.Status == 0 {
			// A proxy has ended a silent connection, or the node is gone, which the next attempt shows.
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

// open sends a request to one node, and returns its successful response.
func (c *Client) open(ctx context.Context, node string, r request, wait time.Duration) (*http.Response, *Error) {
	query, body := url.Values{}, r.body
	for name, values := range r.query {
		query[name] = values
	}
	// A wait of 0 would take a waiter out of the queue of its lock.
	if text := duration(max(wait, time.Millisecond)); r.wait > 0 && r.waitInBody {
		body.(map[string]string)["wait"] = text
	} else if r.wait > 0 {
		query.Set("wait", text)
	}
	var encoded []byte
	if body != nil {
		encoded, _ = json.Marshal(body) // The bodies of this package have only texts and numbers.
	}
	for repeated := false; ; repeated = true {
		target := strings.TrimSuffix(node+r.path+"?"+query.Encode(), "?")
		sent, err := http.NewRequestWithContext(ctx, r.method, target, bytes.NewReader(encoded))
		if err != nil {
			return nil, &Error{Code: "invalid-request", Detail: err.Error(), Node: node, cause: err}
		}
		for name, values := range r.header {
			sent.Header[name] = values
		}
		response, again, err := c.credentials.send(sent)
		if again && !repeated {
			if err == nil {
				response.Body.Close()
			}
			continue
		}
		if err != nil {
			return nil, unanswered(node, err)
		}
		if response.StatusCode/100 != 2 {
			return nil, rejection(node, response)
		}
		return response, nil
	}
}

func unanswered(node string, err error) *Error {
	// The URL may have the secret id of a session.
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
		// The response of a proxy, or of something else than Roster.
		return unanswered(node, fmt.Errorf("HTTP %s %.200q", response.Status, body))
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
	problem.Status, problem.Node, problem.MayHaveApplied = response.StatusCode, node, problem.Outcome == "unknown"
	problem.retryAfter = time.Duration(seconds) * time.Second
	return &problem.Error
}

// sleep returns false if ctx has ended first.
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

// poll reads an object again and again, each time when it has changed, until ctx ends or read returns
// false. Failures are passed to read, too, and followed by a pause.
func poll[T any](ctx context.Context, c *Client, path string, query url.Values, read func(T, error) bool) {
	for index := uint64(0); ; {
		r := request{method: "GET", path: path, query: url.Values{}}
		for name, values := range query {
			r.query[name] = values
		}
		if index > 0 {
			r.query["index"], r.wait = number(index), pollWait
		}
		var value T
		revision, err := c.call(ctx, r, &value)
		if ctx.Err() != nil || !read(value, err) {
			return
		}
		if index = revision; err != nil && !sleep(ctx, time.Second/4+rand.N(time.Second/2)) {
			return
		}
	}
}
