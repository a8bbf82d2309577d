// Package rostergrpc lets gRPC call the instances of an app in Roster, by the target roster:///APP.
//
//	conn, err := grpc.NewClient("roster:///pay", rostergrpc.WithClient(client), credentials)
//
// Calls are balanced by [roster.Instances.Choose]. So weights and warm-up apply, and the drain of an
// instance waits for the calls that are on their way to it.
package rostergrpc

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"
	"google.golang.org/grpc/resolver"

	"roster"
)

// The scheme of targets, and the name of the balancer.
const name = "roster"

func init() {
	balancer.Register(base.NewBalancerBuilder(name, pickerBuilder{}, base.Config{HealthCheck: true}))
}

// WithClient makes a connection resolve roster:///APP with this client.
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
	config := conn.ParseServiceConfig(`{"loadBalancingConfig":[{"` + name + `":{}}]}`)
	for {
		instances, changed := cache.List()
		state := resolver.State{ServiceConfig: config}
		for _, instance := range instances {
			address := resolver.Address{Addr: instance.Address(), Attributes: attributes.New(cacheKey{}, cache)}
			state.Addresses = append(state.Addresses, address)
		}
		// An error asks for another resolution, which the next change brings.
		_ = conn.UpdateState(state)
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
