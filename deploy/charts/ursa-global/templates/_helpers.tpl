{{- /* Names that `global-cp kubernetes` derives from the release's in the same way: global-cp/src/kubernetes/identity.rs. */ -}}
{{- define "set" -}}{{ .Release.Name }}-global{{- end -}}

{{- define "selector" -}}
app.kubernetes.io/name: ursa-global
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "labels" -}}
{{ include "selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{- /* The settings that are the same for all nodes. They do not contain the number of replicas, so that scaling restarts nobody. */ -}}
{{- define "settings" -}}
{{- $settings := deepCopy .Values.config -}}
{{- if .Values.production -}}
{{- if not (and .Values.backup.recipients .Values.encryption.existingSecret (ge (int .Values.replicas) 3)) -}}
{{- fail "production needs at least three replicas, and two keys that you keep: backup.recipients={age1...} from `global-cp backup keys --out backup-key`, and encryption.existingSecret=ursa-key from `kubectl create secret generic ursa-key --from-literal=key=$(openssl rand -base64 32)`" -}}
{{- end -}}
{{- $_ := set $settings "login" (mergeOverwrite (dict "anonymous_reads" false) (default dict $settings.login)) -}}
{{- end -}}
{{- if .Values.tls.existingSecret -}}
{{- $_ := set $settings "tls" (dict "cert_file" "/etc/ursa/tls/tls.crt" "key_file" "/etc/ursa/tls/tls.key" "ca_file" "/etc/ursa/tls/ca.crt") -}}
{{- end -}}
{{- if .Values.encryption.existingSecret -}}
{{- $_ := set $settings "encryption" (merge (dict "key_file" "/etc/ursa/encryption/key") (default dict $settings.encryption)) -}}
{{- end -}}
{{- toYaml $settings -}}
{{- end -}}

{{- /* What the containers of `global-cp kubernetes` have in common. */ -}}
{{- define "helper" -}}
image: {{ include "image" . }}
command: [global-cp]
imagePullPolicy: {{ .Values.image.pullPolicy }}
# `kubectl describe` then says why it ended.
terminationMessagePolicy: FallbackToLogsOnError
env:
  - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
resources: { requests: { cpu: 10m, memory: 32Mi }, limits: { memory: 256Mi } }
{{- end -}}

{{- define "image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{- define "confined" -}}
{ allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
{{- end -}}

{{- define "mounts" -}}
- { name: data, mountPath: /data }
- { name: run, mountPath: /run/ursa }
- { name: settings, mountPath: /etc/ursa/config.yaml, subPath: config.yaml, readOnly: true }
{{- if .Values.tls.existingSecret }}
- { name: tls, mountPath: /etc/ursa/tls, readOnly: true }
{{- end }}
{{- if .Values.encryption.existingSecret }}
- { name: encryption, mountPath: /etc/ursa/encryption, readOnly: true }
{{- end }}
{{- end -}}

{{- /* Where a Pod runs, and as whom. */ -}}
{{- define "placement" -}}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext: {{- include "security" . | nindent 2 }}
{{- end -}}

{{- define "security" -}}
{{- $security := dict "runAsUser" 5679 "runAsGroup" 5679 "fsGroup" 5679 "fsGroupChangePolicy" "OnRootMismatch" "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- range $key, $value := .Values.podSecurity }}{{ $_ := set $security $key $value }}{{ end -}}
{{- toYaml $security -}}
{{- end -}}

{{- /* Of a container that gives a volume to the user of the others. */ -}}
{{- define "own" -}}
{{- $volume := index . 1 }}{{ $path := index . 2 }}{{ with index . 0 -}}
args: [kubernetes, own, {{ $path }}, --user, {{ (include "security" . | fromYaml).runAsUser | quote }}]
securityContext: { runAsUser: 0, runAsNonRoot: false, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL], add: [CHOWN] } }
volumeMounts: [{ name: {{ $volume }}, mountPath: {{ $path }} }]
{{- end }}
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
