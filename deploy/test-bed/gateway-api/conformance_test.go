// Runs the conformance suite of the Gateway API. Its flags are described at https://gateway-api.sigs.k8s.io/concepts/conformance/.
package gatewayapi

import (
	"testing"

	"sigs.k8s.io/gateway-api/conformance"
)

func TestConformance(t *testing.T) {
	conformance.RunConformance(t)
}
