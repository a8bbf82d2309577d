package main

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"sync"
)

// Counts has the count of each key in one shard.
type Counts struct {
	mutex sync.Mutex
	byKey map[string]int64
}

// Load reads the counts from a file. A shard that was never saved is empty.
func Load(file string) (*Counts, error) {
	counts := &Counts{byKey: map[string]int64{}}
	data, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return counts, nil
	}
	if err != nil {
		return nil, err
	}
	return counts, json.Unmarshal(data, &counts.byKey)
}

// Increment adds one to the count of a key, and returns the new count.
func (c *Counts) Increment(key string) int64 {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.byKey[key]++
	return c.byKey[key]
}

// Save replaces the file in one step, so that a worker that is killed leaves no half of it behind.
func (c *Counts) Save(file string) error {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	data, err := json.Marshal(c.byKey)
	if err != nil {
		return err
	}
	if err := os.WriteFile(file+".new", data, 0o666); err != nil {
		return err
	}
	return os.Rename(file+".new", file)
}
