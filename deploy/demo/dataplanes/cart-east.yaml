type: Dataplane
mesh: default
name: cart-1
labels:
  kuma.io/workload: cart
  app: shop
networking:
  address: 127.0.1.61
  inbound:
    - port: 8080
      servicePort: 18080
      name: http
      protocol: http
  outbound:
    - address: 127.0.1.61
      port: 20001
      backendRef:
        kind: MeshService
        labels:
          kuma.io/display-name: db
        port: 8080
