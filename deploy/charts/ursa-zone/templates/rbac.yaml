{{- $name := include "name" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
  {{- with (.Values.controlPlane.serviceAccount).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
---
{{- /* In the whole cluster: the mesh's own kinds, which people write in any namespace; Pods, Services, EndpointSlices and nodes, to know what is in the mesh, and where; what went wrong with them; routes of the Gateway API;
     exports and imports of Services; whether a CRD was created again; whose a sidecar's token is; whether a sidecar needs a CPU limit; and the webhooks. */}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}.{{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
rules:
  {{- if .Values.besideKuma }}
  - { apiGroups: [kuma.io], resources: [meshes, meshidentities], verbs: [list] }
  {{- else }}
  - { apiGroups: [kuma.io], resources: ["*"], verbs: [get, list, watch, create, update, patch, delete] }
  {{- end }}
  {{- /* When besideKuma goes off, the old Pods still write this group, and the new ones copy from it. */}}
  - { apiGroups: [move.ursa.io], resources: ["*"], verbs: [get, list, watch, create, update, patch, delete] }
  - { apiGroups: [""], resources: [pods, services, namespaces, nodes], verbs: [get, list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [resourcequotas, limitranges], verbs: [list] }
  - { apiGroups: [batch], resources: [jobs], verbs: [get] }
  - { apiGroups: [""], resources: [events], verbs: [create, patch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes, grpcroutes, referencegrants], verbs: [get, list, watch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [httproutes/status, grpcroutes/status], verbs: [patch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [get, list, watch] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status, serviceimports/status], verbs: [patch] }
  {{- if (.Values.globalObjects).existingSecret }}
  - { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [get] }
  {{- end }}
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  {{- if (.Values.scaleFromZero).enabled }}
  - { apiGroups: [apps], resources: [deployments/scale], verbs: [get, patch] }
  {{- end }}
  {{- if (.Values.restartWorkloads).enabled }}
  - { apiGroups: [apps], resources: [deployments, statefulsets, daemonsets], verbs: [get, patch] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list] }
  - { apiGroups: [""], resources: [pods], verbs: [create, delete] }
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create] }
  {{- end }}
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingwebhookconfigurations, mutatingwebhookconfigurations]
    resourceNames: [{{ include "webhookConfiguration" . }}]
    verbs: [get, list, watch, patch, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}.{{ .Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}.{{ .Release.Namespace }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }]
---
{{- /* In its own namespace: keys and CAs are Secrets, it notes how far it is, and which of its Pods is active. */}}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [secrets, configmaps], verbs: [get, list, watch, create, update, patch, delete] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [{{ $name }}], verbs: [get, list, watch, update] }
  - { apiGroups: [""], resources: [pods], verbs: [patch] }
  {{- if (.Values.certManager).enabled }}
  - { apiGroups: [cert-manager.io], resources: [certificaterequests], verbs: [create, watch, delete] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects: [{ kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }]
---
{{- /* The control plane fills these in, and does so again if they are replaced. They are here so that they go with the chart, and so that the account may change these two alone. */}}
{{- range list "Validating" "Mutating" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: {{ . }}WebhookConfiguration
metadata:
  name: {{ include "webhookConfiguration" $ }}
  labels: {{- include "labels" $ | nindent 4 }}
{{- end }}
