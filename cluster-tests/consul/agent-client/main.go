// A client in Go for cluster-tests/agent.
//
//	go-client resolve DNS_ADDRESS NAME    prints the addresses that Go's resolver finds by SRV
//	go-client register AGENT_ADDRESS      runs through a service's life cycle with HashiCorp's client
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"

	"github.com/hashicorp/consul/api"
)

func main() {
	if os.Args[1] == "resolve" {
		resolve(os.Args[2], os.Args[3])
	} else {
		register(os.Args[2])
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func resolve(server, name string) {
	dial := func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, server)
	}
	resolver := net.Resolver{PreferGo: true, Dial: dial}
	_, records, err := resolver.LookupSRV(context.Background(), "", "", name)
	must(err)
	for _, record := range records {
		addresses, err := resolver.LookupHost(context.Background(), record.Target)
		must(err)
		fmt.Printf("%s:%d\n", addresses[0], record.Port)
	}
}

// register prints each status that a blocking query sees.
func register(address string) {
	client, err := api.NewClient(&api.Config{Address: address})
	must(err)
	agent, index, last := client.Agent(), uint64(0), "none"
	after := func(err error) {
		must(err)
		for {
			entries, meta, err := client.Health().Service("go", "blue", false, &api.QueryOptions{WaitIndex: index})
			must(err)
			index = meta.LastIndex
			status := "none"
			if len(entries) > 0 {
				status = entries[0].Service.ID + " " + entries[0].Checks.AggregatedStatus()
			}
			if status != last {
				last = status
				fmt.Println(status)
				return
			}
		}
	}
	check := &api.AgentServiceCheck{TTL: "1h"}
	after(agent.ServiceRegister(&api.AgentServiceRegistration{Name: "go", ID: "go/1", Port: 80, Tags: []string{"blue"}, Check: check}))
	after(agent.UpdateTTL("service:go/1", "fine", api.HealthPassing))
	after(agent.EnableServiceMaintenance("go/1", "disk"))
	after(agent.DisableServiceMaintenance("go/1"))
	after(agent.ServiceDeregister("go/1"))
}
