# One program whose ports have misleading names. It has its metrics at its main port.
apiVersion: apps/v1
kind: Deployment
metadata: { name: legacy, namespace: shop }
spec:
  replicas: 1
  selector: { matchLabels: &labels { app.kubernetes.io/name: legacy, app.kubernetes.io/instance: shop } }
  template:
    metadata: { labels: *labels, annotations: { prometheus.io/scrape: "true", prometheus.io/port: "8080" } }
    spec:
      containers:
        - name: legacy
          image: localhost/shop:1
          command: [shop, serve]
          ports: [{ name: http, containerPort: 8080 }, { name: mail, containerPort: 7000 }]
          readinessProbe: { httpGet: { path: /healthz, port: http }, periodSeconds: 2, timeoutSeconds: 5 }
---
# Both ports lead to plain HTTP, as behind a load balancer that terminates TLS.
apiVersion: v1
kind: Service
metadata: { name: files, namespace: shop }
spec:
  type: ClusterIP
  selector: { app.kubernetes.io/name: legacy, app.kubernetes.io/instance: shop }
  ports:
    - { name: http, port: 80, targetPort: http, protocol: TCP }
    - { name: https, port: 443, targetPort: http, protocol: TCP }
---
# The port has kept the name that `helm create` gave it, but does not speak HTTP.
apiVersion: v1
kind: Service
metadata: { name: mail, namespace: shop }
spec:
  type: ClusterIP
  selector: { app.kubernetes.io/name: legacy, app.kubernetes.io/instance: shop }
  ports:
    - { name: http, port: 2525, targetPort: mail, protocol: TCP, appProtocol: tcp }
