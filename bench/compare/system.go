package main

import (
	"crypto/sha256"
	"fmt"
	"sync/atomic"
)

// system is a registry whose nodes run on this machine.
type system interface {
	// install builds or downloads the server. `source` is the directory of this module.
	install(source string) error
	// command returns the executable and the arguments that start a node.
	command(n *node, all []*node) ([]string, error)
	connect(address string) (connection, error)
	isLeader(address string) bool
	// memory returns the memory in use by a node's process, in bytes.
	memory(pid int) (float64, error)
}

// connection is a client's connection to one node. Its methods identify an instance by app name and instance ID.
type connection interface {
	// check returns an error unless the node is ready for requests.
	check() error
	register(app, id string) error
	deregister(app, id string) error
	// heartbeat sends one heartbeat. It returns errors.ErrUnsupported if the system's client
	// library has no call for that.
	heartbeat(app, id string) error
	// list reads all instances of an app with a linearizable read.
	list(app string) error
	// watch starts watching an app, and returns once the watch has started. For each batch of changes that arrives, it
	// calls the function `changed` with the number of changes.
	watch(app string, changed func(count int)) error
	// fill registers all instances for one app in the fleet. The fleet is the set of 100,000 instances used to measure
	// memory and restarts.
	fill(app int) error
	// listFleet reads the fleet (see fill) from the node's local state, and returns the number of
	// instances.
	listFleet() (int, error)
	close()
}

const (
	fleetApps = 100
	perApp    = 1000
	fleet     = fleetApps * perApp
)

func fleetApp(app int) string {
	return fmt.Sprintf("fleet-%03d", app)
}

// shortMetadata is the default instance metadata. The 100,000 instances that connection.fill registers do not use it.
const shortMetadata = `{"build":"4711"}`

// metadata returns an instance's metadata as JSON. The keys and values add up to 200 bytes. A few values are shared by
// many instances, but most are not.
func metadata(number int) string {
	hash := sha256.Sum256(fmt.Append(nil, number))
	return fmt.Sprintf(`{"build":"%d","team":"payments","pod":"fleet-7c9f8d-%07d",`+
		`"image":"sha256:%x","started":"2026-01-%02dT10:00:%02dZ","n":"%052d"}`,
		4700+number%10, number, hash, number%28+1, number%60, number)
}

// ttl returns the TTL for an app's instances in seconds. Only liveApp has a TTL short enough to expire during a run.
func ttl(app string) int64 {
	if app == liveApp {
		return int64(liveTTL.Seconds())
	}
	return 24 * 60 * 60
}

// fields returns the fields of an instance as JSON, without the braces.
func fields(app, metadata string) string {
	return `"ip":"10.0.0.1","port":8080,"hostname":"host-1","version":"1.8.9","zone":"a",` +
		fmt.Sprintf(`"ttl":"%ds","metadata":%s`, ttl(app), metadata)
}

// countFleet returns the total number of instances in the apps that the benchmark fills with test data (see fleetApp).
// It uses `readers` goroutines in parallel.
func countFleet(readers int, count func(app string) (int, error)) (int, error) {
	var sum atomic.Int64
	err := parallel(readers, func(reader int) error {
		for app := reader; app < fleetApps; app += readers {
			found, err := count(fleetApp(app))
			if err != nil {
				return err
			}
			sum.Add(int64(found))
		}
		return nil
	})
	return int(sum.Load()), err
}
