// Answers one HTTP-01 challenge. cert-manager starts it in a pod, with these flags.
package main

import (
	"context"
	"flag"
	"log"

	"github.com/cert-manager/cert-manager/pkg/issuer/acme/http/solver"
	"github.com/go-logr/logr"
)

func main() {
	var server solver.HTTP01Solver
	flag.IntVar(&server.ListenPort, "listen-port", 0, "TCP port to listen on")
	flag.StringVar(&server.Domain, "domain", "", "host name of the challenge")
	flag.StringVar(&server.Token, "token", "", "last segment of the challenge's path")
	flag.StringVar(&server.Key, "key", "", "body of the response")
	flag.Parse()

	log.Fatal(server.Listen(context.Background(), logr.Discard()))
}
