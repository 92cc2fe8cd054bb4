type: Dataplane
mesh: default
name: web-1
labels:
  kuma.io/workload: web
  app: shop
networking:
  address: 127.0.1.64
  outbound:
    - address: 127.0.1.64
      port: 20001
      backendRef:
        kind: MeshService
        labels:
          kuma.io/display-name: cart
        port: 8080
    - address: 127.0.1.64
      port: 20002
      backendRef:
        kind: MeshService
        labels:
          kuma.io/display-name: catalog
          kuma.io/zone: east
        port: 8080
    - address: 127.0.1.64
      port: 20003
      backendRef:
        kind: MeshService
        labels:
          kuma.io/display-name: checkout
        port: 8080
