type: Dataplane
mesh: default
name: catalog-1
labels:
  kuma.io/workload: catalog
  app: shop
  ursa.io/multi-zone: "true"
networking:
  address: 127.0.2.60
  inbound:
    - port: 8080
      servicePort: 18080
      name: http
      protocol: http
