{{- range list (include "name" .) (include "service" .) | uniq }}
apiVersion: v1
kind: Service
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" $ | nindent 4 }}
spec:
  # The active Pod: zone-cp/kubernetes/src/active.rs.
  selector:
    {{- include "selector" $ | nindent 4 }}
    ursa.io/active: {{ include "name" $ }}
  ports:
    - { name: proxies, port: 5678, targetPort: proxies }
    - { name: api, port: 5682, targetPort: api }
    - { name: webhooks, port: 443, targetPort: webhooks }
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
  # rbac.yaml grants these kinds, and older charts did not. The control plane waits for their lists: zone-cp/kubernetes/src/watch/access.rs.
  granted-kinds: Node EndpointSlice HTTPRoute GRPCRoute ReferenceGrant ServiceExport ServiceImport MutatingWebhookConfiguration ValidatingWebhookConfiguration
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "name" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.controlPlane.replicas }}
  # A new Pod stands by before the active one ends.
  strategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 0, maxSurge: 1 } }
  selector:
    matchLabels: {{- include "selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "selector" . | nindent 8 }}
      annotations:
        checksum/settings: {{ include "settings" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      serviceAccountName: {{ include "name" . }}
      enableServiceLinks: false
      terminationGracePeriodSeconds: 35
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $security := dict "runAsUser" 5679 "runAsGroup" 5679 "fsGroup" 5679 "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") }}
      {{- range $key, $value := .Values.podSecurity }}{{ $_ := set $security $key $value }}{{ end }}
      securityContext: {{- toYaml $security | nindent 8 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range $weight, $key := dict "100" "kubernetes.io/hostname" "50" "topology.kubernetes.io/zone" }}
            - weight: {{ $weight }}
              podAffinityTerm: { topologyKey: {{ $key }}, labelSelector: { matchLabels: { {{ include "selector" $ | replace "\n" ", " }} } } }
            {{- end }}
      containers:
        - name: zone-cp
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # `kubectl describe` then says why it ended.
          terminationMessagePolicy: FallbackToLogsOnError
          command: [zone-cp]
          args: [run, --config, /etc/ursa/config.yaml]
          env:
            - { name: URSA_KUBERNETES__POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- with include "proxy" . }}{{ . | trim | nindent 12 }}{{ end }}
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
            {{- with .Values.controlPlane.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - { name: diagnostics, containerPort: 5680 }
            - { name: proxies, containerPort: 5678 }
            - { name: api, containerPort: 5682 }
            - { name: webhooks, containerPort: 5443 }
          # A drain evicts this Pod together with others. It must first tell their callers, because the next Pod needs longer to take over than they need to stop.
          lifecycle: { preStop: { sleep: { seconds: 5 } } }
          readinessProbe: { httpGet: { path: /ready, port: diagnostics }, periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 2 }
          livenessProbe: { httpGet: { path: /healthy, port: diagnostics }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          resources: {{- toYaml .Values.controlPlane.resources | nindent 12 }}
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
            {{- with .Values.controlPlane.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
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
        {{- with .Values.controlPlane.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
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
