// A client for the tests of mTLS. It does what the proxy of a client's node does, with go-spiffe and any certificate.
//
//	spiffe ADDRESS SERVER_ID CA_FILE CERTIFICATE_FILE KEY_FILE
//
// It prints its own ID, and the status of the response to a request.
package main

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
)

func main() {
	if len(os.Args) != 6 {
		fmt.Fprintln(os.Stderr, "usage: spiffe ADDRESS SERVER_ID CA_FILE CERTIFICATE_FILE KEY_FILE")
		os.Exit(2)
	}
	if err := call(os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]); err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}

func call(address, server, ca, certificate, key string) error {
	id, err := spiffeid.FromString(server)
	if err != nil {
		return err
	}
	bundle, err := x509bundle.Load(id.TrustDomain(), ca)
	if err != nil {
		return err
	}
	svid, err := x509svid.Load(certificate, key)
	if err != nil {
		return err
	}
	fmt.Println(svid.ID)
	config := tlsconfig.MTLSClientConfig(svid, bundle, tlsconfig.AuthorizeID(id))
	config.NextProtos = []string{"landbridge-mtls/1"}
	// The datapath drops connections from other ports than those of a proxy.
	dialer := net.Dialer{Timeout: 30 * time.Second, LocalAddr: &net.TCPAddr{Port: 61000 + rand.IntN(4000)}}
	connection, err := tls.DialWithDialer(&dialer, "tcp", address, config)
	if err != nil {
		return err
	}
	defer connection.Close()
	fmt.Fprint(connection, "GET / HTTP/1.1\r\nHost: web\r\n\r\n")
	response, err := http.ReadResponse(bufio.NewReader(connection), nil)
	if err != nil {
		return err
	}
	fmt.Println(tls.VersionName(connection.ConnectionState().Version), response.Status)
	return nil
}
