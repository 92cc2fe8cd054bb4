type: Dataplane
mesh: default
name: pay-1
labels:
  kuma.io/workload: pay
  app: shop
networking:
  address: 127.0.2.61
  inbound:
    - port: 8080
      servicePort: 18080
      name: grpc
      protocol: grpc
