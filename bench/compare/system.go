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
	// command returns the program and the arguments that start a node.
	command(n *node, all []*node) ([]string, error)
	connect(address string) (connection, error)
	isLeader(address string) bool
	// memory returns the memory in use by a node's process, in bytes.
	memory(pid int) (float64, error)
}

// connection is a client's connection to one node. Instances are registered with an app and an ID.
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
	// watch returns when the watch has started, and calls `changed` with the number of changes of
	// the app that have arrived together.
	watch(app string, changed func(count int)) error
	// fill registers the instances of one app of the fleet (the 100,000 instances with which memory
	// and restarts are measured).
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

// shortMetadata is the metadata of all instances outside the fleet (see connection.fill).
const shortMetadata = `{"build":"4711"}`

// metadata returns an instance's metadata as JSON, whose keys and values add up to 200 bytes. Some
// values are the same for many instances, most are not.
func metadata(number int) string {
	hash := sha256.Sum256(fmt.Append(nil, number))
	return fmt.Sprintf(`{"build":"%d","team":"payments","pod":"fleet-7c9f8d-%07d",`+
		`"image":"sha256:%x","started":"2026-01-%02dT10:00:%02dZ","n":"%052d"}`,
		4700+number%10, number, hash, number%28+1, number%60, number)
}

// ttl returns the TTL of an app's instances in seconds. Only those of liveApp can expire in a run.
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

// countFleet counts the instances in all apps of the fleet. `readers` goroutines share the apps.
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
