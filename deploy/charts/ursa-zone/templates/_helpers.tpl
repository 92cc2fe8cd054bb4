{{- define "name" -}}{{ .Release.Name }}-zone-cp{{- end -}}

{{- /* The Service that sidecars and ingresses call: Pods outlive a release, and the next one may have another name. zone-cp/kubernetes/src/lib.rs knows it, too. */ -}}
{{- define "service" -}}ursa-zone-cp{{- end -}}

{{- define "selector" -}}
app.kubernetes.io/name: ursa-zone
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "labels" -}}
{{ include "selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{- /* zone-cp's configuration file: what the user sets, and what follows from where it runs. */ -}}
{{- define "settings" -}}
{{- $settings := deepCopy .Values.controlPlane.config -}}
{{- $host := printf "%s.%s.svc" (include "name" .) .Release.Namespace -}}
{{- $tls := default dict $settings.tls -}}
{{- $common := printf "%s.%s.svc" (include "service" .) .Release.Namespace -}}
{{- $names := concat (list $host (printf "%s.cluster.local" $host) $common (printf "%s.cluster.local" $common)) (default list $tls.extra_sans) | uniq -}}
{{- $_ := set $settings "tls" (merge (dict "extra_sans" $names) $tls) -}}
{{- if .Values.production -}}
{{- if or (lt (int .Values.controlPlane.replicas) 2) (and .Values.ingress.enabled (lt (int .Values.ingress.replicas) 2)) -}}
{{- fail "production needs at least 2 for controlPlane.replicas and for ingress.replicas" -}}
{{- end -}}
{{- $_ := set $settings "login" (mergeOverwrite (dict "anonymous_reads" false) (default dict $settings.login)) -}}
{{- end -}}
{{- $_ := set $settings "zone" .Values.controlPlane.zone -}}
{{- $_ := set $settings "data_dir" "/data" -}}
{{- $_ := set $settings "kubernetes" (dict "enabled" true "namespace" .Release.Namespace "account" (include "name" .) "service" (include "name" .) "sidecar_image" (printf "%s:%s" .Values.dataPlane.image.repository (default .Chart.AppVersion .Values.dataPlane.image.tag)) "container_patches" (default list .Values.dataPlane.containerPatches)) -}}
{{- with .Values.dataPlane.resources -}}
{{- $_ := set $settings.kubernetes "sidecar_resources" . -}}
{{- end -}}
{{- with .Values.dataPlane.initResources -}}
{{- $_ := set $settings.kubernetes "init_resources" . -}}
{{- end -}}
{{- if (.Values.spire).enabled -}}
{{- $_ := set $settings.kubernetes "spire" true -}}
{{- end -}}
{{- if (.Values.cni).enabled -}}
{{- $_ := set $settings.kubernetes "cni" true -}}
{{- end -}}
{{- with (.Values.gateway).namespaces -}}
{{- $_ := set $settings.kubernetes "gateway_namespaces" . -}}
{{- end -}}
{{- if (.Values.globalObjects).existingSecret -}}
{{- $_ := set $settings.kubernetes "global_api" (dict "ca_file" "/global-api/ca.crt" "token_file" "/global-api/token") -}}
{{- end -}}
{{- if .Values.join.existingSecret -}}
{{- $_ := set $settings "global" (merge (dict "ca_file" "/join/ca.crt" "token_file" "/join/token") (default dict $settings.global)) -}}
{{- end -}}
{{- toYaml $settings -}}
{{- end -}}

{{- /* Environment variables for an HTTP proxy, as items of a list. */}}
{{- define "proxy" -}}
{{- with .Values.proxy }}
{{- if or .https .existingSecret }}
{{- if .existingSecret }}
- { name: HTTPS_PROXY, valueFrom: { secretKeyRef: { name: {{ .existingSecret | quote }}, key: HTTPS_PROXY } } }
{{- else }}
- { name: HTTPS_PROXY, value: {{ .https | quote }} }
{{- end }}
- { name: NO_PROXY, value: {{ concat (list ".svc" ".svc.cluster.local") (default list .none) | join "," | quote }} }
{{- end }}
{{- end }}
{{- end -}}
