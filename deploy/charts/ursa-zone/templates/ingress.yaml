{{- range .Values.meshes }}
{{- $ingress := mergeOverwrite (deepCopy $.Values.ingress) (default dict .ingress) }}
{{- $app := eq .name "default" | ternary "ursa-zone-ingress" (printf "ursa-zone-ingress-%s" .name) }}
{{- $name := $app | replace "ursa-" (printf "%s-" $.Release.Name) }}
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
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "labels" $ | nindent 4 }}
    k8s.kuma.io/zone-proxy-type: ingress
    kuma.io/mesh: {{ .name }}
  annotations:
    {{- with $ingress.address }}
    ursa.io/advertised-address: {{ . | quote }}
    {{- end }}
    {{- with $ingress.service.annotations }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  type: {{ $ingress.service.type }}
  {{- with $ingress.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector: { app.kubernetes.io/name: {{ $app }}, app.kubernetes.io/instance: {{ $.Release.Name }} }
  ports: [{ name: ingress, port: {{ $ingress.service.port }}, targetPort: ingress }]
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
    matchLabels: { app.kubernetes.io/name: {{ $app }}, app.kubernetes.io/instance: {{ $.Release.Name }} }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "labels" $ | nindent 4 }}
spec:
  replicas: {{ $ingress.replicas }}
  selector:
    matchLabels: { app.kubernetes.io/name: {{ $app }}, app.kubernetes.io/instance: {{ $.Release.Name }} }
  template:
    metadata:
      labels: { app.kubernetes.io/name: {{ $app }}, app.kubernetes.io/instance: {{ $.Release.Name }}, kuma.io/mesh: {{ .name }} }
    spec:
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      # 30 s for open connections, and some for the rest.
      terminationGracePeriodSeconds: 50
      {{- with $.Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $.Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with $.Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $.Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: { app.kubernetes.io/name: {{ $app }}, app.kubernetes.io/instance: {{ $.Release.Name }} }
            {{- end }}
      securityContext: { runAsUser: 5678, runAsGroup: 5678, runAsNonRoot: true, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: zone-ingress
          image: {{ $.Values.dataPlane.image.repository }}:{{ $.Values.dataPlane.image.tag | default $.Chart.AppVersion }}
          terminationMessagePolicy: FallbackToLogsOnError
          command: [zone-ingress]
          args:
            - run
            - --name=$(POD_NAME).$(POD_NAMESPACE)
            - --workload={{ $name }}
            - --mesh={{ .name }}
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
            {{- if $ingress.relay }}{{ with include "proxy" $ }}{{ . | trim | nindent 12 }}{{ end }}{{ end }}
          ports:
            - { name: ingress, containerPort: 10001 }
            - { name: ready, containerPort: 9902 }
            {{- if $.Values.monitoring.podMonitor.enabled }}
            - { name: diagnostics, containerPort: 5680 }
            {{- end }}
          {{- /* The timeout is a sidecar's. With the default of 1 s, busy ingresses all become unready, and the zone withdraws its address. */}}
          readinessProbe: { httpGet: { path: /ready, port: ready }, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 2 }
          resources: {{- toYaml $ingress.resources | nindent 12 }}
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: tmp, mountPath: /tmp }
            {{- if ($.Values.spire).enabled }}
            - { name: spire, mountPath: /run/spire/sockets, readOnly: true }
            {{- end }}
            - { name: ursa, mountPath: /var/run/ursa, readOnly: true }
      volumes:
        - { name: tmp, emptyDir: { sizeLimit: 100Mi } }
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
{{- end }}
