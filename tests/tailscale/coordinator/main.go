// Runs a coordination server, a relay (DERP) and a STUN server for a tailnet in a lab.
//
// Every node that asks is admitted, and may reach all other nodes. The only argument is the IPv4
// address to listen on. Nodes log in at port 8080 of that address.
package main

import (
	"log"
	"net"
	"net/http"
	"os"
	"testing"

	"tailscale.com/tstest/integration"
	"tailscale.com/tstest/integration/testcontrol"
	"tailscale.com/types/logger"
)

// outsideOfTest lets Tailscale's test helpers run in an ordinary program.
type outsideOfTest struct{ testing.TB }

func (outsideOfTest) Helper()                           {}
func (outsideOfTest) Cleanup(func())                    {}
func (outsideOfTest) Fatal(args ...any)                 { log.Fatal(args...) }
func (outsideOfTest) Fatalf(format string, args ...any) { log.Fatalf(format, args...) }
func (outsideOfTest) Logf(format string, args ...any)   { log.Printf(format, args...) }

func main() {
	if len(os.Args) != 2 {
		log.Fatal("the only argument is the IPv4 address to listen on")
	}
	host := os.Args[1]
	address := net.JoinHostPort(host, "8080")

	server := &testcontrol.Server{
		DERPMap:         integration.RunDERPAndSTUN(outsideOfTest{}, logger.Discard, host),
		ExplicitBaseURL: "http://" + address,
		AllOnline:       true,
	}
	log.Fatal(http.ListenAndServe(address, server))
}
