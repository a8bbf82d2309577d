package main

import (
	"bufio"
	"bytes"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
)

// roster runs Roster as one of the compared systems, and calls it through its REST API.
type roster struct {
	// binary is the path of the server's binary. If it is empty, install builds one.
	binary string
	// tls and token are set if the nodes are secured.
	tls   *tls.Config
	token string
}

// fleetReaders is the number of goroutines that listFleet uses to read instance lists in parallel.
const fleetReaders = 4

func (r *roster) install(source string) error {
	if r.binary != "" {
		return nil
	}
	root := filepath.Join(source, "../..")
	target := filepath.Join(root, "target")
	r.binary = filepath.Join(target, "release/roster")
	return runTool(root, "cargo", "build", "--release", "--locked", "--target-dir", target)
}

func (r *roster) command(n *node, all []*node) ([]string, error) {
	var members []string
	for _, one := range all {
		members = append(members, fmt.Sprintf("%d=%s", one.number, one.peer))
	}
	return []string{r.binary, "serve", "--node-id", fmt.Sprint(n.number), "--listen", n.client,
		"--peer-listen", n.peer, "--cluster", strings.Join(members, ","), "--data-dir", n.directory}, nil
}

func (r *roster) connect(address string) (connection, error) {
	transport := http.Transport{MaxIdleConnsPerHost: fleetReaders, TLSClientConfig: r.tls}
	base := "http://" + address
	if r.tls != nil {
		base = "https://" + address
	}
	return &rosterConnection{base, r.token, http.Client{Transport: &transport}}, nil
}

func (r *roster) isLeader(address string) bool {
	one, _ := r.connect(address)
	defer one.close()
	var status struct{ Role string }
	reply, err := one.(*rosterConnection).call("GET", "/v1/node", "")
	return err == nil && json.Unmarshal(reply, &status) == nil && status.Role == "leader"
}

func (*roster) memory(pid int) (float64, error) { return residentMemory(pid) }

type rosterConnection struct {
	base   string
	token  string
	client http.Client
}

func (c *rosterConnection) send(method, path, body string) (*http.Response, error) {
	request, err := http.NewRequest(method, c.base+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	if c.token != "" {
		request.Header.Set("Authorization", "Bearer "+c.token)
	}
	if body != "" {
		request.Header.Set("Content-Type", "application/json")
	}
	if strings.HasPrefix(path, "/v1/watch") {
		request.Header.Set("Accept", "application/x-ndjson")
	}
	return c.client.Do(request)
}

func (c *rosterConnection) call(method, path, body string) ([]byte, error) {
	response, err := c.send(method, path, body)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	reply, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= 300 {
		err = fmt.Errorf("%s %s: %s: %s", method, path, response.Status, reply)
	}
	return reply, err
}

func (c *rosterConnection) check() error {
	_, err := c.call("GET", "/readyz", "")
	return err
}

func instance(app, id string) string { return "/v1/apps/" + app + "/instances/" + id }

// incarnations maps each registered instance's URL path to its incarnation number. Roster's clients send this number
// with each heartbeat.
var incarnations sync.Map

func (c *rosterConnection) register(app, id string) error {
	reply, err := c.call("PUT", instance(app, id), "{"+fields(app, shortMetadata)+"}")
	if err != nil {
		return err
	}
	var registered struct{ Incarnation uint64 }
	err = json.Unmarshal(reply, &registered)
	incarnations.Store(instance(app, id), registered.Incarnation)
	return err
}

func (c *rosterConnection) deregister(app, id string) error {
	_, err := c.call("DELETE", instance(app, id), "")
	return err
}

func (c *rosterConnection) heartbeat(app, id string) error {
	path := instance(app, id)
	incarnation, _ := incarnations.Load(path)
	_, err := c.call("PUT", fmt.Sprintf("%s/heartbeat?incarnation=%d", path, incarnation), "")
	return err
}

func (c *rosterConnection) list(app string) error {
	_, err := c.call("GET", "/v1/apps/"+app+"/instances?limit=10000", "")
	return err
}

func (c *rosterConnection) watch(app string, changed func(int)) error {
	response, err := c.send("GET", "/v1/watch?kind=instance&app="+app, "")
	if err != nil {
		return err
	}
	lines := bufio.NewScanner(response.Body)
	for !strings.Contains(lines.Text(), "initial-state-end") {
		if !lines.Scan() {
			return errors.New("the watch has ended")
		}
	}
	go func() {
		defer response.Body.Close()
		for lines.Scan() {
			line := lines.Text()
			if strings.Contains(line, `"event":"put"`) || strings.Contains(line, `"event":"delete"`) {
				changed(1)
			}
		}
	}()
	return nil
}

func (c *rosterConnection) fill(app int) error {
	const batch = 500
	for first := app * perApp; first < (app+1)*perApp; first += batch {
		var items []string
		for number := first; number < first+batch; number++ {
			items = append(items, fmt.Sprintf(`{"op":"register","app":"%s","id":"%d",%s}`,
				fleetApp(app), number, fields(fleetApp(app), metadata(number))))
		}
		body := `{"items":[` + strings.Join(items, ",") + `]}`
		if _, err := c.call("POST", "/v1/instances:batch", body); err != nil {
			return err
		}
	}
	return nil
}

func (c *rosterConnection) listFleet() (int, error) {
	return countFleet(fleetReaders, func(app string) (int, error) {
		path := fmt.Sprintf("/v1/apps/%s/instances?consistency=stale&limit=%d", app, perApp)
		reply, err := c.call("GET", path, "")
		return bytes.Count(reply, []byte(`"incarnation":`)), err
	})
}

func (c *rosterConnection) close() { c.client.Transport.(*http.Transport).CloseIdleConnections() }
