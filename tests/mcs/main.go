// The conformance suite of the multi-cluster services API, unmodified, as a program.
package main

import (
	"regexp"
	"testing"

	"sigs.k8s.io/mcs-api/conformance"
)

func main() {
	tests := []testing.InternalTest{{Name: "TestConformance", F: conformance.TestConformance}}
	testing.Main(regexp.MatchString, tests, nil, nil)
}
