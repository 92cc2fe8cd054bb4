{{- range .Values.meshes }}
{{- $ingress := mergeOverwrite (deepCopy $.Values.ingress) (default dict .ingress) }}
{{- $app := eq .name "default" | ternary "ursa-zone-ingress" (printf "ursa-zone-ingress-%s" .name) }}
{{- $name := $app | replace "ursa-" (printf "%s-" $.Release.Name) }}
{{- $selector := dict "app.kubernetes.io/name" $app "app.kubernetes.io/instance" $.Release.Name }}
{{- if $ingress.enabled }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" $ | nindent 4 }}
  {{- with ($ingress.serviceAccount).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- if and $ingress.relay $ingress.address }}{{ fail "ingress.relay excludes ingress.address: other zones use the relay's address" }}{{ end }}
{{- if not $ingress.relay }}
---
{{- /* The zone control plane tells other zones the address of this Service: zone-cp/kubernetes/src/pods.rs. */}}
{{- $labels := dict "k8s.kuma.io/zone-proxy-type" (empty $.Values.besideKuma | ternary "ingress" "ursa-ingress") "kuma.io/mesh" .name }}
{{- $annotations := empty $ingress.address | ternary (dict) (dict "ursa.io/advertised-address" $ingress.address) }}
{{- $spec := dict "selector" $selector "ports" (list (dict "name" "ingress" "port" $ingress.service.port "targetPort" "ingress")) }}
{{ include "ursa.service" (dict "root" $ "name" $name "labels" $labels "annotations" $annotations "spec" $spec "own" $ingress.service) }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson $selector }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" $ | nindent 4 }}
spec:
  replicas: {{ $ingress.replicas }}
  # An old Pod ends only when a new one is ready.
  strategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 0 } }
  selector:
    matchLabels: {{ toJson $selector }}
  {{- $base := include "ingress.pod" (dict "root" $ "ingress" $ingress "name" $name "mesh" .name "selector" $selector) }}
  template: {{- include "ursa.pod" (dict "root" $ "base" $base "own" $ingress "spread" $selector "weight" 100) | nindent 4 }}
{{- end }}
{{- end }}

{{- define "ingress.pod" }}
{{- $ingress := .ingress }}{{ $name := .name }}{{ $ := .root }}
{{- $image := include "ursa.image" (list $ $.Values.dataPlane.image) }}
{{- $storesNothing := eq (toString $.Values.dataPlane.storeConfig) "false" }}
metadata:
  labels: {{ merge (dict "kuma.io/mesh" .mesh) .selector | toJson }}
spec:
  serviceAccountName: {{ $name }}
  automountServiceAccountToken: false
  # 30 s for open connections, and some for the rest.
  terminationGracePeriodSeconds: 50
  securityContext: {{ include "ursa.security" (list $ (dict "runAsUser" 5678 "runAsGroup" 5678)) }}
  containers:
    - name: zone-ingress
      image: {{ $image }}
      terminationMessagePolicy: FallbackToLogsOnError
      command: [zone-ingress]
      args:
        - run
        - --name=$(POD_NAME).$(POD_NAMESPACE)
        - --workload={{ $name }}
        - --mesh={{ .mesh }}
        - --address=$(POD_IP)
        - --egress-port=10002
        {{- with $ingress.relay }}
        - --relay={{ . }}
        {{- end }}
        - --cp-address=https://{{ include "service" $ }}.{{ $.Release.Namespace }}.svc:5678
        - --ca-cert-file=/var/run/ursa/ca.crt
        - --account-token-file=/var/run/ursa/token
        - --work-dir=/tmp/ursa
        - --readiness-address=$(POD_IP)
        {{- if ($.Values.spire).enabled }}
        - --spire-socket-path=/run/spire/sockets/socket
        {{- end }}
        {{- if $.Values.monitoring.podMonitor.enabled }}
        - --diagnostics-address=0.0.0.0:5680
        {{- end }}
      env:
        - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
        - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
        - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
        {{- if not $storesNothing }}
        - { name: STATE_DIRECTORY, value: /var/lib/ursa/proxy }
        {{- else }}
        - { name: STORE_CONFIG, value: "false" }
        {{- end }}
        {{- if $ingress.relay }}{{ with include "proxy" $ }}{{ . | trim | nindent 8 }}{{ end }}{{ end }}
      ports:
        - { name: ingress, containerPort: 10001 }
        - { name: ready, containerPort: 9902 }
        {{- if $.Values.monitoring.podMonitor.enabled }}
        - { name: diagnostics, containerPort: 5680 }
        {{- end }}
      {{- /* The timeout is a sidecar's. With the default of 1 s, busy ingresses all become unready, and the zone withdraws its address. */}}
      readinessProbe: { httpGet: { path: /ready, port: ready }, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 2 }
      resources: {{- toYaml $ingress.resources | nindent 8 }}
      securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
      volumeMounts:
        - { name: tmp, mountPath: /tmp }
        {{- if ($.Values.spire).enabled }}
        - { name: spire, mountPath: /run/spire/sockets, readOnly: true }
        {{- end }}
        - { name: ursa, mountPath: /var/run/ursa, readOnly: true }
        {{- if not $storesNothing }}
        - { name: ursa-state, mountPath: /var/lib/ursa }
        {{- end }}
  volumes:
    - { name: tmp, emptyDir: { sizeLimit: 100Mi } }
    {{- if not $storesNothing }}
    - { name: ursa-state, emptyDir: { medium: Memory, sizeLimit: 100Mi } }
    {{- end }}
    {{- if ($.Values.spire).enabled }}
    - { name: spire, csi: { driver: csi.spiffe.io, readOnly: true } }
    {{- end }}
    - name: ursa
      projected:
        sources:
          - serviceAccountToken: { path: token, audience: ursa-zone, expirationSeconds: 3600 }
          # The Pod waits for it: the control plane makes it when it starts for the first time.
          - secret: { name: ursa-zone-authority, items: [{ key: ca.crt, path: ca.crt }] }
{{- end }}
