# A gateway for shop.example.com; see docs/guides/expose-services.md.
type: MeshGateway
mesh: default
name: edge
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: edge}}
  listeners:
    - {name: http, port: 8000, protocol: HTTP}
    - name: https
      port: 8443
      protocol: HTTPS
      hostname: shop.example.com
      tls: {certificates: [{type: Secret, secretRef: {kind: Secret, name: shop-tls}}]}
---
# HTTP is sent to HTTPS, and that to the backend in west.
type: MeshHTTPRoute
mesh: default
name: shop
spec:
  to:
    - targetRef: {kind: MeshGateway, labels: {kuma.io/display-name: edge}, sectionName: http}
      rules:
        - matches: [{path: {type: PathPrefix, value: /}}]
          default:
            filters: [{type: RequestRedirect, requestRedirect: {scheme: https, port: 8443, statusCode: 301}}]
    - targetRef: {kind: MeshGateway, labels: {kuma.io/display-name: edge}, sectionName: https}
      rules:
        - matches: [{path: {type: PathPrefix, value: /}}]
          default:
            backendRefs: [{kind: MeshService, labels: {kuma.io/display-name: backend, kuma.io/zone: west}, port: 8080}]
---
# The gateway may call the backend.
type: MeshTrafficPermission
mesh: default
name: allow-edge
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  rules:
    - default:
        allow: [{spiffeID: {type: Exact, value: "spiffe://default.east.mesh.local/workload/edge"}}]
