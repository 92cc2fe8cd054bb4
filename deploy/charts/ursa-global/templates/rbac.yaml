{{- /* For the helpers `prepare` and `keep`: the Secrets that they make, and what they ask. */ -}}
{{- $secrets := list (printf "%s-cluster" .Release.Name) (printf "%s-admin-token" .Release.Name) -}}
{{- $keys := list (printf "%s-global-key" .Release.Name) (printf "%s-global-backup" .Release.Name) -}}
{{- range .Values.zones }}{{ $secrets = append $secrets (printf "%s-join-%s" $.Release.Name .) }}{{ end -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "set" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "set" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
  - { apiGroups: [""], resources: [secrets], verbs: [get, update], resourceNames: {{ toJson $secrets }} }
  - { apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: {{ toJson $keys }} }
  - { apiGroups: [""], resources: [services], verbs: [get], resourceNames: [{{ include "set" . }}, {{ include "set" . }}-kds] }
  - { apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ include "set" . }}] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "set" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ include "set" . }} }
subjects: [{ kind: ServiceAccount, name: {{ include "set" . }}, namespace: {{ .Release.Namespace }} }]
