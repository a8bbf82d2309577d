package roster

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
)

const gamma = 0x9e3779b97f4a7c15

// Ring maps keys to the instances of an app, as docs/reference/ring.md specifies. It is immutable.
type Ring struct {
	// Epoch is the revision of the ring's last change.
	Epoch uint64
	// Replicas is the number of workers that hold a key by default.
	Replicas int

	seed    uint64
	workers []worker
	slots   []int
}

type worker struct {
	id     string
	weight int
	hash   uint64
}

// UnmarshalJSON parses the response to GET /v1/apps/{app}/ring. It rejects malformed rings and unknown formats.
func (r *Ring) UnmarshalJSON(data []byte) error {
	var d struct {
		V, Replicas int
		Kind        string
		Epoch, Seed uint64
		Workers     [][2]json.RawMessage
		Slots       []int
	}
	if err := json.Unmarshal(data, &d); err != nil {
		return err
	}
	if d.V != 1 || d.Kind != "jump-probe-1" {
		return fmt.Errorf("the ring has version %d and kind %q, which this client does not support", d.V, d.Kind)
	}
	held := make([]int, len(d.Workers))
	for _, index := range d.Slots {
		if index < -1 || index >= len(held) {
			return errors.New("malformed ring: a slot refers to a worker that does not exist")
		} else if index >= 0 {
			held[index]++
		}
	}
	workers := make([]worker, len(d.Workers))
	for index, pair := range d.Workers {
		w := &workers[index]
		if err := errors.Join(json.Unmarshal(pair[0], &w.id), json.Unmarshal(pair[1], &w.weight)); err != nil {
			return err
		}
		if w.weight != held[index] || w.weight < 1 || index > 0 && workers[index-1].id >= w.id {
			return fmt.Errorf("malformed ring: worker %q is out of order, or its weight does not match its slots", w.id)
		}
		w.hash = xxh64([]byte(w.id), d.Seed)
	}
	*r = Ring{d.Epoch, d.Replicas, d.Seed, workers, d.Slots}
	return nil
}

// Owner returns the id of the instance that owns a key; empty if the ring has no workers.
func (r *Ring) Owner(key []byte) string {
	if len(r.workers) == 0 {
		return ""
	}
	return r.workers[r.owner(xxh64(key, r.seed))].id
}

// Owners returns the ids of up to n instances that hold replicas of a key. The key's primary owner comes first.
func (r *Ring) Owners(key []byte, n int) (ids []string) {
	if len(r.workers) == 0 || n < 1 {
		return nil
	}
	hash := xxh64(key, r.seed)
	owner := r.owner(hash)
	ids = append(ids, r.workers[owner].id)
	for _, index := range r.ranked(hash) {
		if index != owner && len(ids) < n {
			ids = append(ids, r.workers[index].id)
		}
	}
	return ids
}

func (r *Ring) owner(hash uint64) int {
	for probe, number := uint64(1), hash; probe <= 8; probe++ {
		if index := r.slots[jump(number, len(r.slots))]; index >= 0 {
			return index
		}
		number = mix64(hash + gamma*probe)
	}
	return r.ranked(hash)[0]
}

// ranked returns the indexes of the workers by descending score.
func (r *Ring) ranked(hash uint64) []int {
	indexes, scores := make([]int, len(r.workers)), make([]uint64, len(r.workers))
	for index, w := range r.workers {
		indexes[index] = index
		for token := range uint64(w.weight) {
			scores[index] = max(scores[index], mix64(hash^mix64(w.hash+gamma*token)))
		}
	}
	slices.SortStableFunc(indexes, func(a, b int) int { return cmp.Compare(scores[b], scores[a]) })
	return indexes
}

func xxh64(data []byte, seed uint64) uint64 {
	digest := xxhash.NewWithSeed(seed)
	_, _ = digest.Write(data)
	return digest.Sum64()
}

func mix64(z uint64) uint64 {
	z = (z ^ z>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return z ^ z>>31
}

func jump(hash uint64, slots int) int {
	slot := int64(-1)
	for next := int64(0); next < int64(slots); {
		slot, hash = next, hash*2862933555777941757+1
		// The conversion rounds the quotient, which the specification demands.
		next = int64(float64(slot+1) * float64(2147483648.0/float64(hash>>33+1)))
	}
	return int(slot)
}

// WatchRing reads the ring of an app, and keeps it up to date until ctx is done. The returned function returns the
// newest known ring without sending a request. If no node responds or the ring is deleted, the function keeps returning
// the last known ring.
func (c *Client) WatchRing(ctx context.Context, app string) (func() *Ring, error) {
	var newest atomic.Pointer[Ring]
	first := &Ring{}
	if _, err := c.call(ctx, request{method: "GET", path: path("apps", app, "ring")}, first); err != nil {
		return nil, err
	}
	newest.Store(first)
	go poll(ctx, c, path("apps", app, "ring"), nil, func(ring Ring, err error) bool {
		if err == nil && ring.Epoch > newest.Load().Epoch {
			newest.Store(&ring)
		}
		return true
	})
	return newest.Load, nil
}
