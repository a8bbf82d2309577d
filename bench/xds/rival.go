package main

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/signal"
	"syscall"

	core "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpoint "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	discovery "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"github.com/envoyproxy/go-control-plane/pkg/cache/types"
	"github.com/envoyproxy/go-control-plane/pkg/cache/v3"
	"github.com/envoyproxy/go-control-plane/pkg/resource/v3"
	"github.com/envoyproxy/go-control-plane/pkg/server/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// serveSnapshots runs a go-control-plane xDS server until the process is killed. The server prints its address and
// serves the same endpoint list as Roster's agent. All streams share one snapshot. The server does not watch for
// changes, since that would cost CPU time. Instead, it changes an endpoint's weight whenever it receives SIGUSR1.
func serveSnapshots() {
	snapshots, listener, rpc := cache.NewSnapshotCache(false, cache.IDHash{}, nil), must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	discovery.RegisterAggregatedDiscoveryServiceServer(rpc, server.NewServer(context.Background(), snapshots, nil))
	go rpc.Serve(listener)
	changed := make(chan os.Signal, 1)
	signal.Notify(changed, syscall.SIGUSR1)
	fmt.Println(listener.Addr())
	for version := uint32(0); ; version++ {
		list := &endpoint.ClusterLoadAssignment{ClusterName: "pay", Endpoints: []*endpoint.LocalityLbEndpoints{locality(1, 20+version%2*10)}}
		for id := 2; id <= instances; id++ {
			list.Endpoints = append(list.Endpoints, locality(id, 10))
		}
		snapshot := must(cache.NewSnapshot(fmt.Sprint(version), map[resource.Type][]types.Resource{resource.EndpointType: {list}}))
		must(0, snapshots.SetSnapshot(context.Background(), "shop", snapshot))
		<-changed
	}
}

func locality(id int, weight uint32) *endpoint.LocalityLbEndpoints {
	socket := &core.SocketAddress{Address: fmt.Sprint("127.0.0.", id), PortSpecifier: &core.SocketAddress_PortValue{PortValue: 80}}
	at := &endpoint.Endpoint{Address: &core.Address{Address: &core.Address_SocketAddress{SocketAddress: socket}}}
	return &endpoint.LocalityLbEndpoints{
		Locality:            &core.Locality{Zone: "a", SubZone: socket.Address + ":80"},
		LoadBalancingWeight: wrapperspb.UInt32(weight),
		LbEndpoints: []*endpoint.LbEndpoint{
			{HostIdentifier: &endpoint.LbEndpoint_Endpoint{Endpoint: at}, LoadBalancingWeight: wrapperspb.UInt32(weight)},
		},
	}
}
