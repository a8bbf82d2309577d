#!/usr/bin/env bash
# grpc-go: an xDS assignment that drops all calls has no effect while no endpoint is connected.
#
# Expected: with drop_overloads at 100 %, every call fails at once, also if it is wait-for-ready. That is what gRPC for
# Python, Java and Node does.
# Happens: calls are dropped only while an endpoint is connected. Otherwise a wait-for-ready call waits out its deadline,
# so a control plane cannot shed the load of a cluster that is down.
#
# Seen with grpc-go 1.86.0 on 2027-01-08:
#   an endpoint that accepts connections: Unavailable
#   an endpoint that refuses them: DeadlineExceeded
set -euo pipefail

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"

cat > main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"net"
	"time"

	discovery "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/xds"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/emptypb"
)

const types = "type.googleapis.com/envoy."

// A controlPlane has the JSON fields of one resource for each type.
type controlPlane struct {
	discovery.UnimplementedAggregatedDiscoveryServiceServer
	resources map[string]string
}

func (c controlPlane) StreamAggregatedResources(stream discovery.AggregatedDiscoveryService_StreamAggregatedResourcesServer) error {
	for {
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		if request.ResponseNonce == "" {
			var response discovery.DiscoveryResponse
			text := fmt.Sprintf(`{"versionInfo":"1","nonce":"1","typeUrl":%[1]q,"resources":[{"@type":%[1]q,%s}]}`, request.TypeUrl, c.resources[request.TypeUrl])
			must(0, protojson.Unmarshal([]byte(text), &response))
			stream.Send(&response)
		}
	}
}

func call(isUp bool) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	port := 1
	if isUp {
		port = listener.Addr().(*net.TCPAddr).Port
	}
	server := grpc.NewServer()
	discovery.RegisterAggregatedDiscoveryServiceServer(server, controlPlane{resources: map[string]string{
		types + "config.listener.v3.Listener": `"name":"pay","apiListener":{"apiListener":{
			"@type":"` + types + `extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
			"routeConfig":{"virtualHosts":[{"domains":["*"],"routes":[{"match":{"prefix":""},"route":{"cluster":"pay"}}]}]},
			"httpFilters":[{"name":"router","typedConfig":{"@type":"` + types + `extensions.filters.http.router.v3.Router"}}]}}`,
		types + "config.cluster.v3.Cluster": `"name":"pay","type":"EDS","edsClusterConfig":{"edsConfig":{"ads":{}}}`,
		types + "config.endpoint.v3.ClusterLoadAssignment": fmt.Sprintf(`"clusterName":"pay",
			"policy":{"dropOverloads":[{"category":"all","dropPercentage":{"numerator":100}}]},
			"endpoints":[{"locality":{"zone":"a"},"loadBalancingWeight":1,
				"lbEndpoints":[{"endpoint":{"address":{"socketAddress":{"address":"127.0.0.1","portValue":%d}}}}]}]`, port),
	}})
	go server.Serve(listener)

	bootstrap := fmt.Appendf(nil, `{"xds_servers":[{"server_uri":%q,"channel_creds":[{"type":"insecure"}]}],"node":{"id":"finding"}}`, listener.Addr())
	resolver := must(xds.NewXDSResolverWithConfigForTesting(bootstrap))
	conn := must(grpc.NewClient("xds:///pay", grpc.WithResolvers(resolver), grpc.WithTransportCredentials(insecure.NewCredentials())))
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	return status.Code(conn.Invoke(ctx, "/Pay/Who", &emptypb.Empty{}, &emptypb.Empty{}, grpc.WaitForReady(true))).String()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	fmt.Println("an endpoint that accepts connections:", call(true))
	fmt.Println("an endpoint that refuses them:", call(false))
}
GO
printf 'module finding\ngo 1.27\nrequire google.golang.org/grpc v1.86.0\n' > go.mod
go run -mod=mod . | tee output
diff - output <<'TEXT' || { echo "the behaviour has changed" >&2; exit 1; }
an endpoint that accepts connections: Unavailable
an endpoint that refuses them: DeadlineExceeded
TEXT
