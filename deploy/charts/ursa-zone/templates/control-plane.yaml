{{- /* These Services select the active Pod: zone-cp/kubernetes/src/active.rs. */}}
{{- $selector := include "selector" . | fromYaml }}
{{- $ports := list (dict "name" "proxies" "port" 5678 "targetPort" "proxies") (dict "name" "api" "port" 5682 "targetPort" "api") (dict "name" "webhooks" "port" 443 "targetPort" "webhooks") }}
{{- $spec := dict "selector" (merge (dict "ursa.io/active" (include "name" .)) $selector) "ports" $ports }}
{{- range list (include "name" .) (include "service" .) | uniq }}
{{ include "ursa.service" (dict "root" $ "name" . "spec" $spec "own" $.Values.controlPlane.service) }}
---
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "name" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
data:
  config.yaml: |
    {{- include "settings" . | nindent 4 }}
  # A Pod of 0.7 that takes over during the upgrade waits only for the kinds in this list.
  granted-kinds: Node EndpointSlice HTTPRoute GRPCRoute ReferenceGrant ServiceExport ServiceImport MutatingWebhookConfiguration ValidatingWebhookConfiguration PodDisruptionBudget
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "name" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controlPlane.replicas }}
  # A new Pod stands by before the active one ends. With hostNetwork, it may need the ports of an old Pod.
  strategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: {{ if .Values.controlPlane.hostNetwork }}1{{ else }}0{{ end }}, maxSurge: 1 } }
  selector:
    matchLabels: {{- include "selector" . | nindent 6 }}
  template: {{- include "ursa.pod" (dict "root" . "base" (include "zone.pod" .) "own" .Values.controlPlane "spread" $selector) | nindent 4 }}
---
{{- /* A drain of nodes ends one Pod at a time. */}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "name" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "selector" . | nindent 6 }}

{{- define "zone.pod" }}
metadata:
  labels:
    {{- include "selector" . | nindent 4 }}
    app.kubernetes.io/component: control-plane
  annotations:
    checksum/settings: {{ include "settings" . | sha256sum | quote }}
    {{- if not .Values.monitoring.podMonitor.enabled }}
    prometheus.io/scrape: "true"
    prometheus.io/port: "5680"
    {{- end }}
spec:
  serviceAccountName: {{ include "name" . }}
  terminationGracePeriodSeconds: 35
  securityContext: {{ include "ursa.security" (list . (dict "runAsUser" 5679 "runAsGroup" 5679 "fsGroup" 5679)) }}
  {{- if .Values.controlPlane.hostNetwork }}
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  {{- end }}
  containers:
    - name: zone-cp
      image: {{ include "ursa.image" (list . .Values.image) }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      # `kubectl describe` then says why it ended.
      terminationMessagePolicy: FallbackToLogsOnError
      command: [zone-cp]
      args: [run, --config, /etc/ursa/config.yaml]
      env:
        - { name: URSA_KUBERNETES__POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
        {{- with include "proxy" . }}{{ . | trim | nindent 8 }}{{ end }}
        {{- $addresses := .Values.controlPlane.kdsGlobalAddress }}
        {{- if $addresses }}
        - { name: URSA_GLOBAL__ADDRESSES, value: {{ kindIs "string" $addresses | ternary (list $addresses) $addresses | toJson | quote }} }
        {{- else if .Values.join.existingSecret }}
        - { name: GLOBAL, valueFrom: { secretKeyRef: { name: {{ .Values.join.existingSecret }}, key: address } } }
        - { name: URSA_GLOBAL__ADDRESSES, value: '["$(GLOBAL)"]' }
        {{- end }}
        {{- with (.Values.globalObjects).existingSecret }}
        - { name: URSA_KUBERNETES__GLOBAL_API__ADDRESS, valueFrom: { secretKeyRef: { name: {{ . }}, key: address } } }
        {{- end }}
        {{- with .Values.controlPlane.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
      ports:
        - { name: diagnostics, containerPort: 5680 }
        - { name: proxies, containerPort: 5678 }
        - { name: api, containerPort: 5682 }
        - { name: webhooks, containerPort: {{ include "webhookPort" . }} }
      # A drain evicts this Pod together with others. It must first tell their callers, because the next Pod needs longer to take over than they need to stop.
      lifecycle: { preStop: { sleep: { seconds: 5 } } }
      # A standby Pod that takes over must stay in the webhooks' Service while it loads.
      readinessProbe: { httpGet: { path: /ready, port: diagnostics }, periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 10 }
      livenessProbe: { httpGet: { path: /healthy, port: diagnostics }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
      resources: {{- toYaml .Values.controlPlane.resources | nindent 8 }}
      securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
      volumeMounts:
        - { name: data, mountPath: /data }
        - { name: settings, mountPath: /etc/ursa, readOnly: true }
        {{- if .Values.join.existingSecret }}
        - { name: join, mountPath: /join, readOnly: true }
        {{- end }}
        {{- if (.Values.globalObjects).existingSecret }}
        - { name: global-api, mountPath: /global-api, readOnly: true }
        {{- end }}
        {{- if .Values.monitoring.podMonitor.enabled }}
        - { name: metrics, mountPath: /metrics, readOnly: true }
        {{- end }}
        {{- with .Values.controlPlane.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    # A copy of what the cluster has; it goes with the Pod.
    - { name: data, emptyDir: {} }
    - { name: settings, configMap: { name: {{ include "name" . }} } }
    {{- with .Values.join.existingSecret }}
    - { name: join, secret: { secretName: {{ . }} } }
    {{- end }}
    {{- with (.Values.globalObjects).existingSecret }}
    - { name: global-api, secret: { secretName: {{ . }} } }
    {{- end }}
    {{- if .Values.monitoring.podMonitor.enabled }}
    - { name: metrics, secret: { secretName: {{ include "name" . }}-metrics, optional: true } }
    {{- end }}
    {{- with .Values.controlPlane.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
