package main

import (
	"context"
	"fmt"
	"hash/fnv"
	"path/filepath"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// etcd runs etcd as one of the compared systems, and calls it through its gRPC API. Each instance is stored as a key
// with its own lease.
type etcd struct{}

func etcdBinary() string { return filepath.Join(*work, "etcd") }

func (etcd) install(source string) error {
	return runTool(source, "go", "build", "-o", etcdBinary(), "go.etcd.io/etcd/server/v3")
}

func (etcd) command(n *node, all []*node) ([]string, error) {
	var members []string
	for _, one := range all {
		members = append(members, fmt.Sprintf("n%d=http://%s", one.number, one.peer))
	}
	client, peer := "http://"+n.client, "http://"+n.peer
	return []string{etcdBinary(), "--name", fmt.Sprintf("n%d", n.number), "--data-dir", n.directory,
		"--listen-client-urls", client, "--advertise-client-urls", client,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
		"--initial-cluster", strings.Join(members, ",")}, nil
}

func (etcd) connect(address string) (connection, error) {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{address}, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	return &etcdConnection{Client: client, leases: pb.NewLeaseClient(client.ActiveConnection())}, nil
}

func (e etcd) isLeader(address string) bool {
	one, err := e.connect(address)
	if err != nil {
		return false
	}
	defer one.close()
	status, err := one.(*etcdConnection).Status(context.Background(), address)
	return err == nil && status.Leader == status.Header.MemberId
}

func (etcd) memory(pid int) (float64, error) { return residentMemory(pid) }

type etcdConnection struct {
	*clientv3.Client
	leases pb.LeaseClient
	// heartbeats is the keep-alive stream; nil until the first heartbeat.
	heartbeats pb.Lease_LeaseKeepAliveClient
}

func (c *etcdConnection) check() error { return c.list("none") }

func key(app, id string) string { return app + "/" + id }

// lease returns the ID of an instance's lease.
func lease(app, id string) clientv3.LeaseID {
	hash := fnv.New64a()
	hash.Write([]byte(key(app, id)))
	return clientv3.LeaseID(hash.Sum64() >> 1)
}

func (c *etcdConnection) put(app, id, metadata string) error {
	value := "{" + fields(app, metadata) + "}"
	// Skip the lease in the single-write benchmark, because granting it would be a second write.
	if app == loneApp {
		_, err := c.Put(c.Ctx(), key(app, id), value)
		return err
	}
	granted := lease(app, id)
	request := pb.LeaseGrantRequest{ID: int64(granted), TTL: ttl(app)}
	if _, err := c.leases.LeaseGrant(c.Ctx(), &request); err != nil {
		return err
	}
	_, err := c.Put(c.Ctx(), key(app, id), value, clientv3.WithLease(granted))
	return err
}

func (c *etcdConnection) register(app, id string) error { return c.put(app, id, shortMetadata) }

func (c *etcdConnection) deregister(app, id string) error {
	_, err := c.Revoke(c.Ctx(), lease(app, id))
	return err
}

func (c *etcdConnection) heartbeat(app, id string) (err error) {
	if c.heartbeats == nil {
		if c.heartbeats, err = c.leases.LeaseKeepAlive(c.Ctx()); err != nil {
			return err
		}
	}
	if err := c.heartbeats.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease(app, id))}); err != nil {
		return err
	}
	response, err := c.heartbeats.Recv()
	if err == nil && response.TTL == 0 {
		err = fmt.Errorf("%s has no lease", key(app, id))
	}
	return err
}

func (c *etcdConnection) list(app string) error {
	_, err := c.Get(c.Ctx(), key(app, ""), clientv3.WithPrefix())
	return err
}

func (c *etcdConnection) watch(app string, changed func(int)) error {
	changes := c.Watch(c.Ctx(), key(app, ""), clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	if created := <-changes; !created.Created {
		return fmt.Errorf("the watch has ended: %v", created.Err())
	}
	go func() {
		for change := range changes {
			changed(len(change.Events))
		}
	}()
	return nil
}

func (c *etcdConnection) fill(app int) error {
	// Write in parallel, because one request at a time would take minutes.
	const writers = 20
	return parallel(writers, func(writer int) error {
		for number := app*perApp + writer; number < (app+1)*perApp; number += writers {
			if err := c.put(fleetApp(app), fmt.Sprint(number), metadata(number)); err != nil {
				return err
			}
		}
		return nil
	})
}

func (c *etcdConnection) listFleet() (int, error) {
	response, err := c.Get(c.Ctx(), "fleet-", clientv3.WithPrefix(), clientv3.WithSerializable())
	if err != nil {
		return 0, err
	}
	return len(response.Kvs), nil
}

func (c *etcdConnection) close() { _ = c.Close() }
