package main

import (
	"fmt"
	"path/filepath"
	"strings"
)

// floor runs floor/floor.c, a minimal server that receives the same requests as Roster.
type floor struct{ roster }

func (f *floor) install(source string) error {
	f.binary = filepath.Join(*work, "floor")
	return runTool(source, "cc", "-O2", "-o", f.binary, "floor/floor.c")
}

func (f *floor) command(n *node, all []*node) ([]string, error) {
	port := func(address string) string { return address[strings.LastIndex(address, ":")+1:] }
	command := []string{f.binary, port(n.client), filepath.Join(n.directory, "log"), fmt.Sprint(n.number)}
	for _, one := range all {
		command = append(command, port(one.peer))
	}
	return command, nil
}
