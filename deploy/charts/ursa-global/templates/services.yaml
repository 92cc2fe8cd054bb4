{{- $selector := include "selector" . | fromYaml }}
{{- /* How the nodes find each other, before they are ready too. */}}
{{- $ports := list (dict "name" "nodes" "port" 5683) (dict "name" "diagnostics" "port" 5680) }}
{{- $spec := dict "clusterIP" "None" "publishNotReadyAddresses" true "selector" $selector "ports" $ports }}
{{ include "ursa.service" (dict "root" . "name" (printf "%s-global-nodes" .Release.Name) "spec" $spec) }}
{{- range $name, $of := dict "api" (dict "suffix" "" "port" 5682 "service" .Values.api.service) "kds" (dict "suffix" "-kds" "port" 5685 "service" .Values.kds.service) }}
{{- /* The usual port stays, because Pods of this chart and zones that have joined use it. */}}
{{- $ports := list (dict "name" $name "port" $of.port "targetPort" $name) }}
{{- if ne (int (default $of.port $of.service.port)) $of.port }}
{{- $ports = append $ports (dict "name" (printf "%s-public" $name) "port" $of.service.port "targetPort" $name) }}
{{- end }}
---
{{ include "ursa.service" (dict "root" $ "name" (print (include "set" $) $of.suffix) "spec" (dict "selector" $selector "ports" $ports) "own" $of.service) }}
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
