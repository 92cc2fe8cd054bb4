# A proxy of the gateway in zone east; see docs/guides/expose-services.md.
type: Dataplane
mesh: default
name: edge-1
labels: {kuma.io/workload: edge}
networking:
  address: 127.0.1.40
  gateway: {type: DELEGATED}
