// The conformance suite of the Network Policy API, unmodified, as a program.
package main

import (
	"regexp"
	"testing"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/kubernetes/scheme"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/client/config"
	"sigs.k8s.io/network-policy-api/apis/v1beta1"
	"sigs.k8s.io/network-policy-api/conformance/tests"
	"sigs.k8s.io/network-policy-api/conformance/utils/suite"
)

func main() {
	all := []testing.InternalTest{{Name: "TestConformance", F: runAllTests}}
	testing.Main(regexp.MatchString, all, nil, nil)
}

// runAllTests runs the standard and the experimental tests in the cluster of KUBECONFIG.
func runAllTests(t *testing.T) {
	kinds := runtime.NewSchemeBuilder(v1beta1.Install)
	if err := kinds.AddToScheme(scheme.Scheme); err != nil {
		t.Fatal(err)
	}

	cluster := config.GetConfigOrDie()
	objects, err := client.New(cluster, client.Options{})
	if err != nil {
		t.Fatal(err)
	}

	conformance := suite.New(suite.Options{
		Client:                     objects,
		ClientSet:                  kubernetes.NewForConfigOrDie(cluster),
		KubeConfig:                 *cluster,
		CleanupBaseResources:       true,
		EnableAllSupportedFeatures: true,
	})
	conformance.Setup(t)
	conformance.Run(t, tests.ConformanceTests)
}
