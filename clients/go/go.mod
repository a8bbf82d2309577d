module roster.example/roster/clients/go

go 1.27.0

require github.com/cespare/xxhash/v2 v2.3.0
