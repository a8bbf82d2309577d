module roster.example/roster/clients/go/grpc

go 1.27.0

require (
	github.com/cespare/xxhash/v2 v2.3.0 // indirect
	golang.org/x/net v0.60.0 // indirect
	golang.org/x/sys v0.48.0 // indirect
	golang.org/x/text v0.42.0 // indirect
	google.golang.org/genproto/googleapis/rpc v0.0.0-20260921155816-b14227669459 // indirect
	google.golang.org/protobuf v1.36.12 // indirect
)

require (
	google.golang.org/grpc v1.86.0
	roster.example/roster/clients/go v0.1.0
)

// Only for builds in this repository. Go ignores it in a dependency, and takes the version above.
replace roster.example/roster/clients/go => ../
