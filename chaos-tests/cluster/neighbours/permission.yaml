apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: neighbour, labels: { kuma.io/mesh: $MESH } }
spec:
  rules: [{ default: { allow: [{ spiffeID: { type: Exact, value: "spiffe://$TRUST_DOMAIN/ns/$ACCOUNT" } }] } }]
