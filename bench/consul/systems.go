package main

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// system is a cluster of three servers with default settings, without TLS.
type system struct {
	name    string
	servers []*exec.Cmd
	// startAgent starts an agent that serves Consul's API at agentAddress.
	startAgent   func(round int) *exec.Cmd
	agentAddress string
	// times has the CPU time per operation of each workload, for each round.
	times map[string][]time.Duration
}

// address returns a loopback address for a process of a system.
func address(system, process int) string { return fmt.Sprintf("127.73.%d.%d", system, process) }

func startConsul() *system {
	member := func(bind, client string, more ...string) *exec.Cmd {
		// By default, Consul allows a client 200 connections.
		settings := fmt.Sprintf("disable_update_check = true\nlimits { http_max_conns_per_client = %d }", 2*watchers)
		arguments := []string{"agent", "-node", strings.ReplaceAll(bind, ".", "-"), "-bind", bind, "-client", client,
			"-data-dir", dataDirectory(), "-retry-join", address(0, 1), "-retry-interval", "1s", "-hcl", settings}
		return start("consul", append(arguments, more...)...)
	}
	consul := &system{name: "Consul", agentAddress: address(0, 100) + ":8500", times: map[string][]time.Duration{}}
	for node := 1; node <= 3; node++ {
		consul.servers = append(consul.servers, member(address(0, node), address(0, node), "-server", "-bootstrap-expect", "3"))
	}
	consul.startAgent = func(round int) *exec.Cmd { return member(address(0, 100+round), address(0, 100)) }
	return consul
}

func startRoster(number int, binary string) *system {
	roster := &system{name: binary, agentAddress: address(number, 100) + ":8500", times: map[string][]time.Duration{}}
	var members, endpoints []string
	for node := 1; node <= 3; node++ {
		members = append(members, fmt.Sprintf("%d=%s:7501", node, address(number, node)))
		endpoints = append(endpoints, address(number, node)+":7401")
	}
	for node := 1; node <= 3; node++ {
		roster.servers = append(roster.servers, start(binary, "serve", "--node-id", fmt.Sprint(node), "--listen", endpoints[node-1],
			"--peer-listen", address(number, node)+":7501", "--cluster", strings.Join(members, ","), "--data-dir", dataDirectory()))
	}
	// Each node is the agent's first choice equally often.
	roster.startAgent = func(round int) *exec.Cmd {
		order := slices.Concat(endpoints[round%3:], endpoints[:round%3])
		return start("env", "ROSTER_SHUFFLE_ENDPOINTS=false", binary, "agent", "--endpoint", strings.Join(order, ","),
			"--listen", roster.agentAddress, "--hostname", fmt.Sprint("host-", round), "--data-dir", dataDirectory())
	}
	return roster
}

func dataDirectory() string { return must(os.MkdirTemp("", "data-")) }

// start starts a process that ends with this one. Its output goes to a temporary file.
func start(program string, arguments ...string) *exec.Cmd {
	process := exec.Command(program, arguments...)
	log := must(os.CreateTemp("", "*.log"))
	process.Stdout, process.Stderr = log, log
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return must(process, process.Start())
}

func stop(processes ...*exec.Cmd) {
	for _, process := range processes {
		must(0, process.Process.Signal(syscall.SIGTERM))
		_ = process.Wait()
	}
}

// cpuTime returns the user and system CPU time of these processes, including threads that have ended.
func cpuTime(processes []*exec.Cmd) (sum time.Duration) {
	for _, process := range processes {
		// This is the id that clock_getcpuclockid(3) returns.
		clock := ^process.Process.Pid<<3 | 2
		var now unix.Timespec
		must(0, unix.ClockGettime(int32(clock), &now))
		sum += time.Duration(now.Nano())
	}
	return sum
}
