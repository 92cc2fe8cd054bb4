# Prometheus, which finds Pods by their port `metrics`, and five Pods that each report their own name.
apiVersion: v1
kind: List
items:
  - { apiVersion: v1, kind: ServiceAccount, metadata: { name: prometheus } }
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: Role
    metadata: { name: prometheus }
    rules: [{ apiGroups: [""], resources: [pods], verbs: [get, list, watch] }]
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    metadata: { name: prometheus }
    roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: prometheus }
    subjects: [{ kind: ServiceAccount, name: prometheus, namespace: $NAMESPACE }]
  - apiVersion: v1
    kind: ConfigMap
    metadata: { name: prometheus }
    data:
      prometheus.yml: |
        scrape_configs:
          - job_name: pods
            scrape_interval: 3s
            metrics_path: /metrics.txt
            kubernetes_sd_configs: [{ role: pod, namespaces: { names: [$NAMESPACE] } }]
            relabel_configs:
              - { source_labels: [__meta_kubernetes_pod_container_port_name], regex: metrics, action: keep }
              - { source_labels: [__meta_kubernetes_pod_name], target_label: pod }
  - apiVersion: v1
    kind: Pod
    metadata: { name: prometheus, annotations: { kuma.io/gateway: enabled } }
    spec:
      serviceAccountName: prometheus
      terminationGracePeriodSeconds: 1
      containers:
        - name: app
          image: $SHELL_IMAGE
          command: [/prometheus, --config.file=/config/prometheus.yml, --storage.tsdb.path=/tmp/data]
          volumeMounts: [{ name: program, mountPath: /prometheus, readOnly: true }, { name: config, mountPath: /config }]
      volumes: [{ name: program, hostPath: { path: $PROMETHEUS_BIN, type: File } }, { name: config, configMap: { name: prometheus } }]
  - apiVersion: v1
    kind: Service
    metadata: { name: web }
    spec: { selector: { app: web }, ports: [{ port: 80, targetPort: metrics, appProtocol: http }] }
  - apiVersion: v1
    kind: Pod
    metadata: { name: ready, labels: { app: web } }
    spec: &target
      terminationGracePeriodSeconds: 1
      containers:
        - name: app
          image: $SHELL_IMAGE
          command: [sh, -c, 'echo "who{says=\"$HOSTNAME\"} 1" >/tmp/metrics.txt; exec busybox httpd -f -p 9100 -h /tmp']
          ports: [{ name: metrics, containerPort: 9100 }]
  - apiVersion: v1
    kind: Pod
    metadata: { name: unready, labels: { app: web } }
    spec: { <<: *target, readinessGates: [{ conditionType: ursa.io/never }] }
  - apiVersion: v1
    kind: Pod
    metadata: { name: excluded, labels: { app: web }, annotations: { traffic.kuma.io/exclude-inbound-ports: "9100" } }
    spec: *target
  - { apiVersion: v1, kind: Pod, metadata: { name: unlisted, labels: { app: unlisted } }, spec: *target }
  - { apiVersion: v1, kind: Pod, metadata: { name: outside, labels: { kuma.io/sidecar-injection: disabled } }, spec: *target }
