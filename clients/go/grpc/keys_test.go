package rostergrpc

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	roster "roster.example/roster/clients/go"
)

// The tests call the health service, and use the name of the checked service as the key. These keys have the shards 0 and 1
// of two.
const key0, key1 = "abc", "a"

func serviceName(_ string, request any) ([]byte, bool) {
	name := request.(*healthpb.HealthCheckRequest).Service
	return []byte(name), name != ""
}

// A fixture has a caller whose router follows a scripted node. Its workers use TLS, with a certificate for example.com.
type fixture struct {
	*testing.T
	health      healthpb.HealthClient
	certificate tls.Certificate
	events      chan string
	revision    int
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{T: t, events: make(chan string), revision: 1}
	routes := http.NewServeMux()
	routes.HandleFunc("GET /v1/shard-sets/rooms", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"workers": "workers", "route_keys": true, "counts": {"shards": 2}}`)
	})
	routes.HandleFunc("GET /v1/watch", f.serveWatch)
	routes.HandleFunc("DELETE /v1/subscribers/{id}", func(http.ResponseWriter, *http.Request) {})
	node := httptest.NewServer(routes)
	t.Cleanup(node.Close)
	client, err := roster.New(roster.Config{Endpoints: node.URL})
	f.check(err)
	router, err := client.NewRouter(t.Context(), "rooms")
	f.check(err)
	t.Cleanup(func() { _ = router.Close(context.Background()) })

	issuer := httptest.NewTLSServer(nil)
	issuer.Close()
	f.certificate = issuer.TLS.Certificates[0]
	roots := issuer.Client().Transport.(*http.Transport).TLSClientConfig.RootCAs
	secure := grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{RootCAs: roots}))
	conn, err := grpc.NewClient("dns:///example.com", secure, grpc.WithUnaryInterceptor(RouterInterceptor(router, serviceName, secure)))
	f.check(err)
	t.Cleanup(func() { _ = conn.Close() })
	f.health = healthpb.NewHealthClient(conn)
	return f
}

func (f *fixture) check(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) serveWatch(w http.ResponseWriter, r *http.Request) {
	line := `{"event": "initial-state-end", "revision": 1}`
	for r.Context().Err() == nil {
		fmt.Fprintln(w, line)
		w.(http.Flusher).Flush()
		select {
		case line = <-f.events:
		case <-time.After(100 * time.Millisecond):
			line = `{"event": "bookmark", "revision": 1}`
		}
	}
}

// assign registers a worker anew, and gives it a shard.
func (f *fixture) assign(shard int, worker string, address net.Addr) {
	f.revision++
	const lines = `{"event": "put", "kind": "instance", "id": %[1]q, "revision": %[2]d, "more": true, "value": {"ip": "127.0.0.1", "port": %[3]d, "incarnation": %[2]d}}
		{"event": "put", "kind": "worker", "id": %[1]q, "revision": %[2]d, "set": "rooms", "shard": "%[4]d", "value": {"fencing_token": %[2]d, "key_shards": 2}}`
	f.events <- fmt.Sprintf(lines, worker, f.revision, address.(*net.TCPAddr).Port, shard)
}

func (f *fixture) deregister(worker string) {
	f.revision++
	f.events <- fmt.Sprintf(`{"event": "delete", "kind": "instance", "id": %q, "revision": %d}`, worker, f.revision)
}

func (f *fixture) listen(address string) net.Listener {
	listener, err := net.Listen("tcp", address)
	f.check(err)
	f.Cleanup(func() { _ = listener.Close() })
	return listener
}

// serve starts a worker whose handler succeeds.
func (f *fixture) serve(listener net.Listener, options ...grpc.ServerOption) *grpc.Server {
	server := grpc.NewServer(append(options, grpc.Creds(credentials.NewServerTLSFromCert(&f.certificate)))...)
	checks := health.NewServer()
	checks.SetServingStatus(key0, healthpb.HealthCheckResponse_SERVING)
	checks.SetServingStatus(key1, healthpb.HealthCheckResponse_SERVING)
	healthpb.RegisterHealthServer(server, checks)
	go server.Serve(listener)
	f.Cleanup(server.Stop)
	return server
}

// begin starts a call without a deadline, and returns the channel of its result.
func (f *fixture) begin(key string) <-chan error {
	result := make(chan error, 1)
	go func() {
		_, err := f.health.Check(f.Context(), &healthpb.HealthCheckRequest{Service: key})
		result <- err
	}()
	return result
}

// untilTimeoutSays makes calls with a short deadline until one ends with this reason.
func (f *fixture) untilTimeoutSays(key, reason string) {
	f.Helper()
	var err error
	for range 300 {
		ctx, cancel := context.WithTimeout(f.Context(), 100*time.Millisecond)
		_, err = f.health.Check(ctx, &healthpb.HealthCheckRequest{Service: key})
		cancel()
		if status.Code(err) != codes.DeadlineExceeded {
			break
		}
		if strings.Contains(err.Error(), reason) {
			return
		}
	}
	f.Fatalf("expected a timeout that says %q, got %v", reason, err)
}

// before returns a server option that calls a function before each request, and fails the request with its error.
func before(do func() error) grpc.ServerOption {
	return grpc.UnaryInterceptor(func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if err := do(); err != nil {
			return nil, err
		}
		return next(ctx, request)
	})
}

func TestARejectedCallIsRetriedAtTheNextOwner(t *testing.T) {
	f := newFixture(t)
	f.untilTimeoutSays(key0, "no owner")
	former := f.listen("127.0.0.1:0")
	f.serve(former, grpc.UnaryInterceptor(GuardInterceptor(&roster.Guard[int]{}, serviceName)))
	f.assign(0, "former", former.Addr())
	result := f.begin(key0)
	f.untilTimeoutSays(key0, "rejected the call")

	next := f.listen("127.0.0.1:0")
	f.serve(next)
	f.assign(0, "next", next.Addr())
	f.check(<-result)
}

func TestACallThatMayHaveRunIsNotRetried(t *testing.T) {
	f := newFixture(t)
	var requests atomic.Int32
	arrived := make(chan struct{})
	listener := f.listen("127.0.0.1:0")
	server := f.serve(listener, before(func() error {
		switch requests.Add(1) {
		case 1:
			return status.Error(codes.ResourceExhausted, "over quota")
		case 2:
			return status.Error(codes.Unavailable, "no database")
		}
		close(arrived)
		<-t.Context().Done()
		return nil
	}))
	f.assign(0, "a", listener.Addr())
	for _, expected := range []codes.Code{codes.ResourceExhausted, codes.Unavailable} {
		if err := <-f.begin(key0); status.Code(err) != expected {
			t.Fatalf("expected %v, got %v", expected, err)
		}
	}
	result := f.begin(key0)
	<-arrived
	go server.Stop()
	if err := <-result; status.Code(err) != codes.Unavailable {
		t.Fatalf("expected a broken connection, got %v", err)
	}
}

func TestACallWaitsForAWorkerThatRestarts(t *testing.T) {
	f := newFixture(t)
	listener := f.listen("127.0.0.1:0")
	f.check(listener.Close())
	f.assign(0, "a", listener.Addr())
	result := f.begin(key0)
	f.untilTimeoutSays(key0, "connection refused")
	f.serve(f.listen(listener.Addr().String()))
	f.assign(0, "a", listener.Addr())
	f.check(<-result)
}

func TestASilentOwnerDelaysOnlyItsOwnShardUntilThatMoves(t *testing.T) {
	f := newFixture(t)
	silent := f.listen("127.0.0.1:0")
	healthy := f.listen("127.0.0.1:0")
	f.serve(healthy)
	f.assign(0, "silent", silent.Addr())
	f.assign(1, "healthy", healthy.Addr())
	result := f.begin(key0)
	f.untilTimeoutSays(key0, "could not be reached")
	f.check(<-f.begin(key1))
	f.assign(0, "healthy", healthy.Addr())
	f.check(<-result)
}

// A connEndSignal closes its channel when the server's only connection ends.
type connEndSignal struct {
	sendRecorder
	ended chan struct{}
}

func (s connEndSignal) HandleConn(_ context.Context, event stats.ConnStats) {
	if _, ok := event.(*stats.ConnEnd); ok {
		close(s.ended)
	}
}

func TestTheConnectionToADepartedWorkerIsClosedAfterItsCalls(t *testing.T) {
	f := newFixture(t)
	requests := make(chan chan struct{}, 1000)
	signal := connEndSignal{ended: make(chan struct{})}
	listener := f.listen("127.0.0.1:0")
	f.serve(listener, grpc.StatsHandler(signal), before(func() error {
		respond := make(chan struct{})
		requests <- respond
		select {
		case <-respond:
		case <-t.Context().Done():
		}
		return nil
	}))
	f.assign(0, "a", listener.Addr())
	result := f.begin(key0)
	respond := <-requests
	f.deregister("a")
	f.untilTimeoutSays(key0, "no owner")
	close(respond)
	f.check(<-result)
	<-signal.ended
}

func TestACallerOverXDSRetriesOnlyTheUnavailableOfAHandler(t *testing.T) {
	exhausted := status.Error(codes.ResourceExhausted, "over quota")
	for name, test := range map[string]struct {
		handler  func() (any, error)
		requests int32
	}{
		"exhausted":   {func() (any, error) { return nil, exhausted }, 1},
		"translated":  {func() (any, error) { return nil, errors.New("over quota") }, 1},
		"recovered":   {func() (any, error) { panic("over quota") }, 1},
		"too large":   {func() (any, error) { return &healthpb.HealthCheckResponse{Status: 1}, nil }, 1},
		"unavailable": {func() (any, error) { return nil, status.Error(codes.Unavailable, "busy") }, 5},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			listener := f.listen("127.0.0.1:0")
			var requests atomic.Int32
			translate := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (_ any, err error) {
				defer func() {
					if recover() != nil || status.Code(err) == codes.Unknown {
						err = exhausted
					}
				}()
				return next(ctx, request)
			}
			guard := GuardInterceptor(&roster.Guard[int]{}, func(string, any) ([]byte, bool) { return nil, false })
			handle := func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
				requests.Add(1)
				return test.handler()
			}
			f.serve(listener, grpc.MaxSendMsgSize(1), grpc.ChainUnaryInterceptor(translate, guard, handle))

			// This is the policy of a route to a shard, in an app with retries.
			retries := grpc.WithDefaultServiceConfig(`{"methodConfig": [{"name": [{}], "retryPolicy": {
				"maxAttempts": 5, "initialBackoff": "0.01s", "maxBackoff": "0.01s", "backoffMultiplier": 2,
				"retryableStatusCodes": ["RESOURCE_EXHAUSTED", "UNAVAILABLE"]}}]}`)
			secure := grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{InsecureSkipVerify: true}))
			conn, err := grpc.NewClient(listener.Addr().String(), secure, retries)
			f.check(err)
			defer conn.Close()
			ctx := metadata.AppendToOutgoingContext(t.Context(), "roster-shard", "0")
			_, err = healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
			if err == nil || requests.Load() != test.requests {
				t.Fatalf("expected %d failed requests, got %d and %v", test.requests, requests.Load(), err)
			}
		})
	}
}

func TestThePushbackGrowsWithTheAttempts(t *testing.T) {
	for attempts, expected := range map[string]string{"": "100", "-1": "100", "1": "1000", "2": "4000", "3": "10000", "9": "10000"} {
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("grpc-previous-rpc-attempts", attempts))
		if actual := pushback(ctx); actual != expected {
			t.Errorf("the pushback after %q attempts is %s ms, not %s", attempts, actual, expected)
		}
	}
}
