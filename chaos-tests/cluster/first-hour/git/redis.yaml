# A primary and its replica. All clients call the primary by the name of its Pod.
apiVersion: v1
kind: Service
metadata: { name: redis, namespace: shop }
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: redis, app.kubernetes.io/instance: shop }
  ports:
    - { name: redis, port: 6379, targetPort: redis, protocol: TCP }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: redis, namespace: shop }
spec:
  replicas: 2
  serviceName: redis
  selector: { matchLabels: &labels { app.kubernetes.io/name: redis, app.kubernetes.io/instance: shop } }
  template:
    metadata: { labels: *labels }
    spec:
      containers:
        - name: redis
          image: localhost/shop:1
          command: [sh, -c]
          args:
            - |
              [ "$HOSTNAME" = redis-0 ] || set -- --replicaof redis-0.redis 6379
              exec redis-server --dir /data --protected-mode no "$@"
          ports: [{ name: redis, containerPort: 6379 }]
          readinessProbe: { exec: { command: [redis-cli, -e, ping] }, periodSeconds: 2, timeoutSeconds: 5 }
          volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 100Mi } } }
