{{- /* Backups on a schedule. Their labels are not those of the control plane: its Services must not select their Pods, and whoever removes its volumes by
     label must not remove its backups. */ -}}
{{- with .Values.backup }}
{{- if or .schedule (and $.Values.production .recipients) }}
{{- $name := printf "%s-backup" (include "set" $) }}
{{- if not .recipients }}
{{- fail "backup.schedule is set and backup.recipients is empty: a backup holds every Secret of the mesh, so it is always encrypted. Make a key with `global-cp backup keys --out backup-key`, keep that file, and set backup.recipients={age1...} to what the command prints" }}
{{- end }}
{{- $selector := dict "app.kubernetes.io/name" "ursa-global-backup" "app.kubernetes.io/instance" $.Release.Name }}
{{- $labels := merge (dict) $selector (include "labels" $ | fromYaml) }}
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
      template:
        metadata:
          labels: {{- toYaml $selector | nindent 12 }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          {{- include "placement" $ | trim | nindent 10 }}
          {{- if $.Values.storage.initOwner }}
          initContainers:
            - name: own
              image: {{ include "image" $ }}
              imagePullPolicy: {{ $.Values.image.pullPolicy }}
              command: [global-cp]
              {{- include "own" (list $ "backup" "/backup") | nindent 14 }}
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
                - --keep={{ .keep }}
                {{- range .recipients }}
                - --recipient={{ . }}
                {{- end }}
              resources: { requests: { cpu: 10m, memory: 32Mi }, limits: { memory: 256Mi } }
              securityContext: {{ include "confined" $ }}
              volumeMounts:
                - { name: backup, mountPath: /backup }
                - { name: admin, mountPath: /run/ursa, readOnly: true }
          volumes:
            - { name: backup, persistentVolumeClaim: { claimName: {{ .storage.existingClaim | default $name }} } }
            - { name: admin, secret: { secretName: {{ $.Release.Name }}-admin-token, defaultMode: 0440, items: [{ key: ca.crt, path: ca.crt }, { key: token, path: token }] } }
{{- end }}
{{- end }}
