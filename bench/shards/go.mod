module shards

go 1.27.0

require roster.example/roster/clients/go v0.1.0

require github.com/cespare/xxhash/v2 v2.3.0 // indirect

replace roster.example/roster/clients/go => ../../clients/go
