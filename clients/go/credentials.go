package roster

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

// credentials holds the token, and an HTTP transport that trusts the configured CAs.
type credentials struct {
	caFile, tokenFile string
	token             atomic.Pointer[string]
	transport         atomic.Pointer[http.Transport]
	// True from when a node rejects the token until a node that is current with the leader accepts it.
	isRejected atomic.Bool
}

func readCredentials(config Config) (*credentials, error) {
	c := &credentials{caFile: config.CAFile, tokenFile: config.TokenFile}
	c.token.Store(&config.Token)
	return c, errors.Join(c.readToken(), c.readCAs())
}

func (c *credentials) hasToken() bool { return *c.token.Load() != "" }

func (c *credentials) readToken() error {
	if c.tokenFile == "" {
		return nil
	}
	content, err := os.ReadFile(c.tokenFile)
	token := strings.TrimSpace(string(content))
	// Error messages must not reveal the token.
	switch {
	case err != nil && strings.HasPrefix(c.tokenFile, "rst_"):
		return errors.New("roster: TokenFile is a token, not a path; use Token")
	case err != nil:
		return fmt.Errorf("roster: cannot read the token: %w", err)
	case token == "" || strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }):
		return fmt.Errorf("roster: %s does not contain a token; expected a single word that begins with rst_", c.tokenFile)
	}
	c.token.Store(&token)
	return nil
}

func (c *credentials) readCAs() error {
	trust := &tls.Config{}
	if c.caFile != "" {
		content, err := os.ReadFile(c.caFile)
		if err != nil {
			return fmt.Errorf("roster: cannot read the CAs: %w", err)
		}
		if trust.RootCAs = x509.NewCertPool(); !trust.RootCAs.AppendCertsFromPEM(content) {
			return fmt.Errorf("roster: %s contains no certificate in PEM format", c.caFile)
		}
	}
	// With HTTP/1.1, cancelling a request closes its connection, which the node notices.
	next := &http.Transport{TLSClientConfig: trust, MaxIdleConnsPerHost: 8, IdleConnTimeout: time.Minute}
	if former := c.transport.Swap(next); former != nil {
		former.CloseIdleConnections()
	}
	return nil
}

// send sends a request with the token, without following redirects. If the node rejects the token, send reloads the
// token file. If the node's certificate is not trusted, send reloads the CA file. The result "again" is true if a retry
// may now succeed. A file that cannot be read, for example while it is being replaced, is ignored.
func (c *credentials) send(request *http.Request) (response *http.Response, again bool, err error) {
	token, transport := *c.token.Load(), c.transport.Load()
	if token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	response, err = transport.RoundTrip(request)
	if err != nil {
		// The other idle connections have probably died, too.
		transport.CloseIdleConnections()
		return nil, isUntrusted(err) && c.caFile != "" && c.readCAs() == nil, err
	}
	isRejected := response.StatusCode == http.StatusUnauthorized || response.StatusCode == http.StatusForbidden
	return response, isRejected && c.readToken() == nil && *c.token.Load() != token, nil
}

func isUntrusted(err error) bool { return errors.As(err, new(*tls.CertificateVerificationError)) }

func wasNotSent(err error) bool {
	var failure *net.OpError
	return isUntrusted(err) || errors.As(err, &failure) && failure.Op == "dial"
}
