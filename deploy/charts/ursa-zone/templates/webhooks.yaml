{{- /* Every replica serves the webhooks. zone-cp/kubernetes/src/config.rs knows this Service's name, too. */}}
{{- $selector := merge (dict "app.kubernetes.io/component" "control-plane") (include "selector" . | fromYaml) }}
{{- $spec := dict "selector" $selector "ports" (list (dict "name" "webhooks" "port" 443 "targetPort" "webhooks")) }}
{{- $own := pick (default dict .Values.controlPlane.service) "labels" "annotations" }}
{{ include "ursa.service" (dict "root" . "name" (printf "%s-webhooks" .Release.Name) "spec" $spec "own" $own) }}
{{- if dig "webhooks" "requireSidecars" true .Values.controlPlane }}
{{- $name := printf "%s.%s" (include "name" .) .Release.Namespace }}
---
# Until the control plane has registered its webhooks, Pods of the mesh would start without a sidecar. This refuses them, and their controllers try again.
# The selectors are those of zone-cp/kubernetes/src/admission/registration.rs.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    matchPolicy: Equivalent
    resourceRules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced }]
    namespaceSelector:
      matchExpressions:
        - { key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ .Release.Namespace | quote }}] }
        {{- if .Values.besideKuma }}
        - { key: ursa.io/moved, operator: In, values: ["true"] }
        {{- end }}
    objectSelector:
      matchExpressions:
        - { key: kuma.io/sidecar-injection, operator: NotIn, values: [disabled, "false", "no"] }
        - { key: openshift.io/build.name, operator: DoesNotExist }
        - { key: openshift.io/deployer-pod-for.name, operator: DoesNotExist }
  validations:
    - expression: >-
        has(object.spec.initContainers) && object.spec.initContainers.exists(c, c.name == 'kuma-sidecar') ||
        object.spec.containers.exists(c, c.name == 'kuma-sidecar')
      message: >-
        this Pod of the mesh got no sidecar, because Ursa's webhooks are not registered: wait until Deployment {{ include "name" . }} in namespace
        {{ .Release.Namespace }} is ready, or give the Pod the label kuma.io/sidecar-injection: disabled
{{- range $suffix := list "namespaces" "pods" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}-{{ $suffix }}
  labels: {{- include "labels" $ | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
  matchResources:
    matchPolicy: Equivalent
    {{- if eq $suffix "namespaces" }}
    namespaceSelector:
      matchExpressions:
        - { key: kuma.io/sidecar-injection, operator: In, values: [enabled, "true", "yes"] }
        - { key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system] }
    objectSelector: {}
    {{- else }}
    namespaceSelector:
      matchExpressions: [{ key: kuma.io/sidecar-injection, operator: NotIn, values: [enabled, "true", "yes"] }]
    objectSelector:
      matchExpressions: [{ key: kuma.io/sidecar-injection, operator: In, values: [enabled, "true", "yes"] }]
    {{- end }}
{{- end }}
{{- end }}
