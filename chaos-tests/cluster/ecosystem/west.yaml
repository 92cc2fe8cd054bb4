# `frontend` in east calls `orders`. `stock` has the objects of a canary with the Gateway API plugin of Argo Rollouts, and its ports name no protocol.
apiVersion: v1
kind: Service
metadata: { name: orders }
spec: { selector: { app: orders }, ports: [{ name: http, port: 80, targetPort: http }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: orders }
spec:
  selector: { matchLabels: &labels { app: orders } }
  template:
    metadata: { labels: *labels }
    spec:
      containers: [{ name: orders, image: "localhost/shop:1", command: [shop, serve], ports: [{ name: http, containerPort: 8080 }] }]
---
apiVersion: v1
kind: Service
metadata: { name: stock }
spec: { selector: { app: stock }, ports: [{ name: main, port: 80, targetPort: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: stock-stable }
spec: { selector: { app: stock, rollouts-pod-template-hash: old }, ports: [{ name: main, port: 80, targetPort: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: stock-canary }
spec: { selector: { app: stock, rollouts-pod-template-hash: old }, ports: [{ name: main, port: 80, targetPort: 8080 }] }
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: stock }
spec:
  parentRefs: [{ group: core, kind: Service, name: stock, port: 80 }]
  rules: [{ backendRefs: [{ name: stock-stable, port: 80, weight: 100 }, { name: stock-canary, port: 80, weight: 0 }] }]
