{{- /* Backups on a schedule. Their labels are not those of the control plane: its Services must not select their Pods, and whoever removes its volumes by
     label must not remove its backups. */ -}}
{{- with .Values.backup }}
{{- if ne (toString .enabled) "false" }}
{{- $name := printf "%s-backup" (include "set" $) }}
{{- $selector := dict "app.kubernetes.io/name" "ursa-global-backup" "app.kubernetes.io/instance" $.Release.Name }}
{{- $labels := merge (dict) $selector (include "labels" $ | fromYaml) }}
{{- $job := dict "root" $ "selector" $selector "claim" (.storage.existingClaim | default $name) }}
{{- /* An annotation for the nodes may ask for a sidecar, with which a Job never ends. */}}
{{- $pod := dict "root" $ "own" . "skip" (list "podAnnotations") }}
{{- if not .storage.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
  # Backups are for the time after.
  annotations: { helm.sh/resource-policy: keep }
spec:
  accessModes: [ReadWriteOnce]
  {{- with .storage.class }}
  storageClassName: {{ . }}
  {{- end }}
  resources: { requests: { storage: {{ .storage.size }} } }
---
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  schedule: {{ .schedule | default "17 3 * * *" | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 3
      # One that waits for its volume for ever would keep all others back.
      activeDeadlineSeconds: 3600
      template: {{- include "ursa.pod" (set $pod "base" (include "backup.pod" (set $job "isFirst" false))) | nindent 8 }}
---
{{- /* The first backup. Most clusters bind a claim only when a Pod uses it, and `helm --wait` waits for that.
     Kubernetes refuses to change a Job's Pod, so another Pod gives the Job another name. */}}
{{- $first := include "ursa.pod" (set $pod "base" (include "backup.pod" (set $job "isFirst" true))) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ sha256sum $first | trunc 7 }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  # The nodes start or restart meanwhile.
  backoffLimit: 20
  activeDeadlineSeconds: 3600
  template: {{- $first | nindent 4 }}
{{- end }}
{{- end }}

{{- define "backup.pod" }}
{{- $ := .root }}
metadata:
  labels: {{- toYaml .selector | nindent 4 }}
spec:
  restartPolicy: {{ ternary "OnFailure" "Never" .isFirst }}
  automountServiceAccountToken: false
  securityContext: {{ include "security" $ }}
  {{- if $.Values.storage.initOwner }}
  initContainers:
    - name: own
      image: {{ include "image" $ }}
      imagePullPolicy: {{ $.Values.image.pullPolicy }}
      command: [global-cp]
      {{- include "own" (list $ "backup" "/backup") | nindent 6 }}
  {{- end }}
  containers:
    - name: backup
      image: {{ include "image" $ }}
      imagePullPolicy: {{ $.Values.image.pullPolicy }}
      terminationMessagePolicy: FallbackToLogsOnError
      command: [global-cp]
      args:
        - backup
        - --address={{ include "set" $ }}.{{ $.Release.Namespace }}.svc:5682
        - --ca-file=/run/ursa/ca.crt
        - --token-file=/run/ursa/token
        - --out-dir=/backup/{{ $.Release.Name }}
        {{- /* After a loss of all data, the first backup is empty, and must not displace a good one. */}}
        {{- if not .isFirst }}
        - --keep={{ $.Values.backup.keep }}
        {{- end }}
        {{- range $.Values.backup.recipients }}
        - --recipient={{ . }}
        {{- else }}
        - --recipient-file=/run/backup/recipient
        {{- end }}
      resources: { requests: { cpu: 10m, memory: 32Mi }, limits: { memory: 256Mi } }
      securityContext: {{ include "confined" $ }}
      volumeMounts:
        - { name: backup, mountPath: /backup }
        - { name: admin, mountPath: /run/ursa, readOnly: true }
        {{- if not $.Values.backup.recipients }}
        - { name: recipient, mountPath: /run/backup, readOnly: true }
        {{- end }}
  volumes:
    - { name: backup, persistentVolumeClaim: { claimName: {{ .claim }} } }
    - { name: admin, secret: { secretName: {{ $.Release.Name }}-admin-token, defaultMode: 0440, items: [{ key: ca.crt, path: ca.crt }, { key: token, path: token }] } }
    {{- if not $.Values.backup.recipients }}
    {{- /* The nodes make this Secret: global-cp/src/kubernetes/keys.rs. The Pod does not get its private key. */}}
    - { name: recipient, secret: { secretName: {{ include "set" $ }}-backup, items: [{ key: recipient, path: recipient }] } }
    {{- end }}
{{- end }}
