{{- /* How the nodes find each other, before they are ready too. */ -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "set" . }}-nodes
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "selector" . | nindent 4 }}
  ports:
    - { name: nodes, port: 5683 }
    - { name: diagnostics, port: 5680 }
{{- range $name, $of := dict "api" (dict "suffix" "" "port" 5682 "service" .Values.api.service) "kds" (dict "suffix" "-kds" "port" 5685 "service" .Values.kds.service) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "set" $ }}{{ $of.suffix }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" $ | nindent 4 }}
  {{- with $of.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $of.service.type }}
  {{- with $of.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector: {{- include "selector" $ | nindent 4 }}
  ports:
    - { name: {{ $name }}, port: {{ $of.port }}, targetPort: {{ $name }} }
    {{- /* The usual port stays, because Pods of this chart and zones that have joined use it. */}}
    {{- if ne (int (default $of.port $of.service.port)) $of.port }}
    - { name: {{ $name }}-public, port: {{ $of.service.port }}, targetPort: {{ $name }} }
    {{- end }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "set" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "selector" . | nindent 6 }}
