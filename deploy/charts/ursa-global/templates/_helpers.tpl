{{- /* Names that `global-cp kubernetes` derives from the release's in the same way: global-cp/src/kubernetes/identity.rs. */ -}}
{{- define "set" -}}{{ .Release.Name }}-global{{- end -}}

{{- define "selector" -}}
app.kubernetes.io/name: ursa-global
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- /* The settings that are the same for all nodes. They do not contain the number of replicas, so that scaling restarts nobody. */ -}}
{{- define "settings" -}}
{{- $settings := deepCopy .Values.config -}}
{{- if .Values.production -}}
{{- if not (and .Values.backup.recipients .Values.encryption.existingSecret (ge (int .Values.replicas) 3)) -}}
{{- fail "production needs at least three replicas, and two keys that you keep: backup.recipients={age1...} from `global-cp backup keys --out backup-key`, and encryption.existingSecret=ursa-key from `kubectl create secret generic ursa-key --from-literal=key=$(openssl rand -base64 32)`" -}}
{{- end -}}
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
  {{- /* `prepare` does not see the variables of the node's container. */}}
  - { name: KEY_SOURCE, value: {{ list .Values.extraEnv .Values.podTemplate | toJson | contains "URSA_ENCRYPTION__KEY" | ternary "environment" "settings" }} }
resources: { requests: { cpu: 10m, memory: 32Mi }, limits: { memory: 256Mi } }
{{- end -}}

{{- define "image" -}}
{{ include "ursa.image" (list . .Values.image) }}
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

{{- /* The Pods' securityContext. On OpenShift, an installation that runs with these IDs keeps them, because its files belong to them. */ -}}
{{- define "security" -}}
{{- $ids := dict "runAsUser" 5679 "runAsGroup" 5679 "fsGroup" 5679 -}}
{{- $security := include "ursa.security" (list . $ids) | fromJson -}}
{{- if not $security.runAsUser -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "set" .) | dig "spec" "template" "spec" "securityContext" (dict) -}}
{{- range $key, $id := $ids -}}
{{- if or $.Values.storage.initOwner (eq (get $installed $key | int) $id) }}{{ $_ := set $security $key $id }}{{ end -}}
{{- end -}}
{{- end -}}
{{- set $security "fsGroupChangePolicy" "OnRootMismatch" | toJson -}}
{{- end -}}

{{- /* The flags that add names to the nodes' certificates, as items of a list. Zones check the host of kds.address. */ -}}
{{- define "names" -}}
{{- $host := regexReplaceAll "^[a-z]+://|:[0-9]+$" (default "" .Values.kds.address) "" | trimAll "[]" -}}
{{- range append (default list .Values.tls.names) $host | compact | uniq }}
- {{ printf "--also-named=%s" . | quote }}
{{- end }}
{{- end -}}

{{- /* The fields of a container that gives a volume to the user of the other containers. */ -}}
{{- define "own" -}}
{{- $volume := index . 1 }}{{ $path := index . 2 }}{{ with index . 0 -}}
args: [kubernetes, own, {{ $path }}, --user, {{ dig "runAsUser" 5679 (default dict .Values.podSecurity) | int | quote }}]
securityContext: { runAsUser: 0, runAsNonRoot: false, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL], add: [CHOWN] } }
volumeMounts: [{ name: {{ $volume }}, mountPath: {{ $path }} }]
{{- end }}
{{- end -}}
