{{- define "name" -}}{{ .Release.Name }}-zone-cp{{- end -}}

{{- /* The Service that sidecars and ingresses call: Pods outlive a release, and the next one may have another name. zone-cp/kubernetes/src/lib.rs knows it, too. */ -}}
{{- define "service" -}}ursa-zone-cp{{- end -}}

{{- /* The API group of the CRDs, and the name of the webhook configurations. zone-cp/kubernetes/src/config.rs knows them, too. */ -}}
{{- define "group" -}}{{ if .Values.besideKuma }}move.ursa.io{{ else }}kuma.io{{ end }}{{- end -}}
{{- define "webhookConfiguration" -}}{{ if .Values.besideKuma }}0-{{ end }}{{ include "name" . }}.{{ .Release.Namespace }}{{- end -}}

{{- define "selector" -}}
app.kubernetes.io/name: ursa-zone
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "webhookPort" -}}
{{- $port := (.Values.controlPlane.webhooks).port | default 5443 | int -}}
{{- if has $port (list 5676 5678 5680 5682 5683) -}}
{{- fail (printf "the control plane uses port %d for something else: choose another controlPlane.webhooks.port" $port) -}}
{{- else if and .Values.controlPlane.hostNetwork (eq $port 10250) -}}
{{- fail "with controlPlane.hostNetwork, the kubelet has port 10250: choose another controlPlane.webhooks.port, and open it in the firewall" -}}
{{- end -}}
{{- $port -}}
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
{{- end -}}
{{- if .Values.monitoring.podMonitor.enabled -}}
{{- $_ := set $settings "traffic" (set (default dict $settings.traffic) "prometheus_token_file" "/metrics/token") -}}
{{- end -}}
{{- $_ := set $settings "zone" .Values.controlPlane.zone -}}
{{- $_ := set $settings "data_dir" "/data" -}}
{{- $_ := set $settings "kubernetes" (dict "enabled" true "namespace" .Release.Namespace "account" (include "name" .) "service" (include "name" .) "sidecar_image" (include "ursa.image" (list . .Values.dataPlane.image)) "container_patches" (default list .Values.dataPlane.containerPatches)) -}}
{{- /* Other objects of the chart depend on these settings. */ -}}
{{- $values := dict "webhooks" "controlPlane.webhooks.port" "beside_kuma" "besideKuma" "cni" "cni.enabled" "spire" "spire.enabled" "gateway_namespaces" "gateway.namespaces" "global_api" "globalObjects.existingSecret"
  "sidecar_image" "dataPlane.image" "sidecar_pull_secrets" "image.pullSecrets" "sidecar_resources" "dataPlane.resources" "init_resources" "dataPlane.initResources" "container_patches" "dataPlane.containerPatches"
  "store_config" "dataPlane.storeConfig" -}}
{{- range $key, $value := .Values.controlPlane.config.kubernetes -}}
{{- if hasKey $values $key -}}
{{- fail (printf "the chart sets controlPlane.config.kubernetes.%s: use the value %s instead" $key (get $values $key)) -}}
{{- else if or (hasKey $settings.kubernetes $key) (eq $key "pod") -}}
{{- fail (printf "the chart sets controlPlane.config.kubernetes.%s: remove it from your values" $key) -}}
{{- end -}}
{{- $_ := set $settings.kubernetes $key $value -}}
{{- end -}}
{{- if ne (include "webhookPort" .) "5443" -}}
{{- $_ := set $settings.kubernetes "webhooks" (dict "address" (printf "0.0.0.0:%s" (include "webhookPort" .))) -}}
{{- end -}}
{{- range .Values.image.pullSecrets -}}
{{- $_ := set $settings.kubernetes "sidecar_pull_secrets" (append (default list $settings.kubernetes.sidecar_pull_secrets) .name) -}}
{{- end -}}
{{- with .Values.dataPlane.resources -}}
{{- $_ := set $settings.kubernetes "sidecar_resources" . -}}
{{- end -}}
{{- with .Values.dataPlane.initResources -}}
{{- $_ := set $settings.kubernetes "init_resources" . -}}
{{- end -}}
{{- if eq (toString (.Values.restartWorkloads).trialPods) "false" -}}
{{- $_ := set $settings.kubernetes "trial_pods" false -}}
{{- end -}}
{{- if eq (toString .Values.dataPlane.storeConfig) "false" -}}
{{- $_ := set $settings.kubernetes "store_config" false -}}
{{- end -}}
{{- if .Values.besideKuma -}}
{{- $_ := set $settings.kubernetes "beside_kuma" true -}}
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
