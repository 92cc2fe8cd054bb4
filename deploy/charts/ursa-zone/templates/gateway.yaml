{{- with (.Values.gateway).namespaces }}
{{- $name := printf "%s.%s-gateways" (include "name" $) $.Release.Namespace }}
{{- $account := dict "kind" "ServiceAccount" "name" (include "name" $) "namespace" $.Release.Namespace }}
{{- with $.Values.gateway.className }}
{{- if not ($.Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1") }}
{{- fail "gateway.namespaces needs the kinds of the Gateway API: install them first (docs/guides/expose-services-in-kubernetes.md). For `helm template`, add --api-versions gateway.networking.k8s.io/v1" }}
{{- end }}
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: {{ . | quote }}
  labels: {{- include "labels" $ | nindent 4 }}
spec:
  controllerName: ursa.io/gateway-controller
---
{{- end }}
# In the whole cluster: routes may be in any namespace, and so may their backends.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels: {{- include "labels" $ | nindent 4 }}
rules:
  - { apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses, gateways, tlsroutes], verbs: [get, list, watch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses/status, gateways/status, tlsroutes/status], verbs: [patch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "labels" $ | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }} }
subjects: [{{ toJson $account }}]
---
# Only in the namespaces of Gateways: their certificates, and the objects that run them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-run
  labels: {{- include "labels" $ | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [secrets], verbs: [list, watch] }
  - { apiGroups: [""], resources: [services, serviceaccounts], verbs: [get, create, patch, delete] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [apps], resources: [deployments], verbs: [get, list, watch, create, patch, delete] }
{{- range ternary (list "*") . (has "*" .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ ternary "ClusterRoleBinding" "RoleBinding" (eq . "*") }}
metadata:
  name: {{ $name }}-run
  {{- if ne . "*" }}
  namespace: {{ . | quote }}
  {{- end }}
  labels: {{- include "labels" $ | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}-run }
subjects: [{{ toJson $account }}]
{{- end }}
{{- end }}
