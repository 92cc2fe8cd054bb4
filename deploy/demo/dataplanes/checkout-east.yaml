type: Dataplane
mesh: default
name: checkout-1
labels:
  kuma.io/workload: checkout
  app: shop
networking:
  address: 127.0.1.63
  inbound:
    - port: 8080
      servicePort: 18080
      name: http
      protocol: http
  outbound:
    - address: 127.0.1.63
      port: 20001
      backendRef:
        kind: MeshService
        labels:
          kuma.io/display-name: pay
        port: 8080
