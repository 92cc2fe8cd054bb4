# Traefik calls `frontend`, which calls all other services. It also has a gRPC API for callers in other namespaces.
apiVersion: v1
kind: Namespace
metadata: { name: shop }
---
apiVersion: v1
kind: Service
metadata: { name: frontend, namespace: shop }
spec:
  type: ClusterIP
  selector: { app.kubernetes.io/name: frontend, app.kubernetes.io/instance: shop }
  ports:
    - { name: http, port: 80, targetPort: http, protocol: TCP }
    - { name: grpc, port: 9000, targetPort: grpc, protocol: TCP }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: frontend, namespace: shop }
spec:
  replicas: 2
  selector: { matchLabels: &labels { app.kubernetes.io/name: frontend, app.kubernetes.io/instance: shop } }
  template:
    metadata: { labels: *labels }
    spec:
      containers:
        - name: frontend
          image: localhost/shop:1
          command:
            - shop
            - serve
            - cart=http://cart
            - pay=grpc://pay:9000
            - redis=http://cart/redis
            - files=http://files
            - files-443=http://files:443
            - mail=greeting://mail:2525
          ports: [{ name: http, containerPort: 8080 }, { name: grpc, containerPort: 9000 }]
          readinessProbe: { httpGet: { path: /healthz, port: http }, periodSeconds: 2, timeoutSeconds: 5 }
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: { name: frontend, namespace: shop }
spec:
  ingressClassName: traefik
  rules: [{ http: { paths: [{ path: /, pathType: Prefix, backend: { service: { name: frontend, port: { number: 80 } } } }] } }]
