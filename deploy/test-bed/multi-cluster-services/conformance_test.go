// Runs the conformance suite of the Multi-Cluster Services API: https://github.com/kubernetes-sigs/mcs-api/tree/master/conformance.
package multiclusterservices

import (
	"testing"

	"sigs.k8s.io/mcs-api/conformance"
)

func TestConformance(t *testing.T) {
	conformance.TestConformance(t)
}
