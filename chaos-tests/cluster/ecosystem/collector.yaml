# An OpenTelemetry Collector without a sidecar, which writes each span to its log.
apiVersion: v1
kind: Namespace
metadata: { name: observability }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: otel-collector, namespace: observability }
data:
  config.yaml: |
    receivers: { otlp: { protocols: { grpc: { endpoint: ":4317" } } } }
    exporters: { debug: { verbosity: detailed } }
    service: { pipelines: { traces: { receivers: [otlp], exporters: [debug] } } }
---
apiVersion: v1
kind: Service
metadata: { name: otel-collector, namespace: observability }
spec: { selector: { app: otel-collector }, ports: [{ name: otlp, port: 4317 }] }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: otel-collector, namespace: observability }
spec:
  selector: { matchLabels: &labels { app: otel-collector } }
  template:
    metadata: { labels: *labels }
    spec:
      containers:
        - name: collector
          image: localhost/collector:1
          args: [--config=/conf/config.yaml]
          readinessProbe: { tcpSocket: { port: 4317 }, periodSeconds: 2 }
          volumeMounts: [{ name: config, mountPath: /conf }]
      volumes: [{ name: config, configMap: { name: otel-collector } }]
