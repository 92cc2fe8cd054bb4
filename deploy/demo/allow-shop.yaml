# The shop's callers may call all of its services.
type: MeshTrafficPermission
mesh: default
name: allow-shop
spec:
  targetRef:
    kind: Dataplane
    labels:
      app: shop
  rules:
    - default:
        allow:
          - spiffeID:
              type: Exact
              value: spiffe://default.east.mesh.local/workload/web
          - spiffeID:
              type: Exact
              value: spiffe://default.east.mesh.local/workload/cart
          - spiffeID:
              type: Exact
              value: spiffe://default.east.mesh.local/workload/checkout
