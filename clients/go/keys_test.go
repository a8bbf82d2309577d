package roster

import (
	"encoding/hex"
	"encoding/json"
	"os"
	"strconv"
	"testing"
)

func TestTheShardsOfKeysMatchTheSharedVectors(t *testing.T) {
	var vectors struct {
		Counts []int
		Keys   []struct {
			Hex    string `json:"key_hex"`
			Shards []int
		}
	}
	data, err := os.ReadFile("../../crates/registry/tests/vectors/keys.json")
	if err == nil {
		err = json.Unmarshal(data, &vectors)
	}
	if err != nil || len(vectors.Keys) == 0 {
		t.Fatal("cannot read the vectors: ", err)
	}
	for _, v := range vectors.Keys {
		key, _ := hex.DecodeString(v.Hex)
		for at, count := range vectors.Counts {
			if shard := ShardOf(key, count); shard != strconv.Itoa(v.Shards[at]) {
				t.Errorf("the key %q has shard %s of %d, not %d", key, shard, count, v.Shards[at])
			}
		}
	}
}
