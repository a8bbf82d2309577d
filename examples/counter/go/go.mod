module counter

go 1.27.0

require (
	google.golang.org/grpc v1.86.0
	google.golang.org/protobuf v1.36.12
	roster.example/roster/clients/go v0.1.0
	roster.example/roster/clients/go/grpc v0.1.0
)

require (
	github.com/cespare/xxhash/v2 v2.3.0 // indirect
	golang.org/x/net v0.60.0 // indirect
	golang.org/x/sys v0.48.0 // indirect
	golang.org/x/text v0.42.0 // indirect
	google.golang.org/genproto/googleapis/rpc v0.0.0-20260921155816-b14227669459 // indirect
)

replace (
	roster.example/roster/clients/go => ../../../clients/go
	roster.example/roster/clients/go/grpc => ../../../clients/go/grpc
)
