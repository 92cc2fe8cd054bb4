# values.schema.json checks these values. docs/start/install-kubernetes.md shows how to install.

# Refuses values that `ursactl check --production` would fail: it needs at least two Pods of the control plane and of the ingress.
production: false

# The cluster also runs Kuma, and moves to Ursa one namespace at a time: docs/guides/migrate-a-cluster.md.
besideKuma: false

controlPlane:
  zone: ""                      # name of this cluster in the mesh, such as east; no default
  replicas: 2                   # one Pod is active, the others stand by
  kdsGlobalAddress: ""          # host:port of the global control plane, or a list of them, if not as in join.existingSecret
  resources:
    requests: { cpu: 100m, memory: 128Mi }
    limits: { memory: 1Gi }
  config: {}                    # settings of zone-cp, as in its configuration file
  extraEnv: []                  # variables of its container
  extraVolumes: []              # volumes of its Pods, such as the CA of a Vault
  extraVolumeMounts: []
  webhooks:
    port: 5443                  # where the API server calls the Pods; firewalls usually leave 10250 open: docs/reference/platforms.md
    requireSidecars: true       # the API server refuses a Pod of the mesh that got no sidecar, as before the control plane's first start
  hostNetwork: false            # for API servers that reach no Pod's address. Each Pod then needs its own node, and listens on that node's addresses
  service: { labels: {}, annotations: {}, spec: {} }
  serviceAccount: { annotations: {} }

# The sidecars that Pods get.
dataPlane:
  image:
    repository: localhost/ursa-proxy
    tag: ""                     # the chart's appVersion
    digest: ""                  # sha256:...; it overrides the tag, so change it at each upgrade
  containerPatches: []          # names of ContainerPatches for all sidecars
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 512Mi }
  initResources: {}             # resources of the init container kuma-init; by default those of the sidecar
  storeConfig: true             # sidecars, ingresses and Gateways keep their configuration and keys in memory, so their containers restart without the zone

# The CNI plugin redirects Pods instead of an init container, so that they need no NET_ADMIN: docs/guides/run-pods-without-net-admin.md.
cni:
  enabled: false
  platform: ""                  # gke, k3s, k3d, minikube or openshift: sets the next four values for that platform
  # binDir: /opt/cni/bin        # the nodes' folder of CNI plugins
  # netDir: /etc/cni/net.d      # the nodes' folder of network configurations
  # netnsDir: /var/run/netns    # the nodes' folder of network namespaces
  # chained: true               # false: no file of the nodes changes, and a Pod is redirected when its sidecar starts
  confName: ""                  # the file in netDir that gets the plugin; by default the first one
  namespace: kube-system        # where the agents run; it must allow the Pod security level `privileged`
  nodeSelector: { kubernetes.io/os: linux }
  resources:
    requests: { cpu: 10m, memory: 32Mi }
    limits: { memory: 256Mi }

# Gateways of the Gateway API, whose kinds the cluster must have: docs/guides/expose-services-in-kubernetes.md.
gateway:
  namespaces: []                # where Gateways may be, or ["*"]. The control plane reads the Secrets of these namespaces, and makes Deployments there
  className: ursa               # the GatewayClass that the chart makes; "" for none

# Requests start Deployments that have no replicas: docs/guides/scale-to-zero.md.
scaleFromZero:
  enabled: false                # the control plane may scale Deployments, in all namespaces

# `ursactl upgrade proxies` restarts the workloads whose sidecars are outdated: docs/operate/upgrade-proxies.md.
restartWorkloads:
  enabled: false                # the control plane may change workloads, and create and delete Pods, in all namespaces
  trialPods: true               # a trial Pod must start the new sidecar before its workload restarts

# The way into this cluster for other zones, and out of it to servers that are not in the mesh.
ingress:
  enabled: true
  replicas: 2                   # spread over nodes and availability zones, with a disruption budget
  address: ""                   # host:port for other zones, if not that of the load balancer
  relay: ""                     # hides this zone: the zone that relays calls to it, instead of a load balancer; docs/guides/hide-a-zone.md
  # The Service also takes nodePort, labels, loadBalancerClass, loadBalancerIP, externalTrafficPolicy, ipFamilyPolicy, ipFamilies, and `spec` for any other field.
  service: { type: LoadBalancer, port: 10001, annotations: {}, loadBalancerSourceRanges: [] }
  serviceAccount: { annotations: {} }
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 512Mi }

# The meshes that have such a way; `ingress` here is put over that above, for one mesh: { name: payments, ingress: { service: { port: 10011 } } }
meshes:
  - name: default

# The Secret that the global control plane made for this zone: address, ca.crt, token. Without it the zone works alone.
join:
  existingSecret: ""

# Objects with the label ursa.io/scope=global become resources of the global control plane: docs/guides/apply-from-git.md.
globalObjects:
  existingSecret: ""            # a Secret with address, ca.crt and token for its REST API. Set it in one cluster only

# Where MeshIdentities get certificates from: docs/guides/use-certificate-providers.md.
certManager:
  enabled: false                # the control plane may ask cert-manager for CAs
spire:
  enabled: false                # sidecars and ingresses mount the socket of the SPIRE agent; needs the SPIFFE CSI driver

# Metrics for a Prometheus operator, whose kinds the cluster must have: docs/operate/operations.md.
monitoring:
  podMonitor:
    enabled: false              # control plane and zone ingresses
    labels: {}                  # labels by which your Prometheus selects PodMonitors
    sidecarPort: 0              # also sidecars: the port that your MeshMetric names, such as 5670

# What Kubernetes' own roles allow in a namespace: docs/reference/kubernetes.md.
namespaceRoles:
  view: true                    # view, edit and admin read its policies, Dataplanes and MeshServices
  edit: false                   # edit and admin write its policies

crds:
  install: true                 # the definitions of Ursa's kinds; they stay when the chart goes

image:
  repository: localhost/ursa    # as `make images` names it
  tag: ""                       # the chart's appVersion
  digest: ""                    # sha256:...; it overrides the tag, so change it at each upgrade
  pullPolicy: IfNotPresent
  pullSecrets: []               # [{ name: registry }]; Pods with sidecars get them too, so their namespaces need these Secrets

# An HTTP proxy for connections that leave the cluster: docs/operate/across-clouds.md.
proxy:
  https: ""                     # HTTPS_PROXY: http://host:port
  none: []                      # NO_PROXY, besides the cluster's Services
  existingSecret: ""            # instead of `https`, if it has a password: a Secret with the key HTTPS_PROXY

commonLabels: {}                # labels of all Pods and other objects, except CRDs

# For the Pods of the control plane and the ingresses; the CNI agents get only podLabels. For one kind of Pod, set the same values under controlPlane,
# ingress or cni. There, `podTemplate` changes any other field: docs/reference/kubernetes.md.
podLabels: {}
podAnnotations: {}
podSecurity: {}                 # put over the Pod's securityContext
nodeSelector: {}
tolerations: []
affinity: {}                    # put over the default, which prefers different nodes and availability zones
topologySpreadConstraints: []   # without a labelSelector, a constraint counts the Pods of the same kind
priorityClassName: ""
