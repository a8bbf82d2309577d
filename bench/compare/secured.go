package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// securedRoster is Roster with TLS on both ports, and with a token in every request.
type securedRoster struct{ roster }

func certs(name string) string { return filepath.Join(*work, "certs", name) }

func (s *securedRoster) install(source string) error {
	if err := s.roster.install(source); err != nil {
		return err
	}
	err := runTool(*work, s.binary, "cert", "create", certs(""), "1=127.0.0.1", "2=127.0.0.1", "3=127.0.0.1")
	if err != nil {
		return err
	}
	authority, err := os.ReadFile(certs("ca.crt"))
	s.tls = &tls.Config{RootCAs: x509.NewCertPool()}
	s.tls.RootCAs.AppendCertsFromPEM(authority)
	return err
}

func (s *securedRoster) command(n *node, all []*node) ([]string, error) {
	command, err := s.roster.command(n, all)
	return append(command, "--certs", certs(fmt.Sprint(n.number))), err
}

// createToken creates a token through a node's admin socket. The user who owns the node's data directory has access to
// that socket.
func (s *securedRoster) createToken(n *node) error {
	name := fmt.Sprint("bench-", time.Now().UnixMilli())
	err := runTool(*work, "env", "ROSTER_DATA_DIR="+n.directory, s.binary,
		"token", "create", name, "--grant", "admin *", "--out", name)
	if err != nil {
		return err
	}
	token, err := os.ReadFile(filepath.Join(*work, name))
	s.token = strings.TrimSpace(string(token))
	return err
}
