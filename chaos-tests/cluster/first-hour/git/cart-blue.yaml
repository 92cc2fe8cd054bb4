# The test makes the next release from this file, with another color. No Service lists its port for metrics.
apiVersion: apps/v1
kind: Deployment
metadata: { name: cart-blue, namespace: shop }
spec:
  replicas: 1
  selector: { matchLabels: &labels { app.kubernetes.io/name: cart, app.kubernetes.io/instance: shop, color: blue } }
  template:
    metadata: { labels: *labels, annotations: { prometheus.io/scrape: "true", prometheus.io/port: "9102" } }
    spec:
      containers:
        - name: cart
          image: localhost/shop:1
          command: [shop, serve, "redis=redis://redis-0.redis:6379"]
          ports: [{ name: http, containerPort: 8080 }, { containerPort: 9102 }]
          readinessProbe: { httpGet: { path: /healthz, port: http }, periodSeconds: 2, timeoutSeconds: 5 }
