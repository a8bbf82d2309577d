package main

import (
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/go-zookeeper/zk"
)

// zookeeper runs ZooKeeper as one of the compared systems. Each instance is an ephemeral znode under its app's znode,
// as in Curator's service discovery.
type zookeeper struct{}

func jars() string { return filepath.Join(*work, "jars") }

func (zookeeper) install(source string) error {
	return runTool(source, "mvn", "--quiet", "--batch-mode", "dependency:copy-dependencies",
		"-DoutputDirectory="+jars())
}

func (zookeeper) command(n *node, all []*node) ([]string, error) {
	host, port, _ := net.SplitHostPort(n.client)
	settings := []string{"dataDir=" + n.directory, "clientPortAddress=" + host, "clientPort=" + port,
		"tickTime=2000", "initLimit=10", "syncLimit=5", "maxClientCnxns=0", "admin.enableServer=false"}
	for _, one := range all {
		_, election, _ := net.SplitHostPort(one.election)
		settings = append(settings, fmt.Sprintf("server.%d=%s:%s", one.number, one.peer, election))
	}
	file, id := filepath.Join(n.directory, "zoo.cfg"), filepath.Join(n.directory, "myid")
	if err := os.WriteFile(file, []byte(strings.Join(settings, "\n")), 0o600); err != nil {
		return nil, err
	}
	if err := os.WriteFile(id, fmt.Append(nil, n.number), 0o600); err != nil {
		return nil, err
	}
	// -XX:-UsePerfData turns off the JVM's performance data file, which a killed JVM would leave
	// behind.
	return []string{"java", "-Xmx512m", "-XX:-UsePerfData", "-cp", jars() + "/*",
		"org.apache.zookeeper.server.quorum.QuorumPeerMain", file}, nil
}

func (zookeeper) connect(address string) (connection, error) {
	// By default, each connection has two buffers of 1.5 MiB.
	const buffer = 64 << 10
	session, events, err := zk.Connect([]string{address}, liveTTL, zk.WithLogger(silent{}),
		zk.WithMaxBufferSize(buffer), zk.WithMaxConnBufferSize(buffer))
	if err != nil {
		return nil, err
	}
	for event := range events {
		switch event.State {
		case zk.StateHasSession:
			return zookeeperConnection{session}, nil
		case zk.StateDisconnected:
			go session.Close()
			return nil, errors.New("no session")
		}
	}
	return nil, errors.New("no session")
}

func (zookeeper) isLeader(address string) bool {
	connected, err := net.Dial("tcp", address)
	if err != nil {
		return false
	}
	defer connected.Close()
	_, _ = connected.Write([]byte("srvr"))
	response, _ := io.ReadAll(connected)
	return strings.Contains(string(response), "Mode: leader")
}

// memory returns the size of all objects on the JVM's heap after a full garbage collection. The
// process's resident memory is not used, since it is mostly garbage.
func (zookeeper) memory(pid int) (float64, error) {
	// The JVM creates this socket for jcmd, and would leave it behind when it is killed.
	defer os.Remove(fmt.Sprintf("/tmp/.java_pid%d", pid))
	histogram, err := exec.Command("jcmd", fmt.Sprint(pid), "GC.class_histogram").Output()
	if err != nil {
		return 0, fmt.Errorf("jcmd: %w: %s", err, histogram)
	}
	words := strings.Fields(string(histogram))
	return strconv.ParseFloat(words[len(words)-1], 64)
}

type silent struct{}

func (silent) Printf(string, ...any) {}

type zookeeperConnection struct{ *zk.Conn }

func (c zookeeperConnection) check() error {
	_, err := c.Sync("/")
	return err
}

func (c zookeeperConnection) register(app, id string) error {
	data := []byte("{" + fields(app, shortMetadata) + "}")
	_, err := c.Create("/"+app+"/"+id, data, zk.FlagEphemeral, zk.WorldACL(zk.PermAll))
	if errors.Is(err, zk.ErrNoNode) {
		if err := c.create(app); err != nil {
			return err
		}
		return c.register(app, id)
	}
	return err
}

// create creates the znode of an app if it does not exist.
func (c zookeeperConnection) create(app string) error {
	_, err := c.Create("/"+app, nil, zk.FlagPersistent, zk.WorldACL(zk.PermAll))
	if errors.Is(err, zk.ErrNodeExists) {
		return nil
	}
	return err
}

func (c zookeeperConnection) deregister(app, id string) error {
	return c.Delete("/"+app+"/"+id, -1)
}

func (zookeeperConnection) heartbeat(string, string) error { return errors.ErrUnsupported }

func (c zookeeperConnection) list(app string) error {
	if _, err := c.Sync("/" + app); err != nil {
		return err
	}
	_, err := c.read(app)
	return err
}

// read reads all instances of an app and returns their number.
func (c zookeeperConnection) read(app string) (int, error) {
	children, _, err := c.Children("/" + app)
	if err != nil {
		return 0, err
	}
	for _, id := range children {
		if _, _, err := c.Get("/" + app + "/" + id); err != nil {
			return 0, err
		}
	}
	return len(children), nil
}

func (c zookeeperConnection) watch(app string, changed func(int)) error {
	if err := c.create(app); err != nil {
		return err
	}
	known, _, events, err := c.ChildrenW("/" + app)
	if err != nil {
		return err
	}
	go func() {
		for {
			<-events
			before := len(known)
			if known, _, events, err = c.ChildrenW("/" + app); err != nil {
				return
			}
			changed(max(len(known)-before, before-len(known)))
		}
	}()
	return nil
}

// fill registers all instances of an app as persistent znodes, so that they outlive this
// connection's session.
func (c zookeeperConnection) fill(app int) error {
	if err := c.create(fleetApp(app)); err != nil {
		return err
	}
	var instances []any
	for number := app * perApp; number < (app+1)*perApp; number++ {
		instances = append(instances, &zk.CreateRequest{
			Path: fmt.Sprintf("/%s/%d", fleetApp(app), number),
			Data: []byte("{" + fields(fleetApp(app), metadata(number)) + "}"),
			Acl:  zk.WorldACL(zk.PermAll),
		})
	}
	for some := range slices.Chunk(instances, 100) {
		if _, err := c.Multi(some...); err != nil {
			return err
		}
	}
	return nil
}

func (c zookeeperConnection) listFleet() (int, error) { return countFleet(fleetApps, c.read) }

// close closes the connection in the background, because closing takes a second if the node is down.
func (c zookeeperConnection) close() { go c.Close() }
