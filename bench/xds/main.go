// Compares the agent's xDS server with one built on go-control-plane's snapshot cache. They are measured one at a time.
//
//	go run -C bench/xds . "$PWD/target/release/roster"
package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	core "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discovery "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"github.com/envoyproxy/go-control-plane/pkg/resource/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/xds"
)

const (
	streams, instances = 200, 100
	rounds, changes    = 3, 200
	// pause is the time between two changes, so that each is measured in isolation.
	pause = 50 * time.Millisecond
)

var plain = grpc.WithTransportCredentials(insecure.NewCredentials())

func main() {
	if len(os.Args) != 2 {
		log.Fatal("expected the path of the roster binary as the only argument")
	}
	if os.Args[1] == "rival" {
		serveSnapshots()
	}
	roster, data := os.Args[1], must(os.MkdirTemp("", "roster-xds-"))
	defer os.RemoveAll(data)
	dev, node := start(`http://([\d.:]+)(?s:.*)Stop with`, roster, "dev", "--api-port=0", "--no-agent", "--log=warn", "--data-dir="+data+"/nodes")
	defer stop(dev)
	register := func(app string, id, port, weight int) {
		url := fmt.Sprintf("http://%s/v1/apps/%s/instances/%d", node, app, id)
		body := fmt.Sprintf(`{"ip":"127.0.0.%d","port":%d,"weight":%d,"zone":"a","ttl":"1h"}`, id, port, weight)
		request := must(http.NewRequest("PUT", url, strings.NewReader(body)))
		request.Header.Set("Content-Type", "application/json")
		response := must(http.DefaultClient.Do(request))
		if text := must(io.ReadAll(response.Body)); response.StatusCode >= 300 {
			log.Fatalf("%s: %s", url, text)
		}
	}
	for id := 1; id <= instances; id++ {
		register("pay", id, 80, 1)
	}
	agent, ours := start(`serving xDS address=(\S+)\n`, roster, "agent", "--endpoint="+node, "--no-listen", "--xds=127.0.0.1:0", "--data-dir="+data+"/agent")
	defer stop(agent)
	rival, theirs := start(`(\S+)\n`, must(os.Executable()), "rival")
	defer stop(rival)

	servers := []struct {
		name   string
		pid    int
		got    <-chan int
		change func(weight int)
	}{
		{"Roster's agent", agent.Process.Pid, subscribe(ours), func(weight int) { register("pay", 1, 80, weight) }},
		{"go-control-plane", rival.Process.Pid, subscribe(theirs), func(int) { must(0, rival.Process.Signal(syscall.SIGUSR1)) }},
	}
	fmt.Printf("| %d streams, %d instances | bytes of a list | CPU per change, ms | until all have it: median, ms | 99th percentile |\n|---|---|---|---|---|\n", streams, instances)
	for range rounds {
		for _, server := range servers {
			bytes, before := 0, cpuTime(server.pid)
			median, tail := timed(changes, func(number int) {
				server.change(2 + number%2)
				for range streams {
					bytes = <-server.got
				}
			})
			fmt.Printf("| %s | %d | %.2f | %.1f | %.1f |\n", server.name, bytes, ms(cpuTime(server.pid)-before)/changes, median, tail)
		}
	}
	median, tail := untilCalled(roster, ours, func(port int) { register("cart", 1, port, 1) })
	fmt.Printf("\nFrom the start of a write until gRPC for Go has called the new address: median %.1f ms, 99th percentile %.1f ms\n", median, tail)
}

// subscribe opens the xDS streams, each on its own connection, and waits for their first endpoint lists. The returned
// channel receives the size of each subsequent endpoint list.
func subscribe(address string) <-chan int {
	got := make(chan int, streams)
	for range streams {
		client := discovery.NewAggregatedDiscoveryServiceClient(must(grpc.NewClient(address, plain)))
		stream := must(client.StreamAggregatedResources(context.Background()))
		request := &discovery.DiscoveryRequest{Node: &core.Node{Id: "shop", Cluster: "shop"}, TypeUrl: resource.EndpointType, ResourceNames: []string{"pay"}}
		go func() {
			for stream.Send(request) == nil {
				response, err := stream.Recv()
				if err != nil {
					return
				}
				request.Node, request.VersionInfo, request.ResponseNonce = nil, response.VersionInfo, response.Nonce
				got <- len(response.Resources[0].Value)
			}
		}()
		<-got
	}
	return got
}

// untilCalled repeatedly moves an app's only instance between two servers, and measures how long a real gRPC channel
// takes to call the new address.
func untilCalled(roster, agent string, move func(port int)) (median, tail float64) {
	var ports [2]int
	for at := range ports {
		listener, server := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
		grpc_health_v1.RegisterHealthServer(server, health.NewServer())
		go server.Serve(listener)
		ports[at] = listener.Addr().(*net.TCPAddr).Port
	}
	bootstrap := must(exec.Command(roster, "agent", "--xds="+agent, "--print-xds-bootstrap").Output())
	resolver := grpc.WithResolvers(must(xds.NewXDSResolverWithConfigForTesting(bootstrap)))
	client := grpc_health_v1.NewHealthClient(must(grpc.NewClient("xds:///cart", plain, resolver)))
	change := func(number int) {
		move(ports[number%2])
		for called := (peer.Peer{}); called.Addr == nil || called.Addr.(*net.TCPAddr).Port != ports[number%2]; {
			must(client.Check(context.Background(), &grpc_health_v1.HealthCheckRequest{}, grpc.Peer(&called)))
		}
	}
	change(1)
	return timed(rounds*changes, change)
}

// timed makes `count` changes, and returns the median and 99th percentile of their durations in milliseconds.
func timed(count int, change func(number int)) (median, tail float64) {
	var times []time.Duration
	for number := range count {
		began := time.Now()
		change(number)
		times = append(times, time.Since(began))
		time.Sleep(pause)
	}
	slices.Sort(times)
	return ms(times[count/2]), ms(times[count*99/100])
}

// start starts a command and waits until its output matches a pattern. It returns the process and the first capture
// group.
func start(pattern string, command ...string) (*exec.Cmd, string) {
	process := exec.Command(command[0], command[1:]...)
	output := must(process.StdoutPipe())
	process.Stderr, process.SysProcAttr = process.Stdout, &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	must(0, process.Start())
	text := ""
	for lines := bufio.NewScanner(output); lines.Scan(); {
		text += lines.Text() + "\n"
		if found := regexp.MustCompile(pattern).FindStringSubmatch(text); found != nil {
			go io.Copy(io.Discard, output)
			return process, found[1]
		}
	}
	log.Fatalf("%s exited:\n%s", command[0], text)
	return nil, ""
}

func stop(process *exec.Cmd) {
	must(0, process.Process.Signal(syscall.SIGTERM))
	_ = process.Wait()
}

// cpuTime returns the user and system CPU time of all threads of a process.
func cpuTime(pid int) (sum time.Duration) {
	for _, file := range must(filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", pid))) {
		var own time.Duration
		text, _ := os.ReadFile(file)
		fmt.Sscan(string(text), &own)
		sum += own
	}
	return sum
}

func ms(span time.Duration) float64 { return span.Seconds() * 1000 }

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
