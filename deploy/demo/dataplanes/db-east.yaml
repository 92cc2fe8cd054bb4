type: Dataplane
mesh: default
name: db-1
labels:
  kuma.io/workload: db
  app: shop
networking:
  address: 127.0.1.62
  inbound:
    - port: 8080
      servicePort: 18080
      name: tcp
      protocol: tcp
