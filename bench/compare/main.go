// Measures Roster, etcd and ZooKeeper in turn on this machine. Start it with bench/compare/run.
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
	source                  = flag.String("source", "", "`DIRECTORY` of this module; set by the script")
	work                    = flag.String("work", "", "temporary `DIRECTORY`, deleted at the end; set by the script")
	only                    = flag.String("only", "", "only these `SYSTEMS`: roster,secured,before,etcd,zookeeper,floor")
	parts                   = flag.String("measure", "", "only these `MEASUREMENTS`: fleet,alone,rollout,memory,loops,outages")
	duration                = flag.Duration("duration", 5*time.Second, "of a closed loop; a rollout takes two, the fleet and lone writes three")
	instances               = flag.Int("instances", 6000, "`NUMBER` of instances in the fleet, each with a connection")
	program, earlierProgram string
)

func main() {
	// Stay on the main thread. Child processes are started with Pdeathsig, so the kernel kills them
	// as soon as the thread that started them ends.
	runtime.LockOSThread()
	log.SetFlags(log.Ltime)
	flag.Func("roster", "measure the Roster at `PATH` instead of building one", setPath(&program))
	flag.Func("before", "also measure the earlier Roster at `PATH`", setPath(&earlierProgram))
	// Handle invalid flags here: by default, the flag package would end the program and leave the
	// temporary directory behind.
	flag.CommandLine.Init("run", flag.ContinueOnError)
	if err := flag.CommandLine.Parse(os.Args[1:]); errors.Is(err, flag.ErrHelp) {
		exit(0)
	} else if err != nil {
		exit(2)
	}
	// Make child processes, such as installers, put their temporary files into the work directory.
	// This program deletes that directory even if they are interrupted.
	os.Setenv("TMPDIR", *work)
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGHUP, syscall.SIGINT, syscall.SIGTERM)
	// A closed output must not end the program before it has cleaned up, nor must a killed node's socket.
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

// isChosen returns whether a list of names with commas has this one, or is empty.
func isChosen(list, name string) bool {
	return list == "" || slices.Contains(strings.Split(strings.ToLower(list), ","), strings.ToLower(name))
}

// exit ends all processes and deletes the temporary directory before this program ends.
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

// column is a system to measure and its column of the table.
type column struct {
	name string
	system
	figures figures
}

// figures are the measured values of one system. A figure that was not measured has no entry.
type figures map[*figure]float64

// columns returns the systems to measure.
func columns() []column {
	all := []column{
		{"Roster", &roster{program: program}, figures{}},
		{"secured", &securedRoster{roster{program: program}}, figures{}},
		{"before", &roster{program: earlierProgram}, figures{}},
		{"etcd", etcd{}, figures{}},
		{"ZooKeeper", zookeeper{}, figures{}},
		{"floor", &floor{}, figures{}},
	}
	return slices.DeleteFunc(all, func(one column) bool {
		return !isChosen(*only, one.name) || one.name == "before" && earlierProgram == ""
	})
}

// compare measures the systems and prints the table. It returns false if something has failed.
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

func measure(one column, run func(*cluster, figures) error) error {
	c, err := startCluster(one.system)
	if err != nil {
		return err
	}
	defer c.stop()
	return run(c, one.figures)
}
