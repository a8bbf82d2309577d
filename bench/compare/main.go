// Measures Roster, etcd and ZooKeeper on this machine, one at a time. Start it with bench/compare/run.
package main

import (
	"errors"
	"flag"
	"log"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"
)

var (
	source                = flag.String("source", "", "`DIRECTORY` of this module; set by the script")
	work                  = flag.String("work", "", "temporary `DIRECTORY`, deleted at the end; set by the script")
	only                  = flag.String("only", "", "only these `SYSTEMS`: roster,secured,before,etcd,zookeeper,floor")
	parts                 = flag.String("measure", "", "only these `MEASUREMENTS`: fleet,alone,rollout,memory,loops,outages")
	duration              = flag.Duration("duration", 5*time.Second, "how long each closed-loop load runs; the rollout benchmark runs twice as long, and the fleet and single-write benchmarks three times as long")
	instances             = flag.Int("instances", 6000, "`NUMBER` of instances in the fleet benchmark, each with its own connection")
	binary, earlierBinary string
)

func main() {
	// Stay on the main thread. Child processes are started with Pdeathsig, so the kernel kills them
	// as soon as the thread that started them ends.
	runtime.LockOSThread()
	log.SetFlags(log.Ltime)
	flag.Func("roster", "measure the Roster at `PATH` instead of building one", setPath(&binary))
	flag.Func("before", "also measure the older Roster binary at `PATH`", setPath(&earlierBinary))
	// Handle invalid flags here: by default, the flag package would exit and leave the
	// temporary directory behind.
	flag.CommandLine.Init("run", flag.ContinueOnError)
	if err := flag.CommandLine.Parse(os.Args[1:]); errors.Is(err, flag.ErrHelp) {
		exit(0)
	} else if err != nil {
		exit(2)
	}
	// Make child processes, such as installers, put their temporary files into the work directory.
	// The benchmark deletes that directory even if they are interrupted.
	os.Setenv("TMPDIR", *work)
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGHUP, syscall.SIGINT, syscall.SIGTERM)
	// Ignore SIGPIPE: neither a closed output nor a killed node's socket may end the process before it has cleaned up.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	go func() {
		<-signals
		exit(130)
	}()
	if !compare() {
		exit(1)
	}
	exit(0)
}

func setPath(variable *string) func(string) error {
	return func(path string) (err error) {
		*variable, err = filepath.Abs(path)
		return err
	}
}

// isChosen returns whether name is in a comma-separated list. An empty list matches every name.
func isChosen(list, name string) bool {
	return list == "" || slices.Contains(strings.Split(strings.ToLower(list), ","), strings.ToLower(name))
}

// exit kills all child processes, deletes the temporary directory, and exits.
func exit(code int) {
	// Keep this lock, so that no further process can start.
	processes.Lock()
	for _, one := range processes.all {
		one.kill()
	}
	if err := os.RemoveAll(*work); err != nil {
		log.Print(err)
	}
	os.Exit(code)
}

// column is one column of the results table. It holds a system to measure and that system's results.
type column struct {
	name string
	system
	results results
}

// results holds the measured values of one system. A metric that was not measured has no entry.
type results map[*metric]float64

// columns returns the systems to measure.
func columns() []column {
	all := []column{
		{"Roster", &roster{binary: binary}, results{}},
		{"secured", &securedRoster{roster{binary: binary}}, results{}},
		{"before", &roster{binary: earlierBinary}, results{}},
		{"etcd", etcd{}, results{}},
		{"ZooKeeper", zookeeper{}, results{}},
		{"floor", &floor{}, results{}},
	}
	return slices.DeleteFunc(all, func(one column) bool {
		return !isChosen(*only, one.name) || one.name == "before" && earlierBinary == ""
	})
}

// compare benchmarks the selected systems, such as Roster and etcd, and prints a table of the results. It returns false
// if the setup or any measurement failed.
func compare() bool {
	chosen := columns()
	if len(chosen) == 0 {
		log.Printf("--only %s: no such system", *only)
		return false
	}
	for _, one := range chosen {
		if err := one.install(*source); err != nil {
			log.Printf("%s: %v", one.name, err)
			return false
		}
	}
	complete := true
	// The speed of a shared machine changes within minutes, so each measurement runs with all systems
	// before the next one begins.
	for _, measurement := range measurements {
		for _, one := range chosen {
			if !isChosen(*parts, measurement.name) || one.name == "floor" && !measurement.hasFloor {
				continue
			}
			log.Printf("%s: %s", one.name, measurement.name)
			if err := measure(one, measurement.run); err != nil {
				log.Printf("%s: %v", one.name, err)
				complete = false
			}
		}
	}
	printTable(chosen)
	return complete
}

func measure(one column, run func(*cluster, results) error) error {
	c, err := startCluster(one.system)
	if err != nil {
		return err
	}
	defer c.stop()
	return run(c, one.results)
}
