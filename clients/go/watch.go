package roster

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"
)

// A streamReader reads a watch to its end. It calls heard before and after each line, and stops if that returns false.
// It calls bookmarked after each bookmark. It reports whether the node told the client to switch to another node, and
// whether the node has confirmed that the client is up to date.
type streamReader func(stream io.Reader, heard func() bool, bookmarked func()) (isSentAway, isConfirmed bool)

// stream opens the watch of a subscriber and reads it to its end. If the node falls silent, the client switches to
// another one. silences counts the streams in a row that were silent before any confirmation; the reader resets it.
// If the client returns to an earlier endpoint, the stream ends at its next bookmark, and the caller resumes it.
// stream returns the pause before the next stream, and an error only if no stream could be opened.
func (c *Client) stream(ctx context.Context, query url.Values, silences *int, reader streamReader) (time.Duration, error) {
	get := request{method: "GET", path: path("watch"), query: query, header: http.Header{"Accept": {"application/x-ndjson"}}}
	get.pauseMax = time.Second
	pause := rand.N(100 * time.Millisecond)
	returns := c.nodes.returns.Load()
	var read func()
	err := c.failOver(ctx, get, func(node string, _, limit time.Duration) *Error {
		streaming, cancel := context.WithCancel(ctx)
		silence := time.AfterFunc(min(limit, 2*watchSilenceMax), cancel)
		response, failure := c.open(streaming, node, get, 0)
		if failure != nil {
			cancel()
			return failure
		}
		read = func() {
			defer response.Body.Close()
			defer cancel()
			began := time.Now()
			heard := began
			isMoving := false
			bookmarked := func() {
				c.recordResponse(node)
				if latest := c.nodes.returns.Load(); latest != returns {
					returns = latest
					preferred, _ := c.nodes.current()
					isMoving = preferred != node
				}
			}
			isSentAway, isConfirmed := reader(response.Body, func() bool {
				// The timeout grows: a busy node may need longer to send an initial state or a large revision.
				limit := watchSilenceMax << *silences
				// If this process was paused, the lines buffered in the connection are stale.
				if time.Since(heard) > max(limit, subscriberLease) {
					cancel()
				}
				heard = time.Now()
				silence.Reset(limit)
				return streaming.Err() == nil && !isMoving
			}, bookmarked)
			if isMoving {
				pause = 0
				return
			}
			isSilent := streaming.Err() != nil
			if isSilent && !isConfirmed {
				*silences = min(*silences+1, 4)
			}
			// Proxies routinely close connections. If the node is gone, the next attempt will show it.
			if ctx.Err() == nil && (isSilent || isSentAway || time.Since(began) < servedAfter) {
				c.nodes.leave(node)
			}
		}
		return nil
	})
	if err == nil {
		read()
	}
	return pause, err
}

// A change is a line of a watch.
type change struct {
	Event, Kind, App, ID, Set, Shard string
	Revision                         uint64
	FencingToken                     uint64 `json:"fencing_token"` // Of an assignment that has ended.
	More                             bool
	Value                            json.RawMessage
}

// follow watches the changes after the revision from, or begins with the initial state if from is 0. It calls apply
// with the changes of each revision, or with the initial state, and resumes broken streams. It returns when apply
// returns false, when the changes are no longer retained, when ctx is done, or with the error if no stream can be opened.
func (s *subscription) follow(ctx context.Context, filter url.Values, from uint64, apply func([]change) bool) error {
	ctx, end := context.WithCancel(ctx)
	defer end()
	query := maps.Clone(filter)
	query.Set("subscriber", s.id)
	silences := 0
	read := func(stream io.Reader, heard func() bool, bookmarked func()) (isSentAway, isConfirmed bool) {
		lines := bufio.NewScanner(stream)
		lines.Buffer(nil, 1<<20)
		var changes []change
		for heard() && lines.Scan() && heard() {
			var line change
			if json.Unmarshal(lines.Bytes(), &line) != nil {
				break
			}
			isChange := line.Event == "put" || line.Event == "delete"
			if isChange {
				changes = append(changes, line)
			}
			switch {
			case line.Event == "initial-state-end", isChange && from > 0 && !line.More:
				if !apply(changes) {
					end()
				}
				from, changes = line.Revision, nil
			case line.Event == "bookmark":
				from, silences, isConfirmed = line.Revision, 0, true
				bookmarked()
			case line.Event == "ack-request":
				s.acknowledge(ctx, line.Revision)
			case line.Event == "compacted":
				end()
			case line.Event == "forbidden":
				s.client.credentials.isRejected.Store(true)
			case line.Event == "bye":
				return true, isConfirmed
			}
		}
		return false, isConfirmed
	}
	for pause := time.Duration(0); sleep(ctx, pause) && ctx.Err() == nil; {
		if from > 0 {
			query["from"] = number(from)
		}
		var err error
		pause, err = s.client.stream(ctx, query, &silences, read)
		if err != nil && ctx.Err() == nil && !hasCode(err, "compacted") {
			return err
		} else if err != nil {
			break
		}
	}
	return nil
}

// retryPause returns the time to wait before a request that has failed on all nodes is sent again.
func retryPause() time.Duration { return time.Second/4 + rand.N(time.Second/2) }

// warner returns a function that logs an error unless it has the same code as the one before.
func (c *Client) warner(message string, attributes ...any) func(error) {
	var last atomic.Value
	return func(err error) {
		if err == nil {
			last.Store("none")
		} else if last.Swap(Code(err)) != Code(err) {
			c.config.Logger.With(attributes...).Warn(message, "error", err)
		}
	}
}

// notify wakes the reader of a channel with a capacity of one, unless it is to be woken already.
func notify(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
