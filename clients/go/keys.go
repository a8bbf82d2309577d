package roster

import (
	"errors"
	"math/bits"
	"strconv"
)

var (
	// ErrNotOwner means that a worker's [Guard] has rejected a request. The request had no effect, so it is safe to retry.
	ErrNotOwner = errors.New("roster: the worker does not own the key")
	// ErrNotConnected means that a request was not sent, because no connection to the key's owner could be made.
	ErrNotConnected = errors.New("roster: no connection")
	// ErrNoKeyRouting means that a [Guard] or a [Router] is used with a shard set that does not route keys.
	ErrNoKeyRouting = errors.New("the set does not route keys; use one that was created with `roster shards create --route-keys`")
)

// ShardOf returns the name of a key's shard, in a set that routes keys to that many shards. It panics unless shards is
// positive.
func ShardOf(key []byte, shards int) string {
	if shards < 1 {
		panic("roster: a set that routes keys has at least one shard")
	}
	shard, _ := bits.Mul64(xxh64(key, 0), uint64(shards))
	return strconv.FormatUint(shard, 10)
}
