module roster.example/roster/clients/go/grpc

go 1.22

require roster.example/roster/clients/go v0.1.0

require (
	github.com/cespare/xxhash/v2 v2.3.0 // indirect
	golang.org/x/net v0.21.0 // indirect
	golang.org/x/sys v0.17.0 // indirect
	golang.org/x/text v0.14.0 // indirect
	google.golang.org/genproto/googleapis/rpc v0.0.0-20240227224415-6ceb2ff114de // indirect
	google.golang.org/protobuf v1.33.0 // indirect
)

// The first version with grpc.NewClient.
require google.golang.org/grpc v1.63.0

// Only for builds in this repository. Go ignores it in a dependency, and takes the version above.
replace roster.example/roster/clients/go => ../
