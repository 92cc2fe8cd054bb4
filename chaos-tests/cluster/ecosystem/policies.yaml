apiVersion: kuma.io/v1alpha1
kind: MeshIdentity
metadata: { name: identity, labels: { kuma.io/mesh: default } }
spec:
  selector: { dataplane: { matchLabels: {} } }
  provider: { type: Bundled, bundled: { insecureAllowSelfSigned: true, autogenerate: { enabled: true } } }
---
apiVersion: kuma.io/v1alpha1
kind: MeshTimeout
metadata: { name: all }
spec: { to: [{ targetRef: { kind: Mesh }, default: { http: { requestTimeout: 20s } } }] }
---
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: denial, labels: { kuma.io/mesh: default } }
spec:
  targetRef: { kind: Mesh }
  rules: [{ default: { deny: [{ spiffeID: { type: Exact, value: "spiffe://default.east.mesh.local/ns/shop/sa/reports" } }] } }]
---
apiVersion: kuma.io/v1alpha1
kind: MeshTrafficPermission
metadata: { name: before-its-application }
spec:
  targetRef: { kind: Dataplane, labels: { app: pay } }
  rules: [{ default: { allow: [{ spiffeID: { type: Exact, value: "spiffe://default.east.mesh.local/ns/shop/sa/cart" } }] } }]
