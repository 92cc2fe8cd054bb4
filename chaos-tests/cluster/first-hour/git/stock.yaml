# A service with a port without a name. A PodMonitor asks for its metrics, and an OpenShift Route leads to its gRPC port.
apiVersion: v1
kind: Service
metadata: { name: stock, namespace: shop }
spec:
  selector: { app.kubernetes.io/name: stock }
  ports:
    - { name: http, port: 80, targetPort: 8080 }
    - { name: grpc, port: 9000 }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: stock, namespace: shop }
spec:
  replicas: 1
  selector: { matchLabels: &labels { app.kubernetes.io/name: stock } }
  template:
    metadata: { labels: *labels }
    spec:
      containers:
        - name: stock
          image: localhost/shop:1
          command: [shop, serve]
          env: [{ name: PORT, value: "8080" }]
          ports: [{ containerPort: 8080 }, { containerPort: 9000 }]
          readinessProbe: { httpGet: { path: /healthz, port: 8080 }, periodSeconds: 2, timeoutSeconds: 5 }
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: { name: stock, namespace: shop }
spec:
  selector: { matchLabels: { app.kubernetes.io/name: stock } }
  podMetricsEndpoints: [{ portNumber: 8080 }]
---
apiVersion: route.openshift.io/v1
kind: Route
metadata: { name: partners, namespace: shop }
spec: { to: { kind: Service, name: stock }, port: { targetPort: grpc } }
