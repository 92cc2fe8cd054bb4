# Prometheus gets no sidecar. It finds Pods by their annotations, and `stock` as the Operator would for its PodMonitor.
apiVersion: v1
kind: Namespace
metadata: { name: monitoring }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: prometheus }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus }
subjects: [{ kind: ServiceAccount, name: default, namespace: monitoring }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: prometheus }
rules: [{ apiGroups: [""], resources: [pods], verbs: [get, list, watch] }]
---
apiVersion: v1
kind: ConfigMap
metadata: { name: prometheus, namespace: monitoring }
data:
  prometheus.yml: |
    global: { scrape_interval: 10s }
    scrape_configs:
      - job_name: annotations
        kubernetes_sd_configs: [{ role: pod }]
        relabel_configs:
          - { source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_annotation_prometheus_io_scrape], regex: shop;true, action: keep }
          - { source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port], separator: ":", target_label: __address__ }
          - { source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name], target_label: app }
      - job_name: podmonitor
        kubernetes_sd_configs: [{ role: pod }]
        relabel_configs:
          - { source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name, __meta_kubernetes_pod_container_port_number], regex: stock;8080, action: keep }
          - { source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name], target_label: app }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: prometheus, namespace: monitoring }
spec:
  selector: { matchLabels: &labels { app.kubernetes.io/name: prometheus } }
  template:
    metadata: { labels: *labels }
    spec:
      containers:
        - name: prometheus
          image: localhost/shop:1
          command: [/prometheus, --config.file=/config/prometheus.yml, --storage.tsdb.path=/tmp/data]
          volumeMounts: [{ name: program, mountPath: /prometheus, readOnly: true }, { name: config, mountPath: /config }]
      volumes: [{ name: program, hostPath: { path: $PROMETHEUS_BIN, type: File } }, { name: config, configMap: { name: prometheus } }]
