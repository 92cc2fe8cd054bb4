# values.schema.json checks these values. docs/start/install-kubernetes.md shows how to install, docs/operate/backup.md how to use `backup`.

# Requires three replicas, and keys of which you have a copy: backup.recipients and encryption.existingSecret.
production: false

# 1, 3 or 5. Three survive the loss of one node, five of two.
replicas: 3

# Zones that get a Secret RELEASE-join-ZONE with all that they need to join.
zones: []

image:
  repository: localhost/ursa    # as `make images` names it
  tag: ""                       # the chart's appVersion
  digest: ""                    # sha256:...; it overrides the tag, so change it at each upgrade
  pullPolicy: IfNotPresent
  pullSecrets: []

storage:
  size: 10Gi
  class: ""                     # the cluster's default
  whenScaled: Retain            # Delete removes the volumes of Pods that are scaled away, all of them at 0 replicas
  initOwner: false              # for volumes that belong to root whatever fsGroup says, such as hostPath; needs a container as root

# Where zones connect to.
kds:
  address: ""                   # host:port, if not that of the load balancer; the nodes' certificates get this host
  # The Service also takes nodePort, labels, loadBalancerClass, loadBalancerIP, externalTrafficPolicy, ipFamilyPolicy, ipFamilies, and `spec` for any other field.
  service: { type: LoadBalancer, port: 5685, annotations: {}, loadBalancerSourceRanges: [] }  # another port, such as 443, comes beside 5685

# REST API, for kumactl and administrators. Its Service takes the same values.
api:
  service: { type: ClusterIP, port: 5682, annotations: {}, loadBalancerSourceRanges: [] }  # another port, such as 443, comes beside 5682

tls:
  names: []                     # further names and addresses for the certificate
  existingSecret: ""            # a certificate of your own: tls.crt, tls.key, ca.crt; it must also hold for RELEASE-global.NAMESPACE.svc

encryption:
  existingSecret: ""            # the key-encryption key, in `key`; otherwise the nodes make one, in the Secret RELEASE-global-key

# Backups by a CronJob, and a first one at once: docs/operate/backup.md.
backup:
  enabled: true
  schedule: ""                  # as of cron, in UTC; by default "17 3 * * *"
  recipients: []                # who can open them: what `global-cp backup keys` prints; by default the key in the Secret RELEASE-global-backup
  keep: 14                      # the newest; older ones are removed
  storage: { size: 10Gi, class: "", existingClaim: "" }

# Metrics for a Prometheus operator, whose kinds the cluster must have: docs/operate/operations.md.
monitoring:
  podMonitor: { enabled: false, labels: {} }    # labels by which your Prometheus selects PodMonitors

# Settings of global-cp, as in its configuration file.
config: {}

resources:
  requests: { cpu: 100m, memory: 256Mi }
  limits: { memory: 2Gi }
# An HTTP proxy for connections that leave the cluster: docs/operate/across-clouds.md.
proxy:
  https: ""                     # HTTPS_PROXY: http://host:port
  none: []                      # NO_PROXY, besides the cluster's Services
  existingSecret: ""            # instead of `https`, if it has a password: a Secret with the key HTTPS_PROXY

extraEnv: []                    # variables of the container global-cp
extraVolumes: []                # volumes of the Pods, such as the CA of an OpenID provider
extraVolumeMounts: []
serviceAccount: { annotations: {} }

commonLabels: {}                # labels of all Pods and other objects, except the nodes' volumes

# For the Pods of the nodes and the backups. For the backups alone, set the same values under `backup`, except podSecurity.
podLabels: {}
podAnnotations: {}              # not for the backups
podSecurity: {}                 # put over the Pod's securityContext
nodeSelector: {}
tolerations: []
affinity: {}                    # put over the default, which prefers different nodes and availability zones
topologySpreadConstraints: []   # without a labelSelector, a constraint counts the Pods of the same kind
priorityClassName: ""
podTemplate: {}                 # changes any other field, not for the backups: docs/reference/kubernetes.md
