// Renders a template with consul-template, and again after each change, until it is killed.
//
//	template ADDRESS TEMPLATE FILE
package main

import (
	"log"
	"os"

	"github.com/hashicorp/consul-template/config"
	"github.com/hashicorp/consul-template/manager"
)

func main() {
	settings := config.DefaultConfig().Merge(&config.Config{
		Consul:    &config.ConsulConfig{Address: &os.Args[1]},
		Templates: &config.TemplateConfigs{{Contents: &os.Args[2], Destination: &os.Args[3]}},
	})
	settings.Finalize()
	runner, err := manager.NewRunner(settings, false)
	if err != nil {
		log.Fatal(err)
	}
	go runner.Start()
	log.Fatal(<-runner.ErrCh)
}
