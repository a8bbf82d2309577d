package rostergrpc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"

	roster "roster.example/roster/clients/go"
)

// How long an attempt waits for a connection before the router looks the owner up again. The dial goes on meanwhile.
const connectWait = time.Second

// gRPC's default backoff grows to two minutes, during which the keys of a worker that is back could not be reached.
var connectParams = grpc.ConnectParams{
	Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 2, Jitter: 0.2, MaxDelay: time.Second},
	MinConnectTimeout: 20 * time.Second,
}

// RouterInterceptor returns a client interceptor that sends each unary call with a key to the key's owner. Other calls
// use the intercepted connection as before.
//
//	route := rostergrpc.RouterInterceptor(router, keyOf, credentials)
//	conn, err := rostergrpc.NewClient(client, "roster:///rooms", credentials, grpc.WithUnaryInterceptor(route))
//
// The interceptor has its own connection to each owner, which it creates with the given options. They must include the
// transport credentials, and a service config if routed calls need one. TLS checks an owner's certificate against the name
// in the intercepted connection's target. A connection is closed after its last call, once its worker has departed or
// the router is closed.
//
// A call is retried only if the owner's guard has rejected it, or if it was certainly not sent. Like a call with
// [grpc.WaitForReady], it waits until its deadline, and without one forever. It then fails with DEADLINE_EXCEEDED, and
// the message says what it waited for.
func RouterInterceptor(router *roster.Router, keyOf KeyFunc, options ...grpc.DialOption) grpc.UnaryClientInterceptor {
	pool := &ownerPool{options: options, conns: map[ownerKey]*ownerConn{}}
	return func(ctx context.Context, method string, request, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, callOptions ...grpc.CallOption) error {
		key, ok := keyOf(method, request)
		if !ok {
			return invoke(ctx, method, request, reply, cc, callOptions...)
		}
		err := router.Call(ctx, key, func(ctx context.Context, route roster.Route) error {
			owner, err := pool.acquire(cc, route)
			if err != nil {
				return status.Errorf(codes.Internal, "roster: the dial options of RouterInterceptor are invalid: %v", err)
			}
			defer owner.calls.Done()
			if !awaitDial(ctx, owner.conn) {
				return fmt.Errorf("%w: the dial has not finished", roster.ErrNotConnected)
			}
			var trailer metadata.MD
			var sending sendRecord
			own := []grpc.CallOption{grpc.WaitForReady(false), grpc.Trailer(&trailer)}
			err = invoke(context.WithValue(ctx, sendRecordKey{}, &sending), method, request, reply, owner.conn, slices.Concat(callOptions, own)...)
			switch result := status.Convert(err); {
			case result.Code() == codes.ResourceExhausted && len(trailer[notOwnerTrailer]) > 0:
				return roster.ErrNotOwner
			case result.Code() == codes.Unavailable && !sending.mayHaveArrived():
				return fmt.Errorf("%w: %s", roster.ErrNotConnected, result.Message())
			}
			return err
		})
		switch {
		case errors.Is(err, net.ErrClosed):
			return status.Error(codes.Canceled, err.Error())
		case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
			return status.FromContextError(err).Err()
		}
		return err
	}
}

// awaitDial connects if necessary, and reports whether the dial has succeeded or failed within connectWait. gRPC would
// hold a call for as long as the dial to a lost host takes, even if the key had another owner by then.
func awaitDial(ctx context.Context, conn *grpc.ClientConn) bool {
	state := conn.GetState()
	if state == connectivity.Ready {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, connectWait)
	defer cancel()
	for ; state == connectivity.Idle || state == connectivity.Connecting; state = conn.GetState() {
		conn.Connect()
		if !conn.WaitForStateChange(ctx, state) {
			return false
		}
	}
	return true
}

// An ownerPool has a connection for each registration of a worker. So a worker that restarts gets a new one.
type ownerPool struct {
	options []grpc.DialOption
	mutex   sync.Mutex
	conns   map[ownerKey]*ownerConn
}

type ownerKey struct {
	intercepted *grpc.ClientConn
	departed    <-chan struct{}
}

type ownerConn struct {
	conn  *grpc.ClientConn
	calls sync.WaitGroup
}

// acquire returns the connection for a route, and counts a call on it. The caller must end that call.
func (p *ownerPool) acquire(intercepted *grpc.ClientConn, route roster.Route) (*ownerConn, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	key := ownerKey{intercepted, route.Departed}
	owner := p.conns[key]
	if owner == nil {
		conn, err := p.newConn(intercepted, route.Worker.Address())
		if err != nil {
			return nil, err
		}
		owner = &ownerConn{conn: conn}
		p.conns[key] = owner
		go p.closeAfterDeparture(key, owner)
	}
	owner.calls.Add(1)
	return owner, nil
}

// newConn creates a connection to an address. Its target has the name of the intercepted one, which TLS checks.
func (p *ownerPool) newConn(intercepted *grpc.ClientConn, address string) (*grpc.ClientConn, error) {
	target, err := url.Parse(intercepted.CanonicalTarget())
	if err != nil {
		return nil, err
	}
	target.Scheme = "roster-owner"
	fixed := manual.NewBuilderWithScheme(target.Scheme)
	fixed.InitialState(resolver.State{Addresses: []resolver.Address{{Addr: address}}})
	own := []grpc.DialOption{grpc.WithResolvers(fixed), grpc.WithConnectParams(connectParams), grpc.WithStatsHandler(sendRecorder{})}
	return grpc.NewClient(target.String(), append(own, p.options...)...)
}

func (p *ownerPool) closeAfterDeparture(key ownerKey, owner *ownerConn) {
	<-key.departed
	p.mutex.Lock()
	delete(p.conns, key)
	p.mutex.Unlock()
	// A worker that has deregistered still responds to the calls that it has.
	owner.calls.Wait()
	_ = owner.conn.Close()
}

// A sendRecord tracks whether any of gRPC's attempts of a call may have reached the server's application. The status does
// not tell: UNAVAILABLE also means that the connection broke after the request had run.
type sendRecord struct {
	mutex sync.Mutex
	// Whether the current attempt has opened a stream, and whether an earlier one may have been processed.
	current, earlier bool
}

type sendRecordKey struct{}

func (r *sendRecord) mayHaveArrived() bool {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.current || r.earlier
}

// A sendRecorder is the stats handler that fills in the sendRecord of a call's context.
type sendRecorder struct{}

func (sendRecorder) HandleRPC(ctx context.Context, event stats.RPCStats) {
	record, ok := ctx.Value(sendRecordKey{}).(*sendRecord)
	if !ok {
		return
	}
	record.mutex.Lock()
	defer record.mutex.Unlock()
	switch event := event.(type) {
	case *stats.Begin:
		// gRPC retries transparently only if it knows that the server has not processed the previous attempt.
		record.earlier = record.earlier || record.current && !event.IsTransparentRetryAttempt
		record.current = false
	case *stats.OutHeader:
		record.current = true
	}
}

func (sendRecorder) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (sendRecorder) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (sendRecorder) HandleConn(context.Context, stats.ConnStats)                       {}
