{{- with .Values.monitoring.podMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "set" $ }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- merge (dict) .labels (include "labels" $ | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "selector" $ | nindent 6 }}
  podMetricsEndpoints: [{ port: diagnostics }]
{{- end }}
{{- end }}
