# A proxy whose application calls the function at port 20001; see docs/guides/call-functions.md.
type: Dataplane
mesh: default
name: caller-1
labels: {kuma.io/workload: caller}
networking:
  address: 127.0.1.42
  outbound: [{address: 127.0.1.42, port: 20001, backendRef: {kind: MeshExternalService, name: resize}}]
