// Package rostergrpc lets gRPC call the instances of an app in Roster, by the target roster:///APP.
//
//	conn, err := rostergrpc.NewClient(client, "roster:///pay", credentials)
//
// Calls are balanced by [roster.Instances.Choose]. So weights, warm-up and zones apply, and the drain of
// an instance waits for the calls that are on their way to it.
//
// A service config of the caller applies as it does with dns:///, and so does its balancer, by default
// pick_first. It gets the one of this package with "loadBalancingPolicy": "roster". With any other, a
// drain waits only until gRPC has the new list.
package rostergrpc

import (
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"
	"google.golang.org/grpc/resolver"

	roster "roster.example/roster/clients/go"
)

// The scheme of targets, and the name of the balancer.
const name = "roster"

func init() {
	balancer.Register(base.NewBalancerBuilder(name, pickerBuilder{}, base.Config{HealthCheck: true}))
}

// NewClient is [grpc.NewClient] with [WithClient], and with a service config that selects this package's
// balancer. A [grpc.WithDefaultServiceConfig] among the options replaces that config.
func NewClient(client *roster.Client, target string, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	own := []grpc.DialOption{WithClient(client), grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy":"` + name + `"}`)}
	return grpc.NewClient(target, append(own, options...)...)
}

// WithClient makes a connection resolve roster:///APP with this client. It selects no balancer.
func WithClient(client *roster.Client) grpc.DialOption { return grpc.WithResolvers(builder{client}) }

type builder struct{ client *roster.Client }

func (builder) Scheme() string { return name }

func (b builder) Build(target resolver.Target, conn resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	ctx, stop := context.WithCancel(context.Background())
	r := follower{stop, make(chan struct{})}
	go func() {
		defer close(r.done)
		for ctx.Err() == nil {
			err := follow(ctx, b.client, target.Endpoint(), conn)
			if ctx.Err() == nil {
				conn.ReportError(err)
			}
			select {
			case <-time.After(time.Second):
			case <-ctx.Done():
			}
		}
	}()
	return r, nil
}

// cacheKey is the attribute by which an address leads to the cache that it is from.
type cacheKey struct{}

func follow(ctx context.Context, client *roster.Client, app string, conn resolver.ClientConn) error {
	cache, err := client.Follow(ctx, app)
	if err != nil {
		return err
	}
	for replaced := func() {}; ; {
		instances, changed, done := cache.Borrow()
		// A service config in here would replace that of the caller.
		var state resolver.State
		// With pick_first, not all callers must choose the same instance.
		for _, at := range rand.Perm(len(instances)) {
			address := resolver.Address{Addr: instances[at].Address(), Attributes: attributes.New(cacheKey{}, cache)}
			state.Addresses = append(state.Addresses, address)
		}
		// An error asks for another resolution, which the next change brings.
		_ = conn.UpdateState(state)
		replaced()
		replaced = done
		select {
		case <-changed:
		case <-ctx.Done():
			closing, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			return cache.Close(closing)
		}
	}
}

type follower struct {
	stop context.CancelFunc
	done chan struct{}
}

func (follower) ResolveNow(resolver.ResolveNowOptions) {}

func (r follower) Close() {
	r.stop()
	<-r.done
}

type pickerBuilder struct{}

func (pickerBuilder) Build(info base.PickerBuildInfo) balancer.Picker {
	p := picker{ready: map[string]balancer.SubConn{}}
	for conn, about := range info.ReadySCs {
		p.ready[about.Address.Addr] = conn
		p.cache, _ = about.Address.Attributes.Value(cacheKey{}).(*roster.Instances)
	}
	if p.cache == nil {
		return base.NewErrPicker(balancer.ErrNoSubConnAvailable)
	}
	return p
}

type picker struct {
	cache *roster.Instances
	ready map[string]balancer.SubConn
}

func (p picker) Pick(balancer.PickInfo) (balancer.PickResult, error) {
	instance, done, ok := p.cache.ChooseFunc(func(i roster.Instance) bool { return p.ready[i.Address()] != nil })
	if !ok {
		// The cache is ahead of this picker. gRPC waits for the next one.
		return balancer.PickResult{}, balancer.ErrNoSubConnAvailable
	}
	return balancer.PickResult{SubConn: p.ready[instance.Address()], Done: func(balancer.DoneInfo) { done() }}, nil
}
