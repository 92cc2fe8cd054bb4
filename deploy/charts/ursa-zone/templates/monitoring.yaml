{{- with .Values.monitoring.podMonitor }}
{{- $labels := merge (dict) .labels (include "labels" $ | fromYaml) }}
{{- if .enabled }}
# The token for the metrics of calls. Kubernetes fills in the Secret, so rendering the chart again never changes it. The account has no role.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "name" $ }}-metrics
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" $ | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: {{ include "name" $ }}-metrics
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" $ | nindent 4 }}
  annotations: { kubernetes.io/service-account.name: {{ include "name" $ }}-metrics }
---
# The control plane and the zone ingresses.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "name" $ }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/instance: {{ $.Release.Name }} }
  podMetricsEndpoints: [{ port: diagnostics, authorization: { credentials: { name: {{ include "name" $ }}-metrics, key: token } } }]
{{- if .sidecarPort }}
---
# Sidecars, in all namespaces. Their container names no port, because a MeshMetric decides which one it is.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $.Release.Name }}-sidecars
  namespace: {{ $.Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  namespaceSelector: { any: true }
  selector:
    matchExpressions: [{ key: kuma.io/mesh, operator: Exists }]
  podMetricsEndpoints:
    - relabelings:
        - { sourceLabels: [__meta_kubernetes_pod_container_name], regex: kuma-sidecar, action: keep }
        - { sourceLabels: [__meta_kubernetes_pod_ip], regex: "([^:]+)", replacement: "$1:{{ .sidecarPort }}", targetLabel: __address__ }
        - { sourceLabels: [__meta_kubernetes_pod_ip], regex: "(.+:.+)", replacement: "[$1]:{{ .sidecarPort }}", targetLabel: __address__ }
{{- end }}
{{- end }}
{{- end }}
