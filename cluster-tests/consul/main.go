// Checks a node with HashiCorp's client for Consul: what the client reads, and that its watches report each change.
// Its argument is the address of a new node.
package main

import (
	"bytes"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/api/watch"
)

// Maximum time to wait for a condition, or for the report of a change.
const patience = 30 * time.Second

func main() {
	log.SetFlags(0)
	must(check(os.Args[1]))
}

func check(address string) error {
	roster := node{"http://" + address}
	client, err := api.NewClient(&api.Config{Address: address})
	if err != nil {
		return err
	}
	for _, step := range []struct {
		name string
		run  func(node, *api.Client) error
	}{
		{"lists have the instances, their tags and their checks", lists},
		{"watches report instances that come, change and die", watches},
		{"a blocked query does not notice other apps", otherApps},
		{"a change reaches all of many blocked queries", manyReaders},
		{"registrations are rejected with an explanation", rejections},
	} {
		if err := step.run(roster, client); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
		log.Printf("%s: ok", step.name)
	}
	return nil
}

func lists(roster node, client *api.Client) error {
	record := `{"ip":"10.0.0.1","port":8080,"ttl":"1h","weight":3,"tags":["blue","traefik.enable=true"],"metadata":{"build":"47"}}`
	for _, id := range []string{"a", "b", "c"} {
		if err := roster.call("PUT", "/v1/apps/cart/instances/"+id, record); err != nil {
			return err
		}
	}
	for id, state := range map[string]string{"b": "draining", "c": "maintenance"} {
		if err := roster.call("PUT", "/v1/apps/cart/instances/"+id+"/override", `{"state":"`+state+`"}`); err != nil {
			return err
		}
	}
	services, meta, err := client.Catalog().Services(nil)
	if err != nil {
		return err
	}
	if meta.LastIndex == 0 || !meta.KnownLeader || !slices.Equal(services["cart"], []string{"blue", "traefik.enable=true"}) {
		return fmt.Errorf("services: %v %+v", services, meta)
	}
	found, _, err := client.Health().ServiceMultipleTags("cart", []string{"blue", "traefik.enable=true"}, false, nil)
	if err != nil {
		return err
	}
	var states []string
	for _, one := range found {
		states = append(states, one.Service.ID+" "+one.Checks.AggregatedStatus())
	}
	// The draining instance is not listed.
	if !slices.Equal(states, []string{"a passing", "c maintenance"}) {
		return fmt.Errorf("health of cart: %v", states)
	}
	passing, _, err := client.Health().Service("cart", "", true, nil)
	if err != nil {
		return err
	}
	if len(passing) != 1 || passing[0].Service.Address != "10.0.0.1" || passing[0].Service.Port != 8080 ||
		passing[0].Service.Weights.Passing != 3 || passing[0].Service.Meta["build"] != "47" {
		return fmt.Errorf("passing: %+v", passing)
	}
	flat, _, err := client.Catalog().Service("cart", "red", nil)
	if err != nil || len(flat) != 0 {
		return fmt.Errorf("services with the tag red: %v %v", flat, err)
	}
	self, err := client.Agent().Self()
	if err != nil || self["Config"]["Datacenter"] != "dc1" {
		return fmt.Errorf("agent: %v %v", self, err)
	}
	leader, err := client.Status().Leader()
	if err != nil || !strings.Contains(leader, ":") {
		return fmt.Errorf("leader: %q %v", leader, err)
	}
	return nil
}

func watches(roster node, client *api.Client) error {
	reports := make(chan string, 100)
	for _, parameters := range []map[string]any{
		{"type": "service", "service": "pay"}, {"type": "checks"}, {"type": "services"},
	} {
		plan, err := watch.Parse(parameters)
		if err != nil {
			return err
		}
		plan.Handler = func(_ uint64, found any) { reports <- describe(found) }
		go func() { _ = plan.RunWithClientAndHclog(client, nil) }()
		defer plan.Stop()
	}
	instance := "/v1/apps/pay/instances/a"
	for _, step := range []struct{ method, path, body, service, check, services string }{
		{"", "", "", "instances:", "checks:", "services:"},
		{"PUT", instance, `{"ip":"10.0.0.1","port":1,"ttl":"2s"}`, "instances: a:1", "checks: a", "services: pay"},
		// The instance gets no heartbeats, so it expires.
		{"", "", "", "instances:", "checks:", "services:"},
	} {
		begun := time.Now()
		if step.method != "" {
			if err := roster.call(step.method, step.path, step.body); err != nil {
				return err
			}
		}
		wanted := []string{step.service, step.check, step.services}
		for len(wanted) > 0 {
			select {
			case report := <-reports:
				wanted = slices.DeleteFunc(wanted, func(one string) bool { return one == report })
			case <-time.After(patience):
				return fmt.Errorf("no report %q after %s %s", wanted, step.method, step.path)
			}
		}
		log.Printf("  %q after %.1f s", step.service, time.Since(begun).Seconds())
	}
	return nil
}

// describe formats the result of a watch as a string. It omits the instances of cart, which an earlier step registered.
func describe(found any) string {
	var kind string
	var names []string
	switch found := found.(type) {
	case []*api.ServiceEntry:
		kind = "instances:"
		for _, one := range found {
			names = append(names, fmt.Sprintf("%s:%d", one.Service.ID, one.Service.Port))
		}
	case []*api.HealthCheck:
		kind = "checks:"
		for _, one := range found {
			if one.ServiceName != "cart" {
				names = append(names, one.ServiceID)
			}
		}
	case map[string][]string:
		kind = "services:"
		for name := range found {
			if name != "cart" {
				names = append(names, name)
			}
		}
	}
	return strings.Join(append([]string{kind}, names...), " ")
}

func otherApps(roster node, client *api.Client) error {
	_, before, err := client.Health().Service("cart", "", false, nil)
	if err != nil {
		return err
	}
	returned := make(chan *api.QueryMeta, 1)
	go func() {
		blocking := api.QueryOptions{WaitIndex: before.LastIndex, WaitTime: 2 * time.Second}
		_, after, _ := client.Health().Service("cart", "", false, &blocking)
		returned <- after
	}()
	for changes := 0; ; changes++ {
		select {
		case after := <-returned:
			if after == nil || after.LastIndex != before.LastIndex || changes == 0 {
				return fmt.Errorf("%+v became %+v after %d changes of another app", before, after, changes)
			}
			return nil
		default:
			if err := roster.call("PUT", "/v1/apps/other/instances/a", `{"ip":"10.0.0.2","port":1,"ttl":"1h"}`); err != nil {
				return err
			}
		}
	}
}

func manyReaders(roster node, client *api.Client) error {
	const readers = 500
	listed, before, err := client.Health().Service("cart", "", false, nil)
	if err != nil {
		return err
	}
	results := make(chan error, readers)
	for reader := range readers {
		go func() {
			blocking := api.QueryOptions{WaitIndex: before.LastIndex}
			// Listing the checks of all apps takes a different code path in the node than listing one app's instances.
			if reader%2 == 0 {
				found, _, err := client.Health().Service("cart", "", false, &blocking)
				if err == nil && len(found) != len(listed)+1 {
					err = fmt.Errorf("%d instances", len(found))
				}
				results <- err
				return
			}
			_, all, err := client.Health().State("any", nil)
			if err == nil {
				_, _, err = client.Health().State("any", &api.QueryOptions{WaitIndex: all.LastIndex})
			}
			results <- err
		}()
	}
	if err := eventually("all queries block", func() bool { return len(results) > 0 || roster.watchers() >= readers }); err != nil {
		return err
	}
	if err := roster.call("PUT", "/v1/apps/cart/instances/d", `{"ip":"10.0.0.1","port":1}`); err != nil {
		return err
	}
	for range readers {
		if err := <-results; err != nil {
			return err
		}
	}
	return nil
}

func rejections(_ node, client *api.Client) error {
	err := client.Agent().ServiceRegister(&api.AgentServiceRegistration{Name: "pay"})
	if err == nil || !strings.Contains(err.Error(), "docs/guides/from-consul.md") {
		return fmt.Errorf("registration: %v", err)
	}
	if _, _, err := client.PreparedQuery().List(nil); err == nil {
		return fmt.Errorf("prepared queries, which are not supported, have no error")
	}
	return nil
}

// node is a Roster node. Its field is the address of the API.
type node struct{ base string }

func (n node) call(method, path, body string) error {
	request, err := http.NewRequest(method, n.base+path, bytes.NewBufferString(body))
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode >= 300 {
		return fmt.Errorf("%s %s: %s", method, path, response.Status)
	}
	return nil
}

// watchers returns the number of watches and blocked queries on the node.
func (n node) watchers() (count int) {
	response, err := http.Get(n.base + "/metrics")
	if err != nil {
		return 0
	}
	defer response.Body.Close()
	metrics, _ := io.ReadAll(response.Body)
	_, value, _ := strings.Cut(string(metrics), "\nroster_watchers ")
	_, _ = fmt.Sscan(value, &count)
	return count
}

func eventually(what string, condition func() bool) error {
	for begun := time.Now(); !condition(); time.Sleep(50 * time.Millisecond) {
		if time.Since(begun) > patience {
			return fmt.Errorf("not in time: %s", what)
		}
	}
	return nil
}

func must(err error) {
	if err != nil {
		log.Fatalf("consul: %v", err)
	}
}
