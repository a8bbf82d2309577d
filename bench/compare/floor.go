package main

import (
	"net"
	"path/filepath"
)

// floor is floor/floor.c, which gets the same requests as Roster.
type floor struct{ roster }

func (f *floor) install(source string) error {
	f.program = filepath.Join(*work, "floor")
	return runTool(source, "cc", "-O2", "-o", f.program, "floor/floor.c")
}

func (f *floor) command(n *node, _ []*node) ([]string, error) {
	_, port, err := net.SplitHostPort(n.client)
	return []string{f.program, port}, err
}
