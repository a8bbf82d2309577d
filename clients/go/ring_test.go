package roster

import (
	"encoding/hex"
	"encoding/json"
	"os"
	"slices"
	"strconv"
	"testing"
)

func TestRingsMatchTheSharedVectors(t *testing.T) {
	var vectors struct {
		Jump []struct {
			Key             string
			Buckets, Bucket int
		}
		Keys  []struct{ UTF8, Hex string }
		Rings []struct {
			Name  string
			Steps []struct {
				Describe *Ring
				Digest   string
				Owners   [][]string
			}
		}
		Reject []json.RawMessage
	}
	data, err := os.ReadFile("../../crates/registry/tests/vectors/ring.json")
	if err == nil {
		err = json.Unmarshal(data, &vectors)
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, v := range vectors.Jump {
		if key, _ := strconv.ParseUint(v.Key, 10, 64); jump(key, v.Buckets) != v.Bucket {
			t.Errorf("jump(%s, %d) is not %d", v.Key, v.Buckets, v.Bucket)
		}
	}
	compared := 0
	for _, v := range vectors.Rings {
		for _, step := range v.Steps {
			ring, lines := step.Describe, []byte{}
			if ring == nil {
				continue
			}
			for at, expected := range step.Owners {
				key, _ := hex.DecodeString(vectors.Keys[at].Hex)
				key = append(key, vectors.Keys[at].UTF8...)
				if actual := ring.Owners(key, ring.Replicas); !slices.Equal(actual, expected) {
					t.Errorf("%s: %q is at %q, not %q", v.Name, key, actual, expected)
				}
			}
			for probe := range 300 {
				for at, id := range ring.Owners([]byte("probe-"+strconv.Itoa(probe)), ring.Replicas) {
					lines = append(append(lines, ","[:min(at, 1)]...), id...)
				}
				lines = append(lines, '\n')
			}
			if digest, _ := strconv.ParseUint(step.Digest, 16, 64); xxh64(lines, 0) != digest {
				t.Errorf("%s: the owners at epoch %d have another digest", v.Name, ring.Epoch)
			}
			compared++
		}
	}
	if compared == 0 {
		t.Error("the vectors have no ring")
	}
	for _, description := range vectors.Reject {
		if json.Unmarshal(description, &Ring{}) == nil {
			t.Errorf("%s is accepted", description)
		}
	}
}
