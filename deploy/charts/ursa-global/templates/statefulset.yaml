apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "set" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
data:
  config.yaml: |
    {{- include "settings" . | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "set" . }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "set" . }}-nodes
  # A node needs the others to start, so they start together.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: {{ .Values.storage.whenScaled }} }
  selector:
    matchLabels: {{- include "selector" . | nindent 6 }}
  template: {{- include "ursa.pod" (dict "root" . "base" (include "global.pod" .) "own" (dict "podTemplate" .Values.podTemplate) "spread" (include "selector" . | fromYaml)) | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {{- include "selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size }} } }

{{- define "global.pod" }}
metadata:
  # Not the chart's version: it alone restarts nobody.
  labels: {{- include "selector" . | nindent 4 }}
  annotations:
    checksum/settings: {{ include "settings" . | sha256sum | quote }}
    kubectl.kubernetes.io/default-container: global-cp
    {{- if not .Values.monitoring.podMonitor.enabled }}
    prometheus.io/scrape: "true"
    prometheus.io/port: "5680"
    {{- end }}
spec:
  serviceAccountName: {{ include "set" . }}
  # Only the helpers get a token, below.
  automountServiceAccountToken: false
  # 3 s until clients go elsewhere, 30 s to leave the group, 21 s to end in order.
  terminationGracePeriodSeconds: 60
  securityContext: {{ include "security" . }}
  initContainers:
    {{- if .Values.storage.initOwner }}
    - name: own
      {{- include "own" (list . "data" "/data") | nindent 6 }}
      {{- include "helper" . | nindent 6 }}
    {{- end }}
    - name: prepare
      args:
        - kubernetes
        - prepare
        - --name={{ .Release.Name }}
        {{- include "names" . | nindent 8 }}
      securityContext: {{ include "confined" . }}
      volumeMounts:
        {{- include "mounts" . | nindent 8 }}
        - { name: kubernetes, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      {{- include "helper" . | nindent 6 }}
    - name: keep
      restartPolicy: Always
      args:
        - kubernetes
        - keep
        - --name={{ .Release.Name }}
        {{- range .Values.zones }}
        - --zone={{ . }}
        {{- end }}
        {{- with .Values.kds.address }}
        - --zone-sync={{ . }}
        {{- end }}
        {{- with .Values.kds.service.port }}{{ if ne (int .) 5685 }}
        - --zone-sync-port={{ . }}
        {{- end }}{{ end }}
        {{- include "names" . | nindent 8 }}
      securityContext: {{ include "confined" . }}
      volumeMounts:
        {{- include "mounts" . | nindent 8 }}
        - { name: kubernetes, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      {{- include "helper" . | nindent 6 }}
  containers:
    - name: global-cp
      image: {{ include "image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      terminationMessagePolicy: FallbackToLogsOnError
      command: [global-cp]
      args: [run, --config, /run/ursa/config.yaml]
      {{- if or (include "proxy" .) .Values.extraEnv }}
      env:
        {{- with include "proxy" . }}{{ . | trim | nindent 8 }}{{ end }}
        {{- with .Values.extraEnv }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- end }}
      ports:
        - { name: diagnostics, containerPort: 5680 }
        - { name: api, containerPort: 5682 }
        - { name: nodes, containerPort: 5683 }
        - { name: kds, containerPort: 5685 }
      lifecycle: { preStop: { exec: { command: [global-cp, kubernetes, leave] } } }
      # Nodes that lose each other for a moment stay ready: during an upgrade Kubernetes ends all at once that are not (from 1.35 on, for Pods that
      # start together: updateStatefulSetAfterInvariantEstablished in pkg/controller/statefulset).
      readinessProbe: { httpGet: { path: /ready, port: diagnostics }, periodSeconds: 1, timeoutSeconds: 2, failureThreshold: 15 }
      livenessProbe: { httpGet: { path: /healthy, port: diagnostics }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
      resources: {{- toYaml .Values.resources | nindent 8 }}
      securityContext: {{ include "confined" . }}
      volumeMounts:
        {{- include "mounts" . | nindent 8 }}
        {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    - { name: run, emptyDir: { medium: Memory, sizeLimit: 16Mi } }
    - { name: settings, configMap: { name: {{ include "set" . }} } }
    - name: kubernetes
      projected:
        sources:
          - serviceAccountToken: { path: token, expirationSeconds: 3600 }
          - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
          - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
    {{- with .Values.tls.existingSecret }}
    - { name: tls, secret: { secretName: {{ . }} } }
    {{- end }}
    {{- with .Values.encryption.existingSecret }}
    - { name: encryption, secret: { secretName: {{ . }} } }
    {{- end }}
    {{- with .Values.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
