# An egress in zone east; see docs/guides/call-functions.md.
type: Dataplane
mesh: default
name: egress-1
labels: {kuma.io/workload: egress}
networking:
  address: 127.0.1.41
  listeners: [{type: ZoneEgress, address: 127.0.1.41, port: 10002, name: egress}]
