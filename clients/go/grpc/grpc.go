// Package rostergrpc provides a gRPC resolver and balancer for targets of the form roster:///APP.
//
//	conn, err := rostergrpc.NewClient(client, "roster:///pay", credentials)
//
// Calls are balanced by [roster.Instances.Choose], so the split, weights, warm-up and zones apply, and the drain of an instance
// waits for its in-flight calls.
//
// The caller's own service config applies as it does with dns:///, including its balancer, which is pick_first by
// default. Set "loadBalancingPolicy": "roster" to use this package's balancer. With any other balancer, a drain waits
// only until gRPC has received the new list.
//
// In a shard set that routes keys, [RouterInterceptor] sends each call to the owner of its key, and [GuardInterceptor]
// makes a worker reject the keys that it does not own.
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

// NewClient creates a gRPC connection that uses Roster for name resolution and load balancing. It calls
// [grpc.NewClient], adding the [WithClient] option and a service config that selects this package's balancer. To
// replace that config, pass [grpc.WithDefaultServiceConfig].
func NewClient(client *roster.Client, target string, options ...grpc.DialOption) (*grpc.ClientConn, error) {
	own := []grpc.DialOption{WithClient(client), grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy":"` + name + `"}`)}
	return grpc.NewClient(target, append(own, options...)...)
}

// WithClient returns a dial option that resolves roster:///APP targets with the given client. The option does not
// change which load balancer is used.
func WithClient(client *roster.Client) grpc.DialOption { return grpc.WithResolvers(builder{client}) }

type builder struct{ client *roster.Client }

func (builder) Scheme() string { return name }

func (b builder) Build(target resolver.Target, conn resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	ctx, stop := context.WithCancel(context.Background())
	r := appResolver{stop, make(chan struct{})}
	go func() {
		defer close(r.done)
		for ctx.Err() == nil {
			err := watchApp(ctx, b.client, target.Endpoint(), conn)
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

// cacheKey is the key of a gRPC address attribute. The attribute's value is the instance cache that supplied the
// address.
type cacheKey struct{}

func watchApp(ctx context.Context, client *roster.Client, app string, conn resolver.ClientConn) error {
	cache, err := client.WatchInstances(ctx, app)
	if err != nil {
		return err
	}
	for replaced := func() {}; ; {
		instances, changed, done := cache.Borrow()
		// Set no service config here: it would replace the caller's.
		var state resolver.State
		// Shuffle, so that clients that use pick_first do not all choose the same instance.
		for _, at := range rand.Perm(len(instances)) {
			address := resolver.Address{Addr: instances[at].Address(), Attributes: attributes.New(cacheKey{}, cache)}
			state.Addresses = append(state.Addresses, address)
		}
		// An error here only asks the resolver to resolve again, which it does anyway at the next change.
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

type appResolver struct {
	stop context.CancelFunc
	done chan struct{}
}

func (appResolver) ResolveNow(resolver.ResolveNowOptions) {}

func (r appResolver) Close() {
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
		// The cache has newer instances than this picker knows. gRPC waits for the next picker.
		return balancer.PickResult{}, balancer.ErrNoSubConnAvailable
	}
	return balancer.PickResult{SubConn: p.ready[instance.Address()], Done: func(balancer.DoneInfo) { done() }}, nil
}
