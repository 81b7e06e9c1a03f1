// Runs the controllers with which cert-manager gets certificates for Gateways from an ACME server.
//
//	cert-manager KUBECONFIG SOLVER_IMAGE NAME_SERVER
//
// cert-manager's own program is in a module that cannot be imported, but its controllers are library packages.
package main

import (
	"context"
	"log"
	"os"
	"time"

	"github.com/cert-manager/cert-manager/pkg/controller"
	"github.com/cert-manager/cert-manager/pkg/logs"

	// Each of these packages registers a controller or an issuer.
	_ "github.com/cert-manager/cert-manager/pkg/controller/acmechallenges"
	_ "github.com/cert-manager/cert-manager/pkg/controller/acmeorders"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificate-shim/gateways"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/acme"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/issuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/acme"
)

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: cert-manager KUBECONFIG SOLVER_IMAGE NAME_SERVER")
	}

	var options controller.ContextOptions
	options.Kubeconfig = os.Args[1]
	options.HTTP01SolverImage = os.Args[2]
	options.HTTP01SolverNameservers = []string{os.Args[3]}
	options.EnableGatewayAPI = true
	options.MaxConcurrentChallenges = 1
	// Despite its name, this is also the interval of the self check for HTTP-01.
	options.DNS01CheckRetryPeriod = 2 * time.Second
	options.CertificateRequestMinimumBackoffDuration = time.Hour
	options.CertificateRequestMaximumBackoffDuration = time.Hour

	background := logs.NewContext(context.Background(), logs.Log)
	factory, err := controller.NewContextFactory(background, options)
	exitOnError(err)

	for _, construct := range controller.Known() {
		instance, err := construct(factory)
		exitOnError(err)

		go func() { exitOnError(instance.Run(1, background)) }()
	}

	// An informer factory starts only the informers that a controller has already asked for.
	shared, err := factory.Build()
	exitOnError(err)
	shared.KubeSharedInformerFactory.Start(nil)
	shared.SharedInformerFactory.Start(nil)
	shared.HTTP01ResourceMetadataInformersFactory.Start(nil)
	shared.GWShared.Start(nil)

	select {}
}

func exitOnError(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
