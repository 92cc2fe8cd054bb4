# Every proxy gets a SPIFFE certificate from a CA that each zone makes for itself. From here on all calls are denied unless allowed.
type: MeshIdentity
mesh: default
name: identity
spec:
  selector:
    dataplane:
      matchLabels: {} # empty: all proxies; absent would be none
  # Without `spiffeID`, an ID is spiffe://MESH.ZONE.mesh.local/workload/NAME on a machine, and ends with /ns/NAMESPACE/sa/ACCOUNT for a Pod.
  provider:
    type: Bundled
    bundled:
      meshTrustCreation: Enabled
      insecureAllowSelfSigned: true
      autogenerate:
        enabled: true
      certificateParameters:
        expiry: 24h
