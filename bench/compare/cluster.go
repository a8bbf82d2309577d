package main

import (
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
)

// maxWait is the maximum time for nodes to start or to accept writes.
const maxWait = time.Minute

// cluster is a three-node cluster of one of the compared systems. Its data is in a temporary directory.
type cluster struct {
	system
	// nodes lists the leader first, once all nodes are healthy.
	nodes []*node
}

type node struct {
	number    int
	directory string
	// Addresses for clients, for other nodes, and for leader elections. Only ZooKeeper uses the election address.
	client, peer, election string
	process                *process
}

func (n *node) log() string { return n.directory + ".log" }

// startCluster starts three new nodes and waits until all are healthy.
func startCluster(s system) (*cluster, error) {
	c := &cluster{system: s}
	addresses, err := freeAddresses(9)
	if err != nil {
		return nil, err
	}
	for i := range 3 {
		directory, err := os.MkdirTemp(*work, "node-")
		if err != nil {
			return nil, err
		}
		own := addresses[3*i:]
		n := node{number: i + 1, directory: directory, client: own[0], peer: own[1], election: own[2]}
		c.nodes = append(c.nodes, &n)
	}
	if err := c.startAll(); err != nil {
		c.stop()
		return nil, err
	}
	return c, nil
}

// startAll starts the nodes that are not running and waits until all are healthy.
func (c *cluster) startAll() error {
	for _, n := range c.nodes {
		if n.process == nil {
			if err := c.start(n); err != nil {
				return err
			}
		}
	}
	for _, n := range c.nodes {
		for begun := time.Now(); ; time.Sleep(20 * time.Millisecond) {
			err := c.within(5*time.Second, n, connection.check)
			if err == nil {
				break
			}
			if time.Since(begun) > maxWait || n.process.hasEnded() {
				text, _ := os.ReadFile(n.log())
				return fmt.Errorf("node %d is not ready: %w\n%s", n.number, err, text)
			}
		}
	}
	if secured, ok := c.system.(*securedRoster); ok {
		if err := secured.createToken(c.nodes[0]); err != nil {
			return err
		}
	}
	for begun := time.Now(); time.Since(begun) < maxWait; time.Sleep(20 * time.Millisecond) {
		for i, n := range c.nodes {
			if c.isLeader(n.client) {
				c.nodes[0], c.nodes[i] = n, c.nodes[0]
				return nil
			}
		}
	}
	return errors.New("no node is the leader")
}

// start starts a node without waiting until it is healthy.
func (c *cluster) start(n *node) error {
	command, err := c.command(n, c.nodes)
	if err != nil {
		return err
	}
	output, err := os.OpenFile(n.log(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer output.Close()
	started := exec.Command(command[0], command[1:]...)
	started.Stdout, started.Stderr = output, output
	// The caller's environment must not configure the node.
	started.Env = []string{"PATH=" + os.Getenv("PATH")}
	n.process, err = startProcess(started)
	return err
}

func (c *cluster) kill(n *node) {
	n.process.kill()
	n.process = nil
}

// stop kills all nodes and deletes their data.
func (c *cluster) stop() {
	for _, n := range c.nodes {
		if n.process != nil {
			c.kill(n)
		}
		_ = os.RemoveAll(n.directory)
		_ = os.Remove(n.log())
	}
}

// open connects to a node.
func (c *cluster) open(n *node) (connection, error) {
	// Try the port first, because some clients wait before they retry a refused connection.
	probe, err := net.Dial("tcp", n.client)
	if err != nil {
		return nil, err
	}
	probe.Close()
	return c.connect(n.client)
}

// within runs an operation on a new connection, and gives up after the timeout.
func (c *cluster) within(limit time.Duration, n *node, run func(connection) error) error {
	done := make(chan error, 1)
	go func() {
		one, err := c.open(n)
		if err == nil {
			err = run(one)
			one.close()
		}
		done <- err
	}()
	select {
	case err := <-done:
		return err
	case <-time.After(limit):
		return errors.New("no response in time")
	}
}

// waitUntilIdle waits until the nodes have finished earlier work, but no longer than 10 seconds.
func (c *cluster) waitUntilIdle() {
	const sampleTime = 500 * time.Millisecond
	for begun := time.Now(); time.Since(begun) < 10*time.Second; {
		before := c.cpu()
		time.Sleep(sampleTime)
		if c.cpu()-before < 0.1*sampleTime.Seconds() {
			return
		}
	}
}

// cpu returns the user and system time of all nodes in seconds.
func (c *cluster) cpu() float64 {
	ticks := 0
	for _, n := range c.nodes {
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", n.process.pid()))
		// The command name is in parentheses. utime and stime are the 12th and 13th fields after it.
		fields := strings.Fields(string(text[strings.LastIndex(string(text), ")")+1:]))
		for i := 11; i < min(13, len(fields)); i++ {
			count, _ := strconv.Atoi(fields[i])
			ticks += count
		}
	}
	// The times in /proc are in ticks of 1/100 second.
	return float64(ticks) / 100
}

// residentMemory returns the resident memory of a process in bytes.
func residentMemory(pid int) (float64, error) {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(text), "VmRSS:")
	var kib float64
	_, err = fmt.Sscan(rest, &kib)
	return kib * 1024, err
}

// mean returns the mean over all nodes.
func (c *cluster) mean(of func(pid int) (float64, error)) (float64, error) {
	sum := 0.0
	for _, n := range c.nodes {
		one, err := of(n.process.pid())
		if err != nil {
			return 0, err
		}
		sum += one
	}
	return sum / float64(len(c.nodes)), nil
}

func freeAddresses(count int) ([]string, error) {
	var addresses []string
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses, nil
}

// process is a child process. The kernel kills it when the benchmark exits.
type process struct {
	command *exec.Cmd
	ended   chan struct{}
}

// processes lists all child processes that were started. `exit` locks the mutex and never unlocks
// it, so that no further process can start.
var processes struct {
	sync.Mutex
	all []*process
}

// startProcess starts a child process. Only the main thread may call it, because the kernel kills the
// process when the thread that started it exits.
func startProcess(command *exec.Cmd) (*process, error) {
	processes.Lock()
	defer processes.Unlock()
	// Give the child a process group of its own, so that Ctrl-C signals only this process, which
	// then kills the child itself.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := command.Start(); err != nil {
		return nil, err
	}
	p := &process{command, make(chan struct{})}
	go func() {
		_ = command.Wait()
		close(p.ended)
	}()
	processes.all = append(processes.all, p)
	return p, nil
}

func (p *process) pid() int { return p.command.Process.Pid }

func (p *process) hasEnded() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

func (p *process) kill() {
	if !p.hasEnded() {
		_ = syscall.Kill(-p.pid(), syscall.SIGKILL)
		<-p.ended
	}
}

// runTool runs a command that builds or installs something.
func runTool(directory, name string, arguments ...string) error {
	log.Printf("%s %s", name, strings.Join(arguments, " "))
	command := exec.Command(name, arguments...)
	command.Dir = directory
	command.Stdout, command.Stderr = os.Stderr, os.Stderr
	tool, err := startProcess(command)
	if err != nil {
		return err
	}
	<-tool.ended
	if !command.ProcessState.Success() {
		return fmt.Errorf("%s: %s", name, command.ProcessState)
	}
	return nil
}
