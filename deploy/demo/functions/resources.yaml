# A function whose URL is that of function.py; see docs/guides/call-functions.md.
type: MeshExternalService
mesh: default
name: resize
spec:
  match: {port: 80, protocol: http}
  extension:
    type: AWSLambda
    config:
      url: https://127.0.1.43:8443
      region: eu-west-1
      credentials: {type: Secret, secretRef: {kind: Secret, name: aws}}
  tls: {verification: {caCert: {type: Secret, secretRef: {kind: Secret, name: function-ca}}}}
---
type: MeshTrafficPermission
mesh: default
name: caller-to-resize
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: egress}}
  rules:
    - default:
        allow:
          - spiffeID: {type: Exact, value: "spiffe://default.east.mesh.local/workload/caller"}
            sni: {type: Exact, value: sni.extsvc.default.resize.80}
