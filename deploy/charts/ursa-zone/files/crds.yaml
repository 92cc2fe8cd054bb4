---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshes.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: Mesh
    listKind: MeshList
    plural: meshes
    shortNames:
    - m
    singular: mesh
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh
        properties:
          spec:
            description: >-
              A set of services that trust each other. Policies and proxies belong to one
              mesh.
            properties:
              skipCreatingInitialPolicies:
                description: >-
                  The kinds of initial policies that a new mesh does not get, such as
                  `MeshRetry`. `*` skips all.
                items:
                  type: string
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: zones.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: Zone
    listKind: ZoneList
    plural: zones
    shortNames:
    - z
    singular: zone
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Zone
        properties:
          spec:
            description: >-
              A part of the deployment with its own control plane, such as a Kubernetes
              cluster or a group of machines.
            properties:
              enabled:
                description: "Whether other zones get this zone's services. Default: true."
                type: boolean
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: dataplanes.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: Dataplane
    listKind: DataplaneList
    plural: dataplanes
    shortNames:
    - dp
    singular: dataplane
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .metadata.labels.kuma\.io/workload
      name: Workload
      type: string
    - jsonPath: .spec.networking.address
      name: Address
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Dataplane
        properties:
          mesh:
            description: The mesh that it belongs to
            type: string
          spec:
            description: >-
              One proxy and the application beside it. In Kubernetes, the zone creates a
              Dataplane for each Pod with a sidecar.
            properties:
              networking:
                description: The proxy's address and ports.
                properties:
                  address:
                    description: IP address or DNS name under which other proxies reach this one.
                    type: string
                  admin:
                    description: Envoy's admin interface.
                    properties:
                      port:
                        description: The port of the admin interface.
                        x-kubernetes-int-or-string: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  gateway:
                    description: Makes the proxy a gateway, which gets its requests from outside the mesh.
                    properties:
                      tags:
                        additionalProperties:
                          type: string
                        description: The tags of the gateway, as in Kuma 2.
                        type: object
                      type:
                        description: |-
                          The type of gateway.

                          One of DELEGATED.
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  inbound:
                    description: The ports at which the proxy accepts calls for its application.
                    items:
                      properties:
                        address:
                          description: "The address to listen on. Default: `networking.address`."
                          type: string
                        health:
                          description: The readiness of the application. Absent means ready.
                          properties:
                            ready:
                              description: Whether the application can take calls.
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        name:
                          description: The name of the port. Policies select it as `sectionName`.
                          type: string
                        port:
                          description: The port at which other proxies call this one.
                          x-kubernetes-int-or-string: true
                        protocol:
                          description: "The application's protocol, such as `http`, `http2`, `grpc` or `tcp`. Default: `tcp`."
                          type: string
                        serviceAddress:
                          description: The address at which the proxy calls the application.
                          type: string
                        servicePort:
                          description: "The application's port. Default: `port`."
                          x-kubernetes-int-or-string: true
                        serviceProbe:
                          description: >-
                            Kuma's probe of the application. It has no effect in Ursa, whose sidecar
                            watches the application without it.
                          properties:
                            healthyThreshold:
                              description: Consecutive successes after which the application is healthy.
                              x-kubernetes-int-or-string: true
                            interval:
                              description: |-
                                The interval between probes.

                                A duration such as 15s.
                              type: string
                            tcp:
                              description: Probes by opening a TCP connection.
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            timeout:
                              description: |-
                                The timeout of one probe.

                                A duration such as 15s.
                              type: string
                            unhealthyThreshold:
                              description: Consecutive failures after which the application is unhealthy.
                              x-kubernetes-int-or-string: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        state:
                          description: |-
                            The state of the inbound. Only an inbound that is `Ready`, the default, counts as healthy.

                            One of Ready, NotReady, Ignored.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  listeners:
                    description: The listeners that make the proxy a zone ingress or egress.
                    items:
                      description: A listener of a zone ingress or zone egress.
                      properties:
                        address:
                          description: The address to listen on.
                          type: string
                        name:
                          description: The name of the listener.
                          type: string
                        port:
                          description: The port to listen on.
                          x-kubernetes-int-or-string: true
                        state:
                          description: |-
                            Whether the listener can take calls. Default: `Ready`.

                            One of Ready, NotReady.
                          type: string
                        type:
                          description: |-
                            Whether the listener takes calls from other zones (ingress), or calls to external services (egress).

                            One of Unspecified, ZoneIngress, ZoneEgress.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  outbound:
                    description: >-
                      Local ports at which the application calls services. Transparent proxying needs
                      none.
                    items:
                      properties:
                        address:
                          description: The address to listen on. Default 127.0.0.1.
                          type: string
                        backendRef:
                          description: |-
                            The service that gets the calls.

                            The destination of an outbound. If `labels` is set, `name` is ignored.
                          properties:
                            kind:
                              description: "`MeshService`, `MeshExternalService` or `MeshMultiZoneService`."
                              type: string
                            labels:
                              additionalProperties:
                                type: string
                              description: Selects the service by its labels.
                              type: object
                            name:
                              description: The name of the service, as in its label `kuma.io/display-name`.
                              type: string
                            port:
                              description: The port of the service.
                              x-kubernetes-int-or-string: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        port:
                          description: The local port that the application calls.
                          x-kubernetes-int-or-string: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  transparentProxying:
                    description: The settings of a proxy to which the application's traffic is redirected.
                    properties:
                      directAccessServices:
                        description: >-
                          In Kuma, the services whose instances are called by address. It has no effect
                          in Ursa.
                        items:
                          type: string
                        type: array
                      ipFamilyMode:
                        description: The IP versions that are redirected, such as `IPv4` or `DualStack`.
                        type: string
                      reachableBackends:
                        description: Limits the proxy's configuration to the services that the application calls.
                        properties:
                          refs:
                            description: The services that the application calls.
                            items:
                              properties:
                                kind:
                                  description: "`MeshService`, `MeshExternalService` or `MeshMultiZoneService`."
                                  type: string
                                labels:
                                  additionalProperties:
                                    type: string
                                  description: Selects the services that have all these labels.
                                  type: object
                                name:
                                  description: The name of the service. Set either `name` or `labels`.
                                  type: string
                                namespace:
                                  description: The Kubernetes namespace of the service. It needs `name`.
                                  type: string
                                port:
                                  description: One port of the service. Absent means all ports.
                                  x-kubernetes-int-or-string: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      redirectPortInbound:
                        description: The proxy's port to which incoming connections are redirected.
                        x-kubernetes-int-or-string: true
                      redirectPortOutbound:
                        description: The proxy's port to which outgoing connections are redirected.
                        x-kubernetes-int-or-string: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshservices.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshService
    listKind: MeshServiceList
    plural: meshservices
    shortNames:
    - msvc
    singular: meshservice
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .metadata.labels.kuma\.io/display-name
      name: Service
      type: string
    - jsonPath: .metadata.labels.kuma\.io/zone
      name: Zone
      type: string
    - jsonPath: .spec.state
      name: State
      type: string
    - jsonPath: .status.dataplaneProxies.healthy
      name: Ready
      type: integer
    - jsonPath: .status.vips[0].ip
      name: Address
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Service
        properties:
          spec:
            description: >-
              A service of one zone. The zone creates one for each workload or Kubernetes
              Service, and you can write more.
            properties:
              identities:
                description: >-
                  The identities of the service's proxies, which callers verify. The zone sets
                  the SPIFFE IDs.
                items:
                  properties:
                    type:
                      description: |-
                        The type of `value`.

                        One of SpiffeID, ServiceTag.
                      type: string
                    value:
                      description: The SPIFFE ID, or Kuma's service tag.
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              ports:
                description: The ports of the service.
                items:
                  properties:
                    appProtocol:
                      description: "The port's protocol, such as `http`, `http2`, `grpc` or `tcp`. Default: `tcp`."
                      type: string
                    name:
                      description: The name of the port. Policies select it as `sectionName`.
                      type: string
                    port:
                      description: The port that applications call.
                      type: integer
                    targetPort:
                      description: "The port number or name of the inbound that gets the calls. Default: `port`."
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              selector:
                description: Selects the proxies that get the calls.
                properties:
                  dataplaneLabels:
                    description: Selects proxies by the labels of their Dataplanes.
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        description: The labels that a resource must have.
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  dataplaneRef:
                    description: Selects one proxy by its name.
                    properties:
                      name:
                        description: The name of the Dataplane.
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              state:
                description: |-
                  Whether the service has an endpoint that can take calls. The zone sets it.

                  One of Available, Unavailable.
                type: string
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshzoneaddresses.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshZoneAddress
    listKind: MeshZoneAddressList
    plural: meshzoneaddresses
    shortNames:
    - mza
    singular: meshzoneaddress
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.address
      name: Address
      type: string
    - jsonPath: .spec.port
      name: Port
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Zone Address
        properties:
          spec:
            description: The address at which other zones reach the ingress of a zone.
            properties:
              address:
                description: The ingress' IP address or DNS name. A wildcard address is not allowed.
                type: string
              port:
                description: The port that other zones connect to.
                type: integer
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshidentities.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshIdentity
    listKind: MeshIdentityList
    plural: meshidentities
    shortNames:
    - mid
    singular: meshidentity
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Identity
        properties:
          spec:
            description: >-
              Gives proxies a SPIFFE identity for mutual TLS, and says which CA issues their
              certificates.
            properties:
              provider:
                description: >-
                  The issuer of the certificates. Without it, workloads get SPIFFE IDs but no
                  certificates.
                properties:
                  bundled:
                    description: >-
                      The zone control plane issues the certificates, with a generated CA or with
                      yours.
                    properties:
                      autogenerate:
                        description: Lets each zone generate its own CA. Set either this or `ca`.
                        properties:
                          enabled:
                            description: Whether the zone generates the CA.
                            type: boolean
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      ca:
                        description: A CA that the operator provides. The certificate may include its chain.
                        properties:
                          certificate:
                            description: |-
                              The CA's certificate and its chain, in PEM.

                              A secret value and where it comes from.
                            properties:
                              envVar:
                                description: Reads the value from an environment variable of the zone control plane.
                                properties:
                                  name:
                                    description: The name of the environment variable.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              file:
                                description: Reads the value from a file.
                                properties:
                                  path:
                                    description: The file's path on the machine of each zone control plane.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              insecureInline:
                                description: Holds the value itself. Everybody who may read the resource sees it.
                                properties:
                                  value:
                                    description: The value, as plain text.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              secretRef:
                                description: Reads the value from a Secret of the same mesh.
                                properties:
                                  kind:
                                    description: Must be `Secret`.
                                    type: string
                                  name:
                                    description: The name of the Secret.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: |-
                                  Where the value comes from. Set the corresponding field too.

                                  One of File, Secret, EnvVar, InsecureInline.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          privateKey:
                            description: |-
                              The CA's private key, in PEM, without a passphrase.

                              A secret value and where it comes from.
                            properties:
                              envVar:
                                description: Reads the value from an environment variable of the zone control plane.
                                properties:
                                  name:
                                    description: The name of the environment variable.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              file:
                                description: Reads the value from a file.
                                properties:
                                  path:
                                    description: The file's path on the machine of each zone control plane.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              insecureInline:
                                description: Holds the value itself. Everybody who may read the resource sees it.
                                properties:
                                  value:
                                    description: The value, as plain text.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              secretRef:
                                description: Reads the value from a Secret of the same mesh.
                                properties:
                                  kind:
                                    description: Must be `Secret`.
                                    type: string
                                  name:
                                    description: The name of the Secret.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: |-
                                  Where the value comes from. Set the corresponding field too.

                                  One of File, Secret, EnvVar, InsecureInline.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      certificateParameters:
                        description: The settings of the proxies' certificates.
                        properties:
                          expiry:
                            description: |-
                              Lifetime of a workload certificate. Default 24 h (Kuma: 120 h).

                              A duration such as 15s.
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      insecureAllowSelfSigned:
                        description: Allows a CA whose certificate is self-signed.
                        type: boolean
                      meshTrustCreation:
                        description: |-
                          Whether the zone creates a MeshTrust with the CA's root. Default: `Enabled`.

                          One of Enabled, Disabled.
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  extension:
                    description: Vault or cert-manager signs a CA for each zone.
                    properties:
                      config:
                        description: The extension's own configuration.
                        x-kubernetes-preserve-unknown-fields: true
                      name:
                        description: "`vault` or `certmanager`."
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  spire:
                    description: Each proxy gets its certificate from the SPIRE agent on its machine.
                    properties:
                      agent:
                        description: The connection to the SPIRE agent.
                        properties:
                          timeout:
                            description: |-
                              The timeout for connecting to the agent.

                              A duration such as 15s.
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type:
                    description: |-
                      The type of issuer. Set the corresponding field too.

                      One of Bundled, Spire, Extension.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              selector:
                description: >-
                  Selects the proxies that get the identity. An absent selector selects no proxy.
                  Empty `matchLabels` select all proxies.
                properties:
                  dataplane:
                    description: Selects proxies by the labels of their Dataplanes.
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        description: The labels that a resource must have.
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              spiffeID:
                description: The templates of a SPIFFE ID's trust domain and path, in Go's template syntax.
                properties:
                  path:
                    description: >-
                      The template of the path. The default is `/workload/{{ .Workload }}` on a
                      machine, and for a Pod it is `/ns/{{ .Namespace }}/sa/{{ .ServiceAccount }}`. The path
                      `/{{ .KumaService }}` gives certificates in the form of Kuma 2.
                    type: string
                  trustDomain:
                    description: "The template of the trust domain. Default: `{{ .Mesh }}.{{ .Zone }}.mesh.local`."
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshtrusts.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshTrust
    listKind: MeshTrustList
    plural: meshtrusts
    shortNames:
    - mtrust
    singular: meshtrust
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Trust
        properties:
          spec:
            description: The root certificates that proxies trust for one trust domain.
            properties:
              caBundles:
                description: The trusted root certificates.
                items:
                  properties:
                    pem:
                      description: The certificates, for the type `Pem`.
                      properties:
                        value:
                          description: The certificates, as PEM text.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type:
                      description: |-
                        The format of the certificates.

                        One of Pem.
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              trustDomain:
                description: The name of the trust domain, 1 to 253 bytes.
                type: string
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshtrafficpermissions.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshTrafficPermission
    listKind: MeshTrafficPermissionList
    plural: meshtrafficpermissions
    shortNames:
    - mtp
    singular: meshtrafficpermission
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Traffic Permission
        properties:
          spec:
            description: >-
              Says which callers may call a service. A proxy that has an identity refuses
              everybody until a policy allows them.
            properties:
              rules:
                description: The permissions for inbound traffic.
                items:
                  properties:
                    default:
                      description: >-
                        The callers that a rule allows or denies. A request matches a list if it
                        matches any entry of that list. If a request is both allowed and denied, it is denied.
                      properties:
                        allow:
                          description: The callers and requests that are allowed.
                          items:
                            description: Matches callers and their requests. All fields that are set must match.
                            properties:
                              grpc:
                                description: Matches the calls of a gRPC service.
                                properties:
                                  method:
                                    description: The gRPC method. Absent means all methods.
                                    type: string
                                  service:
                                    description: The service with its package, such as `shop.v1.Cart`.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              method:
                                description: |-
                                  Matches the method of a request. A TCP port cannot check it.

                                  One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE.
                                type: string
                              path:
                                description: Matches the path of a request, without its query.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the path.

                                      One of Exact, Prefix.
                                      - Prefix: Matches whole path segments: `/a` matches `/a` and `/a/b`, not `/ab`.
                                    type: string
                                  value:
                                    description: The path as the application reads it, without percent-encoding.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              sni:
                                description: Matches the server name (SNI) that the caller requests.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the SNI.

                                      One of Exact.
                                    type: string
                                  value:
                                    description: The server name.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              spiffeID:
                                description: Matches the identity in the caller's certificate.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the caller's SPIFFE ID.

                                      One of Exact, Prefix.
                                      - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                    type: string
                                  value:
                                    description: >-
                                      A SPIFFE ID or its prefix, such as
                                      `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              workload:
                                description: >-
                                  Narrows `spiffeID` to the Pods of one workload, such as `cart-blue`, or of all
                                  releases of an application, such as `cart`. A certificate that names no workload
                                  still matches.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        allowWithShadowDeny:
                          description: Callers that are allowed, but logged as if they were denied.
                          items:
                            description: Matches callers and their requests. All fields that are set must match.
                            properties:
                              grpc:
                                description: Matches the calls of a gRPC service.
                                properties:
                                  method:
                                    description: The gRPC method. Absent means all methods.
                                    type: string
                                  service:
                                    description: The service with its package, such as `shop.v1.Cart`.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              method:
                                description: |-
                                  Matches the method of a request. A TCP port cannot check it.

                                  One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE.
                                type: string
                              path:
                                description: Matches the path of a request, without its query.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the path.

                                      One of Exact, Prefix.
                                      - Prefix: Matches whole path segments: `/a` matches `/a` and `/a/b`, not `/ab`.
                                    type: string
                                  value:
                                    description: The path as the application reads it, without percent-encoding.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              sni:
                                description: Matches the server name (SNI) that the caller requests.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the SNI.

                                      One of Exact.
                                    type: string
                                  value:
                                    description: The server name.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              spiffeID:
                                description: Matches the identity in the caller's certificate.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the caller's SPIFFE ID.

                                      One of Exact, Prefix.
                                      - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                    type: string
                                  value:
                                    description: >-
                                      A SPIFFE ID or its prefix, such as
                                      `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              workload:
                                description: >-
                                  Narrows `spiffeID` to the Pods of one workload, such as `cart-blue`, or of all
                                  releases of an application, such as `cart`. A certificate that names no workload
                                  still matches.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        deny:
                          description: >-
                            The callers and requests that are denied. A `deny` wins over every `allow`,
                            even in another policy.
                          items:
                            description: Matches callers and their requests. All fields that are set must match.
                            properties:
                              grpc:
                                description: Matches the calls of a gRPC service.
                                properties:
                                  method:
                                    description: The gRPC method. Absent means all methods.
                                    type: string
                                  service:
                                    description: The service with its package, such as `shop.v1.Cart`.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              method:
                                description: |-
                                  Matches the method of a request. A TCP port cannot check it.

                                  One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE.
                                type: string
                              path:
                                description: Matches the path of a request, without its query.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the path.

                                      One of Exact, Prefix.
                                      - Prefix: Matches whole path segments: `/a` matches `/a` and `/a/b`, not `/ab`.
                                    type: string
                                  value:
                                    description: The path as the application reads it, without percent-encoding.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              sni:
                                description: Matches the server name (SNI) that the caller requests.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the SNI.

                                      One of Exact.
                                    type: string
                                  value:
                                    description: The server name.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              spiffeID:
                                description: Matches the identity in the caller's certificate.
                                properties:
                                  type:
                                    description: |-
                                      How `value` is compared with the caller's SPIFFE ID.

                                      One of Exact, Prefix.
                                      - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                    type: string
                                  value:
                                    description: >-
                                      A SPIFFE ID or its prefix, such as
                                      `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              workload:
                                description: >-
                                  Narrows `spiffeID` to the Pods of one workload, such as `cart-blue`, or of all
                                  releases of an application, such as `cart`. A certificate that names no workload
                                  still matches.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        externalAuth:
                          description: |-
                            An external authorization service. An HTTP request passes only if this service allows it too.

                            The settings of external authorization: which service authorizes requests, and which parts of a request it receives.
                          properties:
                            backendRef:
                              description: |-
                                The authorization service. The reference must match only one service.

                                A reference to the service that receives a request. `labels` select the service; if several match, the oldest is used. `sectionName` or else `port` selects the port. If both are absent, the service must have exactly one port.
                              properties:
                                kind:
                                  description: |-
                                    The kind of service, such as `MeshService`.

                                    One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                                    - GatewayBackend: One of a MeshGateway's `backends`.
                                  type: string
                                labels:
                                  additionalProperties:
                                    type: string
                                  description: >-
                                    Selects the service by its labels, such as `kuma.io/display-name` and
                                    `kuma.io/zone`.
                                  type: object
                                port:
                                  description: The number of the service's port.
                                  type: integer
                                sectionName:
                                  description: The name of the service's port.
                                  type: string
                                weight:
                                  description: >-
                                    The backend's share of the requests, relative to the sum of all weights. A
                                    backend with weight 0 gets no requests.
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            failOpen:
                              description: >-
                                Allows requests if the authorization service fails or is unreachable. By
                                default they get 503.
                              type: boolean
                            maxBodyBytes:
                              description: >-
                                If set, the request body is sent to the authorization service too. A request
                                whose body exceeds this size gets 413.
                              type: integer
                            pathPrefix:
                              description: >-
                                A prefix for the request's path in the call to the authorization service. Only
                                for the protocol HTTP.
                              type: string
                            protocol:
                              description: |-
                                How the proxy asks the authorization service.

                                One of GRPC, HTTP.
                                - GRPC: The proxy calls the gRPC method `envoy.service.auth.v3.Authorization/Check`, which OPA serves, for example.
                                - HTTP: The proxy sends a copy of the request without its body. Status 200 allows the request. Any other response is returned to the caller.
                              type: string
                            requestHeaders:
                              description: "The request headers that are sent to the authorization service. Default: all."
                              items:
                                type: string
                              type: array
                            responseHeaders:
                              description: >-
                                The headers that are copied from the authorization service's response into the
                                request. Any values that the caller sent for these headers are removed.
                              items:
                                type: string
                              type: array
                            timeout:
                              description: |-
                                Timeout for the authorization service's response. Default: 2s.

                                A duration such as 15s.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies whose inbounds the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshhttproutes.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshHTTPRoute
    listKind: MeshHTTPRouteList
    plural: meshhttproutes
    shortNames:
    - mhttpr
    singular: meshhttproute
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh HTTP Route
        properties:
          spec:
            description: >-
              Sends HTTP requests to backends by path, method, headers, query or weight. It
              can also change, redirect and mirror them.
            properties:
              targetRef:
                description: |-
                  The proxies whose outbound requests the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: The routes, by the destination that was called.
                items:
                  properties:
                    hostnames:
                      description: >-
                        The host names that the rules apply to. Only for gateways. Empty means all
                        hosts of the gateway's listeners.
                      items:
                        type: string
                      type: array
                    rules:
                      description: The routing rules.
                      items:
                        description: "A routing rule: `default` applies to each request that meets one of the matches. If rules of several policies have equal `matches`, they are merged into one rule."
                        properties:
                          default:
                            description: The action of a rule. Absent fields are taken from policies of lower precedence.
                            properties:
                              backendRefs:
                                description: >-
                                  Where the requests go. If absent or empty, they go to the service that was
                                  called.
                                items:
                                  description: >-
                                    A service that receives requests of a rule. `labels` select the service; if
                                    several match, the oldest is used. `sectionName` or else `port` selects the port. If
                                    both are absent, the service must have exactly one port.
                                  properties:
                                    kind:
                                      description: |-
                                        The kind of service, such as `MeshService`.

                                        One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                                        - GatewayBackend: One of a MeshGateway's `backends`.
                                      type: string
                                    labels:
                                      additionalProperties:
                                        type: string
                                      description: >-
                                        Selects the service by its labels, such as `kuma.io/display-name` and
                                        `kuma.io/zone`.
                                      type: object
                                    port:
                                      description: The number of the service's port.
                                      type: integer
                                    requestHeaderModifier:
                                      description: |-
                                        Changes the headers of the requests to this backend. The rule's filters apply afterwards.

                                        Changes to the headers of a request or response. A header name may appear only once across `set`, `add` and `remove`.
                                      properties:
                                        add:
                                          description: Headers that are added beside those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        remove:
                                          description: The names of the headers to remove.
                                          items:
                                            type: string
                                          type: array
                                        set:
                                          description: Headers that replace those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    responseHeaderModifier:
                                      description: |-
                                        Changes the headers of this backend's responses. The rule's filters apply afterwards.

                                        Changes to the headers of a request or response. A header name may appear only once across `set`, `add` and `remove`.
                                      properties:
                                        add:
                                          description: Headers that are added beside those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        remove:
                                          description: The names of the headers to remove.
                                          items:
                                            type: string
                                          type: array
                                        set:
                                          description: Headers that replace those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    sectionName:
                                      description: The name of the service's port.
                                      type: string
                                    weight:
                                      description: >-
                                        The backend's share of the requests, relative to the sum of all weights. A
                                        backend with weight 0 gets no requests.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              filters:
                                description: Changes to the matching requests and their responses.
                                items:
                                  description: >-
                                    A filter that changes requests or responses. Only the field that corresponds to
                                    `type` is set.
                                  properties:
                                    cors:
                                      description: Allows browsers to call from other origins (CORS). Only for gateways.
                                      properties:
                                        allowCredentials:
                                          description: Allows requests with cookies or other credentials.
                                          type: boolean
                                        allowHeaders:
                                          description: The request headers that a page may send.
                                          items:
                                            type: string
                                          type: array
                                        allowMethods:
                                          description: The methods that a page may use.
                                          items:
                                            type: string
                                          type: array
                                        allowOrigins:
                                          description: >-
                                            The allowed origins, such as `https://shop.example.com`,
                                            `https://*.example.com:8443` or `*`.
                                          items:
                                            type: string
                                          type: array
                                        exposeHeaders:
                                          description: The response headers that a page may read.
                                          items:
                                            type: string
                                          type: array
                                        maxAge:
                                          description: >-
                                            How long a browser may cache the response to a preflight request, in seconds.
                                            Default 5.
                                          type: integer
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    externalAuth:
                                      description: |-
                                        Asks a service whether each request may pass. Only for gateways.

                                        The settings of external authorization: which service authorizes requests, and which parts of a request it receives.
                                      properties:
                                        backendRef:
                                          description: |-
                                            The authorization service. The reference must match only one service.

                                            A reference to the service that receives a request. `labels` select the service; if several match, the oldest is used. `sectionName` or else `port` selects the port. If both are absent, the service must have exactly one port.
                                          properties:
                                            kind:
                                              description: |-
                                                The kind of service, such as `MeshService`.

                                                One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                                                - GatewayBackend: One of a MeshGateway's `backends`.
                                              type: string
                                            labels:
                                              additionalProperties:
                                                type: string
                                              description: >-
                                                Selects the service by its labels, such as `kuma.io/display-name` and
                                                `kuma.io/zone`.
                                              type: object
                                            port:
                                              description: The number of the service's port.
                                              type: integer
                                            sectionName:
                                              description: The name of the service's port.
                                              type: string
                                            weight:
                                              description: >-
                                                The backend's share of the requests, relative to the sum of all weights. A
                                                backend with weight 0 gets no requests.
                                              type: integer
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        failOpen:
                                          description: >-
                                            Allows requests if the authorization service fails or is unreachable. By
                                            default they get 503.
                                          type: boolean
                                        maxBodyBytes:
                                          description: >-
                                            If set, the request body is sent to the authorization service too. A request
                                            whose body exceeds this size gets 413.
                                          type: integer
                                        pathPrefix:
                                          description: >-
                                            A prefix for the request's path in the call to the authorization service. Only
                                            for the protocol HTTP.
                                          type: string
                                        protocol:
                                          description: |-
                                            How the proxy asks the authorization service.

                                            One of GRPC, HTTP.
                                            - GRPC: The proxy calls the gRPC method `envoy.service.auth.v3.Authorization/Check`, which OPA serves, for example.
                                            - HTTP: The proxy sends a copy of the request without its body. Status 200 allows the request. Any other response is returned to the caller.
                                          type: string
                                        requestHeaders:
                                          description: "The request headers that are sent to the authorization service. Default: all."
                                          items:
                                            type: string
                                          type: array
                                        responseHeaders:
                                          description: >-
                                            The headers that are copied from the authorization service's response into the
                                            request. Any values that the caller sent for these headers are removed.
                                          items:
                                            type: string
                                          type: array
                                        timeout:
                                          description: |-
                                            Timeout for the authorization service's response. Default: 2s.

                                            A duration such as 15s.
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    requestHeaderModifier:
                                      description: |-
                                        Changes the headers of the request.

                                        Changes to the headers of a request or response. A header name may appear only once across `set`, `add` and `remove`.
                                      properties:
                                        add:
                                          description: Headers that are added beside those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        remove:
                                          description: The names of the headers to remove.
                                          items:
                                            type: string
                                          type: array
                                        set:
                                          description: Headers that replace those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    requestMirror:
                                      description: Sends a copy of the request to another service, and ignores its response.
                                      properties:
                                        backendRef:
                                          description: |-
                                            The service that gets the copies.

                                            A reference to the service that receives a request. `labels` select the service; if several match, the oldest is used. `sectionName` or else `port` selects the port. If both are absent, the service must have exactly one port.
                                          properties:
                                            kind:
                                              description: |-
                                                The kind of service, such as `MeshService`.

                                                One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                                                - GatewayBackend: One of a MeshGateway's `backends`.
                                              type: string
                                            labels:
                                              additionalProperties:
                                                type: string
                                              description: >-
                                                Selects the service by its labels, such as `kuma.io/display-name` and
                                                `kuma.io/zone`.
                                              type: object
                                            port:
                                              description: The number of the service's port.
                                              type: integer
                                            sectionName:
                                              description: The name of the service's port.
                                              type: string
                                            weight:
                                              description: >-
                                                The backend's share of the requests, relative to the sum of all weights. A
                                                backend with weight 0 gets no requests.
                                              type: integer
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        percentage:
                                          description: The percentage of requests to mirror. If absent, all requests are mirrored.
                                          x-kubernetes-preserve-unknown-fields: true
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    requestRedirect:
                                      description: Responds with a redirect, instead of calling a backend.
                                      properties:
                                        hostname:
                                          description: "The host of the new URL. Default: that of the request."
                                          type: string
                                        path:
                                          description: |-
                                            The path of the new URL. Default: that of the request.

                                            A rewrite of the request path. Only the field that corresponds to `type` is set. `ReplacePrefixMatch` requires that all matches of the rule are `PathPrefix`.
                                          properties:
                                            replaceFullPath:
                                              description: The new path.
                                              type: string
                                            replacePrefixMatch:
                                              description: The text that replaces the matched prefix.
                                              type: string
                                            type:
                                              description: |-
                                                Which part of the path is replaced.

                                                One of ReplaceFullPath, ReplacePrefixMatch.
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        port:
                                          description: The port of the new URL.
                                          type: integer
                                        scheme:
                                          description: |-
                                            The scheme of the new URL. Default: that of the request.

                                            One of http, https.
                                          type: string
                                        statusCode:
                                          description: "The status of the redirect: 301, 302, 303, 307 or 308."
                                          type: integer
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    responseHeaderModifier:
                                      description: |-
                                        Changes the headers of the response.

                                        Changes to the headers of a request or response. A header name may appear only once across `set`, `add` and `remove`.
                                      properties:
                                        add:
                                          description: Headers that are added beside those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        remove:
                                          description: The names of the headers to remove.
                                          items:
                                            type: string
                                          type: array
                                        set:
                                          description: Headers that replace those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type:
                                      description: |-
                                        The type of filter.

                                        One of RequestHeaderModifier, ResponseHeaderModifier, RequestRedirect, URLRewrite, RequestMirror, CORS, ExternalAuth.
                                        - CORS: Answers CORS requests. Only the routes of a gateway can have this filter.
                                        - ExternalAuth: Asks a service whether each request may pass. Only the routes of a gateway can have this filter.
                                      type: string
                                    urlRewrite:
                                      description: Changes the host or path that the backend gets.
                                      properties:
                                        hostToBackendHostname:
                                          description: Must not be true. Kuma has this field, but does not support it.
                                          type: boolean
                                        hostname:
                                          description: New Host header.
                                          type: string
                                        path:
                                          description: >-
                                            A rewrite of the request path. Only the field that corresponds to `type` is
                                            set. `ReplacePrefixMatch` requires that all matches of the rule are `PathPrefix`.
                                          properties:
                                            replaceFullPath:
                                              description: The new path.
                                              type: string
                                            replacePrefixMatch:
                                              description: The text that replaces the matched prefix.
                                              type: string
                                            type:
                                              description: |-
                                                Which part of the path is replaced.

                                                One of ReplaceFullPath, ReplacePrefixMatch.
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              maxRequestBytes:
                                description: Maximum size of a request body. A larger request gets 413. Only for gateways.
                                type: integer
                              requestTimeout:
                                description: |-
                                  The timeout for the whole response. It overrides the request timeout of a MeshTimeout. Zero means no limit.

                                  A duration such as 15s.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          matches:
                            description: >-
                              The conditions, of which a request must meet at least one. The list must not be
                              empty.
                            items:
                              description: >-
                                A condition on a request. All fields that are set must match. If no field is
                                set, every request matches.
                              properties:
                                headers:
                                  description: Conditions on headers. All must match.
                                  items:
                                    description: >-
                                      A condition on one header. The name is in lower case. If several conditions
                                      name the same header, only the first applies.
                                    properties:
                                      name:
                                        description: The name of the header, in lower case.
                                        type: string
                                      type:
                                        description: |-
                                          How the header is matched. Default: `Exact`.

                                          One of Exact, Present, RegularExpression, Absent, Prefix.
                                          - Prefix: Matches a prefix of the header's value. An empty prefix has the same effect as `Present`.
                                        type: string
                                      value:
                                        description: >-
                                          The value, its prefix, or a regular expression in RE2 syntax. Omit it for
                                          `Present` and `Absent`.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                method:
                                  description: |-
                                    Matches the method of the request.

                                    One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE.
                                  type: string
                                path:
                                  description: Matches the path of the request, without its query.
                                  properties:
                                    type:
                                      description: |-
                                        How `value` is compared with the path.

                                        One of Exact, PathPrefix, RegularExpression.
                                        - PathPrefix: Matches whole path segments: `/a` matches `/a` and `/a/b`, not `/ab`.
                                      type: string
                                    value:
                                      description: The path, its prefix, or a regular expression in RE2 syntax.
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                queryParams:
                                  description: Conditions on query parameters. All must match.
                                  items:
                                    properties:
                                      name:
                                        description: The name of the query parameter.
                                        type: string
                                      type:
                                        description: |-
                                          How `value` is compared with the parameter.

                                          One of Exact, RegularExpression.
                                        type: string
                                      value:
                                        description: The value, or a regular expression in RE2 syntax.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    targetRef:
                      description: |-
                        The services to which the routed requests are addressed, or the gateway at which the requests arrive.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshtimeouts.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshTimeout
    listKind: MeshTimeoutList
    plural: meshtimeouts
    shortNames:
    - mt
    singular: meshtimeout
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Timeout
        properties:
          spec:
            description: Limits how long connections, requests and idle streams last.
            properties:
              from:
                description: >-
                  The settings for inbound traffic in Kuma 2's format. Kuma 3 uses `rules`
                  instead.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: |-
                        The settings for this traffic. A more specific policy overrides them field by field.

                        The timeouts. Zero disables a timeout, but `connectionTimeout` must not be zero.
                      properties:
                        connectionTimeout:
                          description: |-
                            Maximum time to open a connection. It must not be zero.

                            A duration such as 15s.
                          type: string
                        http:
                          description: The timeouts of HTTP and gRPC.
                          properties:
                            maxConnectionDuration:
                              description: |-
                                The age at which a connection is drained and closed.

                                A duration such as 15s.
                              type: string
                            maxStreamDuration:
                              description: |-
                                Maximum lifetime of a request or stream, even while it sends data.

                                A duration such as 15s.
                              type: string
                            requestHeadersTimeout:
                              description: |-
                                Maximum time to receive the headers of a request.

                                A duration such as 15s.
                              type: string
                            requestTimeout:
                              description: |-
                                Maximum time from the end of the request to the end of the response, including retries. `0s` means no limit.

                                A duration such as 15s.
                              type: string
                            streamIdleTimeout:
                              description: |-
                                Ends a request after this time without data. Pings do not count as data. A new mesh has 30 minutes.

                                A duration such as 15s.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        idleTimeout:
                          description: |-
                            Closes a TCP connection after this time without data. For HTTP, it closes only the proxy's own idle connections.

                            A duration such as 15s.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              rules:
                description: The timeouts of inbound traffic, by caller. A policy has either `rules` or `to`.
                items:
                  description: An item of `rules`, in a policy whose configuration can depend on the caller.
                  properties:
                    default:
                      description: |-
                        The settings for these callers. A more specific policy overrides them field by field.

                        The timeouts. Zero disables a timeout, but `connectionTimeout` must not be zero.
                      properties:
                        connectionTimeout:
                          description: |-
                            Maximum time to open a connection. It must not be zero.

                            A duration such as 15s.
                          type: string
                        http:
                          description: The timeouts of HTTP and gRPC.
                          properties:
                            maxConnectionDuration:
                              description: |-
                                The age at which a connection is drained and closed.

                                A duration such as 15s.
                              type: string
                            maxStreamDuration:
                              description: |-
                                Maximum lifetime of a request or stream, even while it sends data.

                                A duration such as 15s.
                              type: string
                            requestHeadersTimeout:
                              description: |-
                                Maximum time to receive the headers of a request.

                                A duration such as 15s.
                              type: string
                            requestTimeout:
                              description: |-
                                Maximum time from the end of the request to the end of the response, including retries. `0s` means no limit.

                                A duration such as 15s.
                              type: string
                            streamIdleTimeout:
                              description: |-
                                Ends a request after this time without data. Pings do not count as data. A new mesh has 30 minutes.

                                A duration such as 15s.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        idleTimeout:
                          description: |-
                            Closes a TCP connection after this time without data. For HTTP, it closes only the proxy's own idle connections.

                            A duration such as 15s.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The callers that the rule applies to. Absent or empty means all traffic.
                      items:
                        description: Matches callers by SPIFFE ID and SNI. All fields that are set must match.
                        properties:
                          sni:
                            description: Matches the server name (SNI) that the caller requests.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the SNI.

                                  One of Exact.
                                type: string
                              value:
                                description: The server name.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: Matches the identity in the caller's certificate.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the caller's SPIFFE ID.

                                  One of Exact, Prefix.
                                  - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                type: string
                              value:
                                description: >-
                                  A SPIFFE ID or its prefix, such as
                                  `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: The timeouts of outbound traffic, by destination.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: |-
                        The settings for this traffic. A more specific policy overrides them field by field.

                        The timeouts. Zero disables a timeout, but `connectionTimeout` must not be zero.
                      properties:
                        connectionTimeout:
                          description: |-
                            Maximum time to open a connection. It must not be zero.

                            A duration such as 15s.
                          type: string
                        http:
                          description: The timeouts of HTTP and gRPC.
                          properties:
                            maxConnectionDuration:
                              description: |-
                                The age at which a connection is drained and closed.

                                A duration such as 15s.
                              type: string
                            maxStreamDuration:
                              description: |-
                                Maximum lifetime of a request or stream, even while it sends data.

                                A duration such as 15s.
                              type: string
                            requestHeadersTimeout:
                              description: |-
                                Maximum time to receive the headers of a request.

                                A duration such as 15s.
                              type: string
                            requestTimeout:
                              description: |-
                                Maximum time from the end of the request to the end of the response, including retries. `0s` means no limit.

                                A duration such as 15s.
                              type: string
                            streamIdleTimeout:
                              description: |-
                                Ends a request after this time without data. Pings do not count as data. A new mesh has 30 minutes.

                                A duration such as 15s.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        idleTimeout:
                          description: |-
                            Closes a TCP connection after this time without data. For HTTP, it closes only the proxy's own idle connections.

                            A duration such as 15s.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshretries.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshRetry
    listKind: MeshRetryList
    plural: meshretries
    shortNames:
    - mr
    singular: meshretry
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Retry
        properties:
          spec:
            description: Retries failed requests and connection attempts.
            properties:
              targetRef:
                description: |-
                  The proxies whose outbound traffic the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: The retries, by destination.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: >-
                        The settings for this traffic. A more specific policy overrides them field by
                        field.
                      properties:
                        grpc:
                          description: >-
                            The retries of gRPC calls. With this section, a call can reach the application
                            more than once.
                          properties:
                            backOff:
                              description: Exponential back-off between tries.
                              properties:
                                baseInterval:
                                  description: |-
                                    The base interval of the back-off. Default 25 ms.

                                    A duration such as 15s.
                                  type: string
                                maxInterval:
                                  description: |-
                                    The maximum interval between attempts. Default: ten times the base interval.

                                    A duration such as 15s.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            numRetries:
                              description: >-
                                Maximum number of retries. 0 disables retries. If absent, Envoy's default of 1
                                applies.
                              type: integer
                            perTryTimeout:
                              description: |-
                                The timeout of each attempt. `0s` disables it. If absent, the route's timeout applies.

                                A duration such as 15s.
                              type: string
                            rateLimitedBackOff:
                              description: A back-off whose interval comes from a response header, such as `Retry-After`.
                              properties:
                                maxInterval:
                                  description: |-
                                    The maximum interval between attempts. Default 300 s.

                                    A duration such as 15s.
                                  type: string
                                resetHeaders:
                                  description: >-
                                    The headers that say when to retry. The list must not be empty. The first
                                    header that can be parsed is used.
                                  items:
                                    properties:
                                      format:
                                        description: |-
                                          The meaning of the header's value.

                                          One of Seconds, UnixTimestamp.
                                          - Seconds: Seconds to wait.
                                          - UnixTimestamp: When to retry, in seconds since the Unix epoch.
                                        type: string
                                      name:
                                        description: The name of the response header, such as `retry-after`.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            retryOn:
                              description: "The conditions for a retry: `Canceled`, `DeadlineExceeded`, `Internal`, `ResourceExhausted` or `Unavailable`."
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        http:
                          description: The retries of HTTP requests.
                          properties:
                            backOff:
                              description: Exponential back-off between tries.
                              properties:
                                baseInterval:
                                  description: |-
                                    The base interval of the back-off. Default 25 ms.

                                    A duration such as 15s.
                                  type: string
                                maxInterval:
                                  description: |-
                                    The maximum interval between attempts. Default: ten times the base interval.

                                    A duration such as 15s.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            hostSelection:
                              description: >-
                                Which endpoints a retry avoids. By default it goes to another instance, if
                                there is one.
                              items:
                                description: A rule for choosing the upstream host to which a retry is sent.
                                properties:
                                  predicate:
                                    description: |-
                                      Which endpoints to avoid.

                                      One of OmitPreviousHosts, OmitHostsWithTags, OmitPreviousPriorities.
                                    type: string
                                  tags:
                                    additionalProperties:
                                      type: string
                                    description: "For `OmitHostsWithTags`: the tags of the endpoints to avoid."
                                    type: object
                                  updateFrequency:
                                    description: "For `OmitPreviousPriorities`: the number of attempts after which Envoy recomputes which priorities to skip. It must be greater than 0."
                                    type: integer
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            hostSelectionMaxAttempts:
                              description: Maximum number of attempts to find an endpoint that `hostSelection` accepts.
                              type: integer
                            numRetries:
                              description: >-
                                Maximum number of retries. 0 disables retries. If absent, Envoy's default of 1
                                applies.
                              type: integer
                            perTryTimeout:
                              description: |-
                                The timeout of each attempt. `0s` disables it. If absent, the route's timeout applies.

                                A duration such as 15s.
                              type: string
                            rateLimitedBackOff:
                              description: A back-off whose interval comes from a response header, such as `Retry-After`.
                              properties:
                                maxInterval:
                                  description: |-
                                    The maximum interval between attempts. Default 300 s.

                                    A duration such as 15s.
                                  type: string
                                resetHeaders:
                                  description: >-
                                    The headers that say when to retry. The list must not be empty. The first
                                    header that can be parsed is used.
                                  items:
                                    properties:
                                      format:
                                        description: |-
                                          The meaning of the header's value.

                                          One of Seconds, UnixTimestamp.
                                          - Seconds: Seconds to wait.
                                          - UnixTimestamp: When to retry, in seconds since the Unix epoch.
                                        type: string
                                      name:
                                        description: The name of the response header, such as `retry-after`.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            retriableRequestHeaders:
                              description: Retries only requests that have one of these headers.
                              items:
                                description: >-
                                  A condition on one header. The name is in lower case. If several conditions
                                  name the same header, only the first applies.
                                properties:
                                  name:
                                    description: The name of the header, in lower case.
                                    type: string
                                  type:
                                    description: |-
                                      How the header is matched. Default: `Exact`.

                                      One of Exact, Present, RegularExpression, Absent, Prefix.
                                      - Prefix: Matches a prefix of the header's value. An empty prefix has the same effect as `Present`.
                                    type: string
                                  value:
                                    description: >-
                                      The value, its prefix, or a regular expression in RE2 syntax. Omit it for
                                      `Present` and `Absent`.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            retriableResponseHeaders:
                              description: Also retries responses that have one of these headers.
                              items:
                                description: >-
                                  A condition on one header. The name is in lower case. If several conditions
                                  name the same header, only the first applies.
                                properties:
                                  name:
                                    description: The name of the header, in lower case.
                                    type: string
                                  type:
                                    description: |-
                                      How the header is matched. Default: `Exact`.

                                      One of Exact, Present, RegularExpression, Absent, Prefix.
                                      - Prefix: Matches a prefix of the header's value. An empty prefix has the same effect as `Present`.
                                    type: string
                                  value:
                                    description: >-
                                      The value, its prefix, or a regular expression in RE2 syntax. Omit it for
                                      `Present` and `Absent`.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            retryOn:
                              description: "The conditions for a retry: `5xx`, `GatewayError`, `Reset`, `Retriable4xx`, `ConnectFailure`, `EnvoyRatelimited`, `RefusedStream`, `Http3PostConnectFailure`, or a status such as `\"503\"`. Every method is retried, unless the list names methods, as in `HttpMethodGet`."
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        tcp:
                          description: The retries of TCP connection attempts.
                          properties:
                            maxConnectAttempt:
                              description: Maximum number of connection attempts, including the first. At least 1.
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshcircuitbreakers.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshCircuitBreaker
    listKind: MeshCircuitBreakerList
    plural: meshcircuitbreakers
    shortNames:
    - mcb
    singular: meshcircuitbreaker
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Circuit Breaker
        properties:
          spec:
            description: >-
              Limits concurrent connections and requests, and ejects failing endpoints for a
              while.
            properties:
              from:
                description: >-
                  The settings for inbound traffic in Kuma 2's format. Kuma 3 uses `rules`
                  instead.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: >-
                        The settings for this traffic. A more specific policy overrides them field by
                        field.
                      properties:
                        connectionLimits:
                          description: >-
                            Connection and request limits. Each proxy applies them to each upstream cluster
                            separately.
                          properties:
                            maxConnectionPools:
                              description: Maximum number of connection pools.
                              type: integer
                            maxConnections:
                              description: Maximum number of open connections. Default 1,000,000.
                              type: integer
                            maxPendingRequests:
                              description: Maximum number of requests that wait for a connection. Default 1,000,000.
                              type: integer
                            maxRequests:
                              description: Maximum number of concurrent requests. Default 1,000,000.
                              type: integer
                            maxRetries:
                              description: Maximum number of concurrent retries. It replaces the retry budget.
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        outlierDetection:
                          description: "Ejects endpoints whose calls fail: they get no calls for a while."
                          properties:
                            baseEjectionTime:
                              description: |-
                                How long an ejection lasts. It is multiplied by the number of the endpoint's consecutive ejections.

                                A duration such as 15s.
                              type: string
                            detectors:
                              description: The outlier detectors. A detector that is absent is disabled.
                              properties:
                                failurePercentage:
                                  description: Ejects an endpoint whose share of failed requests reaches a threshold.
                                  properties:
                                    minimumHosts:
                                      description: The detector works only if this many endpoints reach `requestVolume`.
                                      type: integer
                                    requestVolume:
                                      description: An endpoint is evaluated only if it got this many requests in one interval.
                                      type: integer
                                    threshold:
                                      description: The percentage of failed requests at which an endpoint is ejected, 0 to 100.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                gatewayFailures:
                                  description: Ejects an endpoint after consecutive responses with status 502, 503 or 504.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                localOriginFailures:
                                  description: >-
                                    Ejects an endpoint after consecutive failed connections, resets or timeouts. It
                                    needs `splitExternalAndLocalErrors`.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                successRate:
                                  description: Ejects an endpoint whose success rate is far below that of the others.
                                  properties:
                                    minimumHosts:
                                      description: The detector works only if this many endpoints reach `requestVolume`.
                                      type: integer
                                    requestVolume:
                                      description: An endpoint is evaluated only if it got this many requests in one interval.
                                      type: integer
                                    standardDeviationFactor:
                                      description: >-
                                        An endpoint is ejected if its success rate is this many standard deviations
                                        below the mean. Must be greater than 0.
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                totalFailures:
                                  description: Ejects an endpoint after consecutive failures, such as 5xx responses.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            disabled:
                              description: Turns outlier detection off.
                              type: boolean
                            healthyPanicThreshold:
                              description: >-
                                If a smaller percentage of endpoints is healthy, Envoy sends requests to all
                                endpoints (panic mode). 0 to 100.
                              x-kubernetes-preserve-unknown-fields: true
                            interval:
                              description: |-
                                The interval at which the proxy evaluates the endpoints, and ends ejections.

                                A duration such as 15s.
                              type: string
                            maxEjectionPercent:
                              description: >-
                                Maximum percentage of endpoints that may be ejected, 0 to 100. Default 10,
                                which ejects none of fewer than ten endpoints.
                              type: integer
                            splitExternalAndLocalErrors:
                              description: Counts failed connections, resets and timeouts separately from error responses.
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              rules:
                description: The settings for inbound traffic.
                items:
                  description: >-
                    A rule that applies to all inbound traffic. Unlike the rules of some other
                    policies, it has no `matches` field.
                  properties:
                    default:
                      description: The settings, for all callers of an instance together.
                      properties:
                        connectionLimits:
                          description: >-
                            Connection and request limits. Each proxy applies them to each upstream cluster
                            separately.
                          properties:
                            maxConnectionPools:
                              description: Maximum number of connection pools.
                              type: integer
                            maxConnections:
                              description: Maximum number of open connections. Default 1,000,000.
                              type: integer
                            maxPendingRequests:
                              description: Maximum number of requests that wait for a connection. Default 1,000,000.
                              type: integer
                            maxRequests:
                              description: Maximum number of concurrent requests. Default 1,000,000.
                              type: integer
                            maxRetries:
                              description: Maximum number of concurrent retries. It replaces the retry budget.
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        outlierDetection:
                          description: "Ejects endpoints whose calls fail: they get no calls for a while."
                          properties:
                            baseEjectionTime:
                              description: |-
                                How long an ejection lasts. It is multiplied by the number of the endpoint's consecutive ejections.

                                A duration such as 15s.
                              type: string
                            detectors:
                              description: The outlier detectors. A detector that is absent is disabled.
                              properties:
                                failurePercentage:
                                  description: Ejects an endpoint whose share of failed requests reaches a threshold.
                                  properties:
                                    minimumHosts:
                                      description: The detector works only if this many endpoints reach `requestVolume`.
                                      type: integer
                                    requestVolume:
                                      description: An endpoint is evaluated only if it got this many requests in one interval.
                                      type: integer
                                    threshold:
                                      description: The percentage of failed requests at which an endpoint is ejected, 0 to 100.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                gatewayFailures:
                                  description: Ejects an endpoint after consecutive responses with status 502, 503 or 504.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                localOriginFailures:
                                  description: >-
                                    Ejects an endpoint after consecutive failed connections, resets or timeouts. It
                                    needs `splitExternalAndLocalErrors`.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                successRate:
                                  description: Ejects an endpoint whose success rate is far below that of the others.
                                  properties:
                                    minimumHosts:
                                      description: The detector works only if this many endpoints reach `requestVolume`.
                                      type: integer
                                    requestVolume:
                                      description: An endpoint is evaluated only if it got this many requests in one interval.
                                      type: integer
                                    standardDeviationFactor:
                                      description: >-
                                        An endpoint is ejected if its success rate is this many standard deviations
                                        below the mean. Must be greater than 0.
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                totalFailures:
                                  description: Ejects an endpoint after consecutive failures, such as 5xx responses.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            disabled:
                              description: Turns outlier detection off.
                              type: boolean
                            healthyPanicThreshold:
                              description: >-
                                If a smaller percentage of endpoints is healthy, Envoy sends requests to all
                                endpoints (panic mode). 0 to 100.
                              x-kubernetes-preserve-unknown-fields: true
                            interval:
                              description: |-
                                The interval at which the proxy evaluates the endpoints, and ends ejections.

                                A duration such as 15s.
                              type: string
                            maxEjectionPercent:
                              description: >-
                                Maximum percentage of endpoints that may be ejected, 0 to 100. Default 10,
                                which ejects none of fewer than ten endpoints.
                              type: integer
                            splitExternalAndLocalErrors:
                              description: Counts failed connections, resets and timeouts separately from error responses.
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: The settings for outbound traffic, by destination.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: >-
                        The settings for this traffic. A more specific policy overrides them field by
                        field.
                      properties:
                        connectionLimits:
                          description: >-
                            Connection and request limits. Each proxy applies them to each upstream cluster
                            separately.
                          properties:
                            maxConnectionPools:
                              description: Maximum number of connection pools.
                              type: integer
                            maxConnections:
                              description: Maximum number of open connections. Default 1,000,000.
                              type: integer
                            maxPendingRequests:
                              description: Maximum number of requests that wait for a connection. Default 1,000,000.
                              type: integer
                            maxRequests:
                              description: Maximum number of concurrent requests. Default 1,000,000.
                              type: integer
                            maxRetries:
                              description: Maximum number of concurrent retries. It replaces the retry budget.
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        outlierDetection:
                          description: "Ejects endpoints whose calls fail: they get no calls for a while."
                          properties:
                            baseEjectionTime:
                              description: |-
                                How long an ejection lasts. It is multiplied by the number of the endpoint's consecutive ejections.

                                A duration such as 15s.
                              type: string
                            detectors:
                              description: The outlier detectors. A detector that is absent is disabled.
                              properties:
                                failurePercentage:
                                  description: Ejects an endpoint whose share of failed requests reaches a threshold.
                                  properties:
                                    minimumHosts:
                                      description: The detector works only if this many endpoints reach `requestVolume`.
                                      type: integer
                                    requestVolume:
                                      description: An endpoint is evaluated only if it got this many requests in one interval.
                                      type: integer
                                    threshold:
                                      description: The percentage of failed requests at which an endpoint is ejected, 0 to 100.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                gatewayFailures:
                                  description: Ejects an endpoint after consecutive responses with status 502, 503 or 504.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                localOriginFailures:
                                  description: >-
                                    Ejects an endpoint after consecutive failed connections, resets or timeouts. It
                                    needs `splitExternalAndLocalErrors`.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                successRate:
                                  description: Ejects an endpoint whose success rate is far below that of the others.
                                  properties:
                                    minimumHosts:
                                      description: The detector works only if this many endpoints reach `requestVolume`.
                                      type: integer
                                    requestVolume:
                                      description: An endpoint is evaluated only if it got this many requests in one interval.
                                      type: integer
                                    standardDeviationFactor:
                                      description: >-
                                        An endpoint is ejected if its success rate is this many standard deviations
                                        below the mean. Must be greater than 0.
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                totalFailures:
                                  description: Ejects an endpoint after consecutive failures, such as 5xx responses.
                                  properties:
                                    consecutive:
                                      description: The number of consecutive failures that ejects an endpoint.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            disabled:
                              description: Turns outlier detection off.
                              type: boolean
                            healthyPanicThreshold:
                              description: >-
                                If a smaller percentage of endpoints is healthy, Envoy sends requests to all
                                endpoints (panic mode). 0 to 100.
                              x-kubernetes-preserve-unknown-fields: true
                            interval:
                              description: |-
                                The interval at which the proxy evaluates the endpoints, and ends ejections.

                                A duration such as 15s.
                              type: string
                            maxEjectionPercent:
                              description: >-
                                Maximum percentage of endpoints that may be ejected, 0 to 100. Default 10,
                                which ejects none of fewer than ten endpoints.
                              type: integer
                            splitExternalAndLocalErrors:
                              description: Counts failed connections, resets and timeouts separately from error responses.
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshratelimits.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshRateLimit
    listKind: MeshRateLimitList
    plural: meshratelimits
    shortNames:
    - mrl
    singular: meshratelimit
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Rate Limit
        properties:
          spec:
            description: Limits the requests or connections that each proxy accepts.
            properties:
              rules:
                description: The limits of inbound traffic. A caller that a rule names has a separate count.
                items:
                  description: An item of `rules`, in a policy whose configuration can depend on the caller.
                  properties:
                    default:
                      description: >-
                        The settings for these callers. A more specific policy overrides them field by
                        field.
                      properties:
                        local:
                          description: >-
                            The limits. Each proxy has its own count, so three proxies accept three times
                            as much.
                          properties:
                            http:
                              description: The limit of HTTP and gRPC requests.
                              properties:
                                disabled:
                                  description: Turns the limit off.
                                  type: boolean
                                onRateLimit:
                                  description: The response to a request that exceeds the limit.
                                  properties:
                                    headers:
                                      description: Additional headers. `set` replaces an existing header, and `add` appends to it.
                                      properties:
                                        add:
                                          description: Headers that are added beside those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        set:
                                          description: Headers that replace those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    status:
                                      description: >-
                                        The status of the response. Defaults to 429. Envoy also uses 429 for any value
                                        below 400.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                perClient:
                                  description: Applies the limit to each client address separately. Only for gateways.
                                  type: boolean
                                requestRate:
                                  description: |-
                                    The allowed rate of requests.

                                    `num` requests or connections in each `interval`.
                                  properties:
                                    interval:
                                      description: |-
                                        The length of the interval. It must be above 50ms.

                                        A duration such as 15s.
                                      type: string
                                    num:
                                      description: The number of requests or connections in each interval.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            tcp:
                              description: The limit of new connections. A connection above it is closed.
                              properties:
                                connectionRate:
                                  description: |-
                                    The allowed rate of new connections.

                                    `num` requests or connections in each `interval`.
                                  properties:
                                    interval:
                                      description: |-
                                        The length of the interval. It must be above 50ms.

                                        A duration such as 15s.
                                      type: string
                                    num:
                                      description: The number of requests or connections in each interval.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                disabled:
                                  description: Turns the limit off.
                                  type: boolean
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The callers that the rule applies to. Absent or empty means all traffic.
                      items:
                        description: Matches callers by SPIFFE ID and SNI. All fields that are set must match.
                        properties:
                          sni:
                            description: Matches the server name (SNI) that the caller requests.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the SNI.

                                  One of Exact.
                                type: string
                              value:
                                description: The server name.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: Matches the identity in the caller's certificate.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the caller's SPIFFE ID.

                                  One of Exact, Prefix.
                                  - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                type: string
                              value:
                                description: >-
                                  A SPIFFE ID or its prefix, such as
                                  `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies that the policy applies to. With `rules`, the kind must be `Dataplane`.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Has no effect, because the called proxies enforce the limit. Use `rules`.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: >-
                        The settings for this traffic. A more specific policy overrides them field by
                        field.
                      properties:
                        local:
                          description: >-
                            The limits. Each proxy has its own count, so three proxies accept three times
                            as much.
                          properties:
                            http:
                              description: The limit of HTTP and gRPC requests.
                              properties:
                                disabled:
                                  description: Turns the limit off.
                                  type: boolean
                                onRateLimit:
                                  description: The response to a request that exceeds the limit.
                                  properties:
                                    headers:
                                      description: Additional headers. `set` replaces an existing header, and `add` appends to it.
                                      properties:
                                        add:
                                          description: Headers that are added beside those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        set:
                                          description: Headers that replace those of the same name.
                                          items:
                                            properties:
                                              name:
                                                description: The name of the header.
                                                type: string
                                              value:
                                                description: The value of the header.
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    status:
                                      description: >-
                                        The status of the response. Defaults to 429. Envoy also uses 429 for any value
                                        below 400.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                perClient:
                                  description: Applies the limit to each client address separately. Only for gateways.
                                  type: boolean
                                requestRate:
                                  description: |-
                                    The allowed rate of requests.

                                    `num` requests or connections in each `interval`.
                                  properties:
                                    interval:
                                      description: |-
                                        The length of the interval. It must be above 50ms.

                                        A duration such as 15s.
                                      type: string
                                    num:
                                      description: The number of requests or connections in each interval.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            tcp:
                              description: The limit of new connections. A connection above it is closed.
                              properties:
                                connectionRate:
                                  description: |-
                                    The allowed rate of new connections.

                                    `num` requests or connections in each `interval`.
                                  properties:
                                    interval:
                                      description: |-
                                        The length of the interval. It must be above 50ms.

                                        A duration such as 15s.
                                      type: string
                                    num:
                                      description: The number of requests or connections in each interval.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                disabled:
                                  description: Turns the limit off.
                                  type: boolean
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshmultizoneservices.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshMultiZoneService
    listKind: MeshMultiZoneServiceList
    plural: meshmultizoneservices
    shortNames:
    - mzsvc
    singular: meshmultizoneservice
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Multi Zone Service
        properties:
          spec:
            description: >-
              Combines the MeshServices of several zones under one name. Callers prefer their
              own zone, and fail over to the others.
            properties:
              ports:
                description: >-
                  The ports of this service. Each one leads to the port with the same number in
                  the selected MeshServices.
                items:
                  properties:
                    appProtocol:
                      description: "The port's protocol, such as `http`, `http2`, `grpc` or `tcp`. Default: `tcp`."
                      type: string
                    name:
                      description: The name of the port. Policies select it as `sectionName`.
                      type: string
                    port:
                      description: The port that applications call.
                      type: integer
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              selector:
                description: Selects the services that get the calls.
                properties:
                  meshService:
                    description: Selects MeshServices of all zones by their labels.
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        description: The labels that a resource must have.
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: hostnamegenerators.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: HostnameGenerator
    listKind: HostnameGeneratorList
    plural: hostnamegenerators
    shortNames:
    - hg
    singular: hostnamegenerator
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.template
      name: Template
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Hostname Generator
        properties:
          spec:
            description: Generates the DNS names by which applications call services.
            properties:
              extension:
                description: |-
                  An extension of Kuma. It has no effect in Ursa.

                  An extension point for programs built on Kuma. Its effect in Ursa depends on the resource kind that contains it.
                properties:
                  config:
                    description: The extension's own configuration.
                    x-kubernetes-preserve-unknown-fields: true
                  type:
                    description: The name of the extension.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              selector:
                description: >-
                  Selects the destinations that get a host name, with one selector per kind. An
                  absent selector selects no destination of its kind. A selector without labels
                  selects all of them.
                properties:
                  meshExternalService:
                    description: The MeshExternalServices that get a name.
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        description: The labels that a resource must have.
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  meshMultiZoneService:
                    description: The MeshMultiZoneServices that get a name.
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        description: The labels that a resource must have.
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  meshService:
                    description: The MeshServices that get a name.
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        description: The labels that a resource must have.
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              template:
                description: >-
                  The template of the host name. It is a DNS name that may contain the
                  placeholders `{{ .DisplayName }}`, `{{ .Name }}`, `{{ .Namespace }}`, `{{ .Mesh }}`, `{{
                  .Zone }}` and `{{ label "key" }}`.
                type: string
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshexternalservices.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshExternalService
    listKind: MeshExternalServiceList
    plural: meshexternalservices
    shortNames:
    - extsvc
    singular: meshexternalservice
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.endpoints[0].address
      name: Address
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh External Service
        properties:
          spec:
            description: >-
              A server outside the mesh, which applications call like a mesh service, through
              the zone's egress.
            properties:
              endpoints:
                description: The addresses of the server.
                items:
                  properties:
                    address:
                      description: IP address or DNS name.
                      type: string
                    port:
                      description: The server's port.
                      type: integer
                    priority:
                      description: Endpoints with the lowest number are used first. Default 0.
                      type: integer
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              extension:
                description: |-
                  Calls a cloud function. `type` is `AWSLambda`, `GoogleCloudRun` or `AzureFunctions`. `config` has its `url` and `credentials`.

                  An extension point for programs built on Kuma. Its effect in Ursa depends on the resource kind that contains it.
                properties:
                  config:
                    description: The extension's own configuration.
                    x-kubernetes-preserve-unknown-fields: true
                  type:
                    description: The name of the extension.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              match:
                description: The port and protocol that applications call.
                properties:
                  port:
                    description: The port that applications call.
                    type: integer
                  protocol:
                    description: "The protocol that applications use: `tcp`, `http`, `http2` or `grpc`."
                    type: string
                  type:
                    description: |-
                      How the service gets its names.

                      One of HostnameGenerator.
                      - HostnameGenerator: The service is called by the names that HostnameGenerators give it. Kuma may store this value as an empty string.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              tls:
                description: >-
                  Settings for the TLS connection from the egress to the external server. If TLS
                  is absent or disabled, the egress forwards the bytes unchanged.
                properties:
                  allowRenegotiation:
                    description: Allows the server to renegotiate the TLS session.
                    type: boolean
                  enabled:
                    description: Whether the egress connects to the server with TLS.
                    type: boolean
                  verification:
                    description: How the egress and the server authenticate each other.
                    properties:
                      caCert:
                        description: |-
                          The CA that verifies the server's certificate. If absent, the system CAs of the egress machine are used.

                          A secret value and where it comes from.
                        properties:
                          envVar:
                            description: Reads the value from an environment variable of the zone control plane.
                            properties:
                              name:
                                description: The name of the environment variable.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          file:
                            description: Reads the value from a file.
                            properties:
                              path:
                                description: The file's path on the machine of each zone control plane.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          insecureInline:
                            description: Holds the value itself. Everybody who may read the resource sees it.
                            properties:
                              value:
                                description: The value, as plain text.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          secretRef:
                            description: Reads the value from a Secret of the same mesh.
                            properties:
                              kind:
                                description: Must be `Secret`.
                                type: string
                              name:
                                description: The name of the Secret.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type:
                            description: |-
                              Where the value comes from. Set the corresponding field too.

                              One of File, Secret, EnvVar, InsecureInline.
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      clientCert:
                        description: |-
                          The certificate that the egress presents to the server.

                          A secret value and where it comes from.
                        properties:
                          envVar:
                            description: Reads the value from an environment variable of the zone control plane.
                            properties:
                              name:
                                description: The name of the environment variable.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          file:
                            description: Reads the value from a file.
                            properties:
                              path:
                                description: The file's path on the machine of each zone control plane.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          insecureInline:
                            description: Holds the value itself. Everybody who may read the resource sees it.
                            properties:
                              value:
                                description: The value, as plain text.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          secretRef:
                            description: Reads the value from a Secret of the same mesh.
                            properties:
                              kind:
                                description: Must be `Secret`.
                                type: string
                              name:
                                description: The name of the Secret.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type:
                            description: |-
                              Where the value comes from. Set the corresponding field too.

                              One of File, Secret, EnvVar, InsecureInline.
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      clientKey:
                        description: |-
                          The private key of `clientCert`.

                          A secret value and where it comes from.
                        properties:
                          envVar:
                            description: Reads the value from an environment variable of the zone control plane.
                            properties:
                              name:
                                description: The name of the environment variable.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          file:
                            description: Reads the value from a file.
                            properties:
                              path:
                                description: The file's path on the machine of each zone control plane.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          insecureInline:
                            description: Holds the value itself. Everybody who may read the resource sees it.
                            properties:
                              value:
                                description: The value, as plain text.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          secretRef:
                            description: Reads the value from a Secret of the same mesh.
                            properties:
                              kind:
                                description: Must be `Secret`.
                                type: string
                              name:
                                description: The name of the Secret.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type:
                            description: |-
                              Where the value comes from. Set the corresponding field too.

                              One of File, Secret, EnvVar, InsecureInline.
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      mode:
                        description: |-
                          What the egress checks in the server's certificate. By default it checks the CA and the name. `SkipSAN` does not check the name. `SkipCA` and `SkipAll` check nothing.

                          One of Secured, SkipSAN, SkipCA, SkipAll.
                          - Secured: No check is skipped. Kuma may store this value as an empty string.
                        type: string
                      serverName:
                        description: The server name that is sent as SNI, and expected in the server's certificate.
                        type: string
                      subjectAltNames:
                        description: Names that the certificate may have instead of `serverName`.
                        items:
                          properties:
                            type:
                              description: |-
                                How `value` is compared with the certificate's names. Default: `Exact`.

                                One of Exact, Prefix.
                              type: string
                            value:
                              description: The name, or its prefix.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  version:
                    description: The allowed TLS versions.
                    properties:
                      max:
                        description: |-
                          The newest allowed TLS version.

                          One of TLSAuto, TLS10, TLS11, TLS12, TLS13.
                        type: string
                      min:
                        description: |-
                          The oldest allowed TLS version.

                          One of TLSAuto, TLS10, TLS11, TLS12, TLS13.
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshpassthroughs.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshPassthrough
    listKind: MeshPassthroughList
    plural: meshpassthroughs
    shortNames:
    - mp
    singular: meshpassthrough
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Passthrough
        properties:
          spec:
            description: >-
              Limits the addresses outside the mesh that applications with transparent
              proxying may call.
            properties:
              default:
                description: The settings of the selected proxies.
                properties:
                  appendMatch:
                    description: >-
                      The allowed destinations in the mode `Matched`. The lists of several policies
                      are concatenated.
                    items:
                      description: A destination outside of the mesh.
                      properties:
                        port:
                          description: The destination port. Absent means every port.
                          type: integer
                        protocol:
                          description: |-
                            The protocol of the connections. Default: `tcp`, which allows any traffic.

                            One of tcp, tls, grpc, http, http2, mysql.
                          type: string
                        type:
                          description: |-
                            The type of `value`. A `Domain` is compared with the SNI, or with the host of a request.

                            One of Domain, IP, CIDR.
                          type: string
                        value:
                          description: "The destination: an IP address, a network in CIDR notation, or a DNS name. A DNS name may begin with `*.`."
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  passthroughMode:
                    description: |-
                      Which connections are allowed. Absent means `Matched`.

                      One of All, Matched, None.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshfaultinjections.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshFaultInjection
    listKind: MeshFaultInjectionList
    plural: meshfaultinjections
    shortNames:
    - mfi
    singular: meshfaultinjection
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Fault Injection
        properties:
          spec:
            description: Makes inbound requests fail, wait or arrive slowly, to test their callers.
            properties:
              rules:
                description: The faults of inbound requests, by caller.
                items:
                  description: An item of `rules`, in a policy whose configuration can depend on the caller.
                  properties:
                    default:
                      description: >-
                        The settings for these callers. A more specific policy overrides them field by
                        field.
                      properties:
                        http:
                          description: Faults are applied in this order, until one of them aborts the request.
                          items:
                            properties:
                              abort:
                                description: "Aborts the request: the proxy responds, and the application does not receive the request."
                                properties:
                                  httpStatus:
                                    description: The status of the response, 200 to 599.
                                    type: integer
                                  percentage:
                                    description: "Percentage of requests to abort, 0 to 100. Quote a decimal: \"0.5\"."
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              delay:
                                description: Delays the request before the application receives it.
                                properties:
                                  percentage:
                                    description: "Percentage of requests to delay, 0 to 100. Quote a decimal: \"0.5\"."
                                    x-kubernetes-preserve-unknown-fields: true
                                  value:
                                    description: |-
                                      How long the request waits.

                                      A duration such as 15s.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              responseBandwidth:
                                description: Limits the bandwidth of the response body.
                                properties:
                                  limit:
                                    description: >-
                                      The bandwidth limit, such as `10kbps`. The unit `kbps` means KiB per second.
                                      The others are `Mbps` and `Gbps`.
                                    type: string
                                  percentage:
                                    description: "Percentage of requests to throttle, 0 to 100. Quote a decimal: \"0.5\"."
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The callers that the rule applies to. Absent or empty means all traffic.
                      items:
                        description: Matches callers by SPIFFE ID and SNI. All fields that are set must match.
                        properties:
                          sni:
                            description: Matches the server name (SNI) that the caller requests.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the SNI.

                                  One of Exact.
                                type: string
                              value:
                                description: The server name.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: Matches the identity in the caller's certificate.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the caller's SPIFFE ID.

                                  One of Exact, Prefix.
                                  - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                type: string
                              value:
                                description: >-
                                  A SPIFFE ID or its prefix, such as
                                  `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Has no effect, because the called proxies inject the faults. Use `rules`.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: >-
                        The settings for this traffic. A more specific policy overrides them field by
                        field.
                      properties:
                        http:
                          description: Faults are applied in this order, until one of them aborts the request.
                          items:
                            properties:
                              abort:
                                description: "Aborts the request: the proxy responds, and the application does not receive the request."
                                properties:
                                  httpStatus:
                                    description: The status of the response, 200 to 599.
                                    type: integer
                                  percentage:
                                    description: "Percentage of requests to abort, 0 to 100. Quote a decimal: \"0.5\"."
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              delay:
                                description: Delays the request before the application receives it.
                                properties:
                                  percentage:
                                    description: "Percentage of requests to delay, 0 to 100. Quote a decimal: \"0.5\"."
                                    x-kubernetes-preserve-unknown-fields: true
                                  value:
                                    description: |-
                                      How long the request waits.

                                      A duration such as 15s.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              responseBandwidth:
                                description: Limits the bandwidth of the response body.
                                properties:
                                  limit:
                                    description: >-
                                      The bandwidth limit, such as `10kbps`. The unit `kbps` means KiB per second.
                                      The others are `Mbps` and `Gbps`.
                                    type: string
                                  percentage:
                                    description: "Percentage of requests to throttle, 0 to 100. Quote a decimal: \"0.5\"."
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshhealthchecks.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshHealthCheck
    listKind: MeshHealthCheckList
    plural: meshhealthchecks
    shortNames:
    - mhc
    singular: meshhealthcheck
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Health Check
        properties:
          spec:
            description: Makes callers check the endpoints of a service, and stop calling unhealthy ones.
            properties:
              targetRef:
                description: |-
                  The proxies whose outbound traffic the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: The checks, by destination.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: >-
                        The settings for this traffic. A more specific policy overrides them field by
                        field.
                      properties:
                        alwaysLogHealthCheckFailures:
                          description: Logs every failed check to `eventLogPath`, not only the first.
                          type: boolean
                        eventLogPath:
                          description: A file on the caller's machine for health check events.
                          type: string
                        failTrafficOnPanic:
                          description: >-
                            The behavior when most endpoints are unhealthy (Envoy's panic mode). If true,
                            requests fail. If false, they go to all endpoints, including the unhealthy ones.
                          type: boolean
                        grpc:
                          description: The check of a gRPC port, by gRPC's health checking protocol.
                          properties:
                            authority:
                              description: The `:authority` header of the check's request.
                              type: string
                            disabled:
                              description: Checks the port by `tcp` instead.
                              type: boolean
                            serviceName:
                              description: The service name to send in `grpc.health.v1.HealthCheckRequest`.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        healthyThreshold:
                          description: Consecutive successes after which an endpoint is used again. Default 1.
                          type: integer
                        http:
                          description: The check of an HTTP port. A MeshTrafficPermission must allow the caller.
                          properties:
                            disabled:
                              description: Checks the port by `tcp` instead.
                              type: boolean
                            expectedStatuses:
                              description: "The statuses that count as healthy. Default: only 200."
                              items:
                                type: integer
                              type: array
                            path:
                              description: The path to request. Default `/`.
                              type: string
                            requestHeadersToAdd:
                              description: |-
                                Headers for the check's request.

                                Additional headers. `set` replaces an existing header, and `add` appends to it.
                              properties:
                                add:
                                  description: Headers that are added beside those of the same name.
                                  items:
                                    properties:
                                      name:
                                        description: The name of the header.
                                        type: string
                                      value:
                                        description: The value of the header.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                set:
                                  description: Headers that replace those of the same name.
                                  items:
                                    properties:
                                      name:
                                        description: The name of the header.
                                        type: string
                                      value:
                                        description: The value of the header.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        initialJitter:
                          description: |-
                            In Kuma, the maximum random delay before the first check. It has no effect in Ursa.

                            A duration such as 15s.
                          type: string
                        interval:
                          description: |-
                            The interval between checks. Default 1 min.

                            A duration such as 15s.
                          type: string
                        intervalJitter:
                          description: |-
                            Maximum random time added to each interval.

                            A duration such as 15s.
                          type: string
                        intervalJitterPercent:
                          description: "Maximum random time added to each interval, in percent of the interval: 0 to 100."
                          type: integer
                        noTrafficInterval:
                          description: |-
                            The check interval that is used until the proxy has sent its first request to the service. Default 1 min.

                            A duration such as 15s.
                          type: string
                        reuseConnection:
                          description: Whether checks reuse their connection. Default true.
                          type: boolean
                        tcp:
                          description: >-
                            A TCP health check. If `receive` is not set, the check passes as soon as the
                            connection succeeds.
                          properties:
                            disabled:
                              description: Turns the TCP check off.
                              type: boolean
                            receive:
                              description: Base64 blocks that the response must contain, in this order.
                              items:
                                type: string
                              type: array
                            send:
                              description: The payload to send, in base64.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        timeout:
                          description: |-
                            The timeout of one check. Default 15 s.

                            A duration such as 15s.
                          type: string
                        unhealthyThreshold:
                          description: Consecutive failures after which an endpoint is excluded. Default 5.
                          type: integer
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshloadbalancingstrategies.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshLoadBalancingStrategy
    listKind: MeshLoadBalancingStrategyList
    plural: meshloadbalancingstrategies
    shortNames:
    - mlbs
    singular: meshloadbalancingstrategy
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Load Balancing Strategy
        properties:
          spec:
            description: "Chooses the endpoint that gets a request: by zone, by an algorithm, or by a hash of the request."
            properties:
              targetRef:
                description: |-
                  The proxies whose outbound traffic the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: The settings for outbound traffic, by destination.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: >-
                        The settings for this traffic. A more specific policy overrides them field by
                        field.
                      properties:
                        hashPolicies:
                          description: The parts of a request to hash, for RingHash and Maglev.
                          items:
                            description: >-
                              One input of the request hash. Only the field that corresponds to `type` is
                              used.
                            properties:
                              connection:
                                description: Hashes a property of the connection.
                                properties:
                                  sourceIP:
                                    description: Hashes the source IP address.
                                    type: boolean
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              cookie:
                                description: Hashes the value of a cookie.
                                properties:
                                  name:
                                    description: The name of the cookie.
                                    type: string
                                  path:
                                    description: The path of a cookie that the proxy creates.
                                    type: string
                                  ttl:
                                    description: |-
                                      If set, a caller without the cookie gets one with this lifetime.

                                      A duration such as 15s.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              filterState:
                                description: Hashes an object in Envoy's filter state.
                                properties:
                                  key:
                                    description: The key of a hashable object in Envoy's filter state.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              header:
                                description: Hashes the value of a header.
                                properties:
                                  name:
                                    description: The name of the header or query parameter.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              queryParameter:
                                description: Hashes the value of a query parameter.
                                properties:
                                  name:
                                    description: The name of the header or query parameter.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              terminal:
                                description: >-
                                  If this hash policy or an earlier one has produced a hash, skip the remaining
                                  policies.
                                type: boolean
                              type:
                                description: |-
                                  The part of the request to hash.

                                  One of Header, Cookie, Connection, QueryParameter, FilterState.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        loadBalancer:
                          description: >-
                            The load balancing algorithm. `type` selects the algorithm, and the settings of
                            other algorithms are ignored.
                          properties:
                            leastRequest:
                              description: Prefers the endpoints with the fewest active requests.
                              properties:
                                activeRequestBias:
                                  description: >-
                                    How strongly active requests count when endpoints have different weights. At
                                    least 0.
                                  x-kubernetes-preserve-unknown-fields: true
                                choiceCount:
                                  description: "Number of random endpoints to compare; the one with the fewest requests wins. Default and minimum: 2."
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maglev:
                              description: Sends requests with the same hash to the same endpoint, by a lookup table.
                              properties:
                                tableSize:
                                  description: The size of the lookup table. It must be a prime number. Default 65537.
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            random:
                              description: |-
                                Calls a random endpoint. It has no settings.

                                The empty settings of a load balancing algorithm that has no options.
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            ringHash:
                              description: Sends requests with the same hash to the same endpoint, by a hash ring.
                              properties:
                                hashFunction:
                                  description: |-
                                    The function that places endpoints on the ring. Default: `XXHash`.

                                    One of XXHash, MurmurHash2.
                                  type: string
                                maxRingSize:
                                  description: Maximum number of entries in the hash ring.
                                  type: integer
                                minRingSize:
                                  description: Minimum number of entries in the hash ring. Default 1024.
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            roundRobin:
                              description: |-
                                Calls the endpoints in turn.

                                The settings of the round robin balancer.
                              properties:
                                adaptive:
                                  description: "Sends fewer HTTP and gRPC calls to an instance that is slower than the others, or fails more often. Default: false."
                                  type: boolean
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type:
                              description: |-
                                The algorithm.

                                One of RoundRobin, LeastRequest, RingHash, Random, Maglev.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        localityAwareness:
                          description: How callers prefer endpoints that are near them.
                          properties:
                            crossZone:
                              description: Which other zones get the requests when the caller's zone cannot serve them.
                              properties:
                                failover:
                                  description: >-
                                    Failover rules in order of priority. If the caller's own zone cannot serve a
                                    request, the zones of the first rule are tried next.
                                  items:
                                    properties:
                                      from:
                                        description: >-
                                          The rule applies to callers in these zones. If absent, it applies to all
                                          callers.
                                        properties:
                                          zones:
                                            description: The names of the callers' zones.
                                            items:
                                              type: string
                                            type: array
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      to:
                                        description: The zones that take over. Zones that no rule names are never called.
                                        properties:
                                          type:
                                            description: |-
                                              Which zones take over: none, only those in `zones`, all, or all except those in `zones`.

                                              One of None, Only, Any, AnyExcept.
                                            type: string
                                          zones:
                                            description: The names of the zones, for `Only` and `AnyExcept`.
                                            items:
                                              type: string
                                            type: array
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                failoverThreshold:
                                  description: "When other zones take over. Default: when fewer than 50 % of the endpoints are healthy."
                                  properties:
                                    percentage:
                                      description: >-
                                        Requests fail over to the next zones when fewer than this percentage of
                                        endpoints is healthy. The value must be above 0 and at most 100.
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            disabled:
                              description: Treat all zones equally. `localZone` and `crossZone` override this.
                              type: boolean
                            localZone:
                              description: Which endpoints are preferred within the caller's zone.
                              properties:
                                affinityTags:
                                  description: "Tags that define the preferred endpoints. Each tag defines a group: the endpoints that have the same value for that tag as the caller. An endpoint that matches several tags belongs to the first tag's group."
                                  items:
                                    properties:
                                      key:
                                        description: >-
                                          The key of a Dataplane label. Endpoints are preferred if this label has the
                                          same value for them as for the caller.
                                        type: string
                                      weight:
                                        description: >-
                                          Relative share of the requests; the endpoints that match no tag have weight 1.
                                          Set it on all tags or on none. By default, each tag has ten times the weight of
                                          the next.
                                        type: integer
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshtlses.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshTLS
    listKind: MeshTLSList
    plural: meshtlses
    shortNames:
    - mtls
    singular: meshtls
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh TLS
        properties:
          spec:
            description: >-
              Sets whether proxies accept callers without mutual TLS, and which TLS versions
              they use.
            properties:
              rules:
                description: The settings for inbound traffic.
                items:
                  description: >-
                    A rule that applies to all inbound traffic. Unlike the rules of some other
                    policies, it has no `matches` field.
                  properties:
                    default:
                      description: >-
                        TLS settings. Versions and ciphers can be set only for the whole mesh, because
                        both ends of a connection must agree.
                      properties:
                        mode:
                          description: |-
                            Whether callers need mutual TLS. Default: `Strict`, which accepts only callers of the mesh.

                            One of Permissive, Strict.
                            - Permissive: The inbound also accepts callers that do not use the mesh's mTLS.
                          type: string
                        plainTextPaths:
                          description: >-
                            Paths at which a `Strict` port lets a GET request in without mutual TLS, such
                            as `/metrics`. The lists of all policies add up.
                          items:
                            type: string
                          type: array
                        tlsCiphers:
                          description: Ciphers for TLS 1.2. The ciphers of TLS 1.3 are not configurable.
                          items:
                            description: >-
                              One of ECDHE-ECDSA-AES128-GCM-SHA256, ECDHE-ECDSA-AES256-GCM-SHA384,
                              ECDHE-ECDSA-CHACHA20-POLY1305, ECDHE-RSA-AES128-GCM-SHA256, ECDHE-RSA-AES256-GCM-SHA384,
                              ECDHE-RSA-CHACHA20-POLY1305.
                            type: string
                          type: array
                        tlsVersion:
                          description: "The allowed TLS versions. Default: TLS 1.3."
                          properties:
                            max:
                              description: |-
                                The newest allowed TLS version.

                                One of TLSAuto, TLS10, TLS11, TLS12, TLS13.
                              type: string
                            min:
                              description: |-
                                The oldest allowed TLS version.

                                One of TLSAuto, TLS10, TLS11, TLS12, TLS13.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshaccesslogs.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshAccessLog
    listKind: MeshAccessLogList
    plural: meshaccesslogs
    shortNames:
    - mal
    singular: meshaccesslog
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Access Log
        properties:
          spec:
            description: >-
              Logs each request when it ends. For protocols other than HTTP, it logs each
              connection.
            properties:
              rules:
                description: "The logging rules for inbound traffic. Each rule logs independently: traffic that matches several rules is logged several times."
                items:
                  description: An item of `rules`, in a policy whose configuration can depend on the caller.
                  properties:
                    default:
                      description: |-
                        The settings for these callers. A more specific policy overrides them field by field.

                        The log backends. An empty list disables logging.
                      properties:
                        backends:
                          description: Where the proxy writes its log. An empty list disables logging.
                          items:
                            description: A destination for access logs. Only the field that corresponds to `type` is set.
                            properties:
                              file:
                                description: Writes the log to a file, such as `/dev/stdout`.
                                properties:
                                  format:
                                    description: "The format of an entry. Default: a line in Kuma's format."
                                    properties:
                                      json:
                                        description: The fields of the JSON object.
                                        items:
                                          description: >-
                                            A field of a JSON log line, or an OpenTelemetry attribute. The value may
                                            contain command operators such as `%START_TIME%`.
                                          properties:
                                            key:
                                              description: The name of the field or attribute.
                                              type: string
                                            value:
                                              description: The value, which may contain command operators such as `%RESPONSE_CODE%`.
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      omitEmptyValues:
                                        description: Omits empty values, instead of writing `-` for them.
                                        type: boolean
                                      plain:
                                        description: The template of a line, with command operators such as `%START_TIME%`.
                                        type: string
                                      type:
                                        description: |-
                                          Whether an entry is a line of text or a JSON object.

                                          One of Plain, Json.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  path:
                                    description: A path on the proxy's machine.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              openTelemetry:
                                description: Sends the log to an OpenTelemetry collector, over gRPC.
                                properties:
                                  attributes:
                                    description: The attributes of each log record.
                                    items:
                                      description: >-
                                        A field of a JSON log line, or an OpenTelemetry attribute. The value may
                                        contain command operators such as `%START_TIME%`.
                                      properties:
                                        key:
                                          description: The name of the field or attribute.
                                          type: string
                                        value:
                                          description: The value, which may contain command operators such as `%RESPONSE_CODE%`.
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  backendRef:
                                    description: >-
                                      Selects a MeshOpenTelemetryBackend by labels. If several match, the oldest is
                                      used.
                                    properties:
                                      kind:
                                        description: Must be `MeshOpenTelemetryBackend`.
                                        type: string
                                      labels:
                                        additionalProperties:
                                          type: string
                                        description: The labels of the backend, such as `kuma.io/display-name`.
                                        type: object
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  body:
                                    description: "The body of the log record: a string, or an OpenTelemetry `AnyValue` in JSON form."
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              tcp:
                                description: In Kuma, sends the log to a TCP server. Ursa does not support it.
                                properties:
                                  address:
                                    description: Host and port.
                                    type: string
                                  format:
                                    description: "The format of an entry. Default: a line in Kuma's format."
                                    properties:
                                      json:
                                        description: The fields of the JSON object.
                                        items:
                                          description: >-
                                            A field of a JSON log line, or an OpenTelemetry attribute. The value may
                                            contain command operators such as `%START_TIME%`.
                                          properties:
                                            key:
                                              description: The name of the field or attribute.
                                              type: string
                                            value:
                                              description: The value, which may contain command operators such as `%RESPONSE_CODE%`.
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      omitEmptyValues:
                                        description: Omits empty values, instead of writing `-` for them.
                                        type: boolean
                                      plain:
                                        description: The template of a line, with command operators such as `%START_TIME%`.
                                        type: string
                                      type:
                                        description: |-
                                          Whether an entry is a line of text or a JSON object.

                                          One of Plain, Json.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: |-
                                  The type of destination.

                                  One of Tcp, File, OpenTelemetry.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The callers that the rule applies to. Absent or empty means all traffic.
                      items:
                        description: Matches callers by SPIFFE ID and SNI. All fields that are set must match.
                        properties:
                          sni:
                            description: Matches the server name (SNI) that the caller requests.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the SNI.

                                  One of Exact.
                                type: string
                              value:
                                description: The server name.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: Matches the identity in the caller's certificate.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the caller's SPIFFE ID.

                                  One of Exact, Prefix.
                                  - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                type: string
                              value:
                                description: >-
                                  A SPIFFE ID or its prefix, such as
                                  `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: The logs of outbound traffic, by destination.
                items:
                  description: "An item of a policy's `to` list: a target and its configuration. Kuma 2 also uses this form in `from`, which Kuma 3 replaces with `rules`. A `from` item always applies to all inbound traffic, because Ursa rejects targets that select callers by tags."
                  properties:
                    default:
                      description: |-
                        The settings for this traffic. A more specific policy overrides them field by field.

                        The log backends. An empty list disables logging.
                      properties:
                        backends:
                          description: Where the proxy writes its log. An empty list disables logging.
                          items:
                            description: A destination for access logs. Only the field that corresponds to `type` is set.
                            properties:
                              file:
                                description: Writes the log to a file, such as `/dev/stdout`.
                                properties:
                                  format:
                                    description: "The format of an entry. Default: a line in Kuma's format."
                                    properties:
                                      json:
                                        description: The fields of the JSON object.
                                        items:
                                          description: >-
                                            A field of a JSON log line, or an OpenTelemetry attribute. The value may
                                            contain command operators such as `%START_TIME%`.
                                          properties:
                                            key:
                                              description: The name of the field or attribute.
                                              type: string
                                            value:
                                              description: The value, which may contain command operators such as `%RESPONSE_CODE%`.
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      omitEmptyValues:
                                        description: Omits empty values, instead of writing `-` for them.
                                        type: boolean
                                      plain:
                                        description: The template of a line, with command operators such as `%START_TIME%`.
                                        type: string
                                      type:
                                        description: |-
                                          Whether an entry is a line of text or a JSON object.

                                          One of Plain, Json.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  path:
                                    description: A path on the proxy's machine.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              openTelemetry:
                                description: Sends the log to an OpenTelemetry collector, over gRPC.
                                properties:
                                  attributes:
                                    description: The attributes of each log record.
                                    items:
                                      description: >-
                                        A field of a JSON log line, or an OpenTelemetry attribute. The value may
                                        contain command operators such as `%START_TIME%`.
                                      properties:
                                        key:
                                          description: The name of the field or attribute.
                                          type: string
                                        value:
                                          description: The value, which may contain command operators such as `%RESPONSE_CODE%`.
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  backendRef:
                                    description: >-
                                      Selects a MeshOpenTelemetryBackend by labels. If several match, the oldest is
                                      used.
                                    properties:
                                      kind:
                                        description: Must be `MeshOpenTelemetryBackend`.
                                        type: string
                                      labels:
                                        additionalProperties:
                                          type: string
                                        description: The labels of the backend, such as `kuma.io/display-name`.
                                        type: object
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  body:
                                    description: "The body of the log record: a string, or an OpenTelemetry `AnyValue` in JSON form."
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              tcp:
                                description: In Kuma, sends the log to a TCP server. Ursa does not support it.
                                properties:
                                  address:
                                    description: Host and port.
                                    type: string
                                  format:
                                    description: "The format of an entry. Default: a line in Kuma's format."
                                    properties:
                                      json:
                                        description: The fields of the JSON object.
                                        items:
                                          description: >-
                                            A field of a JSON log line, or an OpenTelemetry attribute. The value may
                                            contain command operators such as `%START_TIME%`.
                                          properties:
                                            key:
                                              description: The name of the field or attribute.
                                              type: string
                                            value:
                                              description: The value, which may contain command operators such as `%RESPONSE_CODE%`.
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      omitEmptyValues:
                                        description: Omits empty values, instead of writing `-` for them.
                                        type: boolean
                                      plain:
                                        description: The template of a line, with command operators such as `%START_TIME%`.
                                        type: string
                                      type:
                                        description: |-
                                          Whether an entry is a line of text or a JSON object.

                                          One of Plain, Json.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: |-
                                  The type of destination.

                                  One of Tcp, File, OpenTelemetry.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: |-
                        The destinations that the settings apply to. `kind: Mesh` means all traffic.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshtcproutes.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshTCPRoute
    listKind: MeshTCPRouteList
    plural: meshtcproutes
    shortNames:
    - mtcpr
    singular: meshtcproute
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh TCP Route
        properties:
          spec:
            description: >-
              Distributes the connections to a service over backends. A MeshHTTPRoute for the
              same HTTP port wins.
            properties:
              targetRef:
                description: |-
                  The proxies whose outbound connections the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: The routes, by the destination that was called.
                items:
                  properties:
                    hostnames:
                      description: >-
                        The TLS server names (SNI) that the rule applies to. Only for gateways. Empty
                        means all names of the gateway's listeners.
                      items:
                        type: string
                      type: array
                    rules:
                      description: At most one rule, because connections have no attributes to match on.
                      items:
                        properties:
                          default:
                            description: The action of the rule.
                            properties:
                              backendRefs:
                                description: Where new connections go, by weight.
                                items:
                                  description: >-
                                    A reference to the service that receives a request. `labels` select the
                                    service; if several match, the oldest is used. `sectionName` or else `port` selects the
                                    port. If both are absent, the service must have exactly one port.
                                  properties:
                                    kind:
                                      description: |-
                                        The kind of service, such as `MeshService`.

                                        One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                                        - GatewayBackend: One of a MeshGateway's `backends`.
                                      type: string
                                    labels:
                                      additionalProperties:
                                        type: string
                                      description: >-
                                        Selects the service by its labels, such as `kuma.io/display-name` and
                                        `kuma.io/zone`.
                                      type: object
                                    port:
                                      description: The number of the service's port.
                                      type: integer
                                    sectionName:
                                      description: The name of the service's port.
                                      type: string
                                    weight:
                                      description: >-
                                        The backend's share of the requests, relative to the sum of all weights. A
                                        backend with weight 0 gets no requests.
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    targetRef:
                      description: |-
                        The services to which the routed connections are addressed, or the gateway at which the connections arrive.

                        The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                      properties:
                        kind:
                          description: |-
                            The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                            - GatewayBackend: One of a MeshGateway's `backends`.
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: >-
                            Selects the resources that have all these labels. The label
                            `kuma.io/display-name` selects by name.
                          type: object
                        proxyTypes:
                          description: >-
                            Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                            writes this field, for a gateway policy of its default mesh.
                          items:
                            description: One of Sidecar, Gateway.
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port or listener. Absent means all of them.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshproxypatches.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshProxyPatch
    listKind: MeshProxyPatchList
    plural: meshproxypatches
    shortNames:
    - mpp
    singular: meshproxypatch
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Proxy Patch
        properties:
          spec:
            description: >-
              Changes Envoy's configuration after all other policies are applied. Use it for
              what no other kind can do.
            properties:
              default:
                description: The settings of the selected proxies.
                properties:
                  appendModifications:
                    description: >-
                      The changes to the Envoy configuration. If several policies apply, their lists
                      are concatenated, and the policy with the highest precedence comes last.
                    items:
                      description: One change to the Envoy configuration. Exactly one of the fields is set.
                      properties:
                        cluster:
                          description: Adds, removes or patches clusters.
                          properties:
                            jsonPatches:
                              description: JSON patches, which the operation Patch can use instead of `value`.
                              items:
                                description: A JSON Patch operation (RFC 6902), applied to the JSON form of an Envoy message.
                                properties:
                                  from:
                                    description: The JSON pointer to the source, for `move` and `copy`.
                                    type: string
                                  op:
                                    description: |-
                                      The operation.

                                      One of add, remove, replace, move, copy.
                                    type: string
                                  path:
                                    description: The JSON pointer to the field to change, such as `/connectTimeout`.
                                    type: string
                                  value:
                                    description: The new value, for `add` and `replace`.
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              description: |-
                                Selects what to change. Absent means everything.

                                Selects Envoy clusters. All fields that are set must match. `origin` selects clusters by their purpose, such as `inbound`.
                              properties:
                                name:
                                  description: The name of the cluster, as in Envoy's configuration dump.
                                  type: string
                                origin:
                                  description: >-
                                    The part of the configuration, such as `inbound`, `outbound`, `transparent`,
                                    `ingress` or `egress`.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: |-
                                The change. Add a filter with `AddFirst`, `AddBefore`, `AddAfter` or `AddLast`, and anything else with `Add`.

                                One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast.
                              type: string
                            value:
                              description: An Envoy message, or a part of one, as YAML.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        httpFilter:
                          description: Adds, removes or patches HTTP filters.
                          properties:
                            jsonPatches:
                              description: JSON patches, which the operation Patch can use instead of `value`.
                              items:
                                description: A JSON Patch operation (RFC 6902), applied to the JSON form of an Envoy message.
                                properties:
                                  from:
                                    description: The JSON pointer to the source, for `move` and `copy`.
                                    type: string
                                  op:
                                    description: |-
                                      The operation.

                                      One of add, remove, replace, move, copy.
                                    type: string
                                  path:
                                    description: The JSON pointer to the field to change, such as `/connectTimeout`.
                                    type: string
                                  value:
                                    description: The new value, for `add` and `replace`.
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              description: Selects what to change. Absent means everything.
                              properties:
                                listenerName:
                                  description: The name of the filter's listener.
                                  type: string
                                listenerTags:
                                  additionalProperties:
                                    type: string
                                  description: The tags that the filter's listener must have.
                                  type: object
                                name:
                                  description: The name of the filter, such as `envoy.filters.http.router`.
                                  type: string
                                origin:
                                  description: >-
                                    The part of the configuration, such as `inbound`, `outbound`, `transparent`,
                                    `ingress` or `egress`.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: |-
                                The change. Add a filter with `AddFirst`, `AddBefore`, `AddAfter` or `AddLast`, and anything else with `Add`.

                                One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast.
                              type: string
                            value:
                              description: An Envoy message, or a part of one, as YAML.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        listener:
                          description: Adds, removes or patches listeners.
                          properties:
                            jsonPatches:
                              description: JSON patches, which the operation Patch can use instead of `value`.
                              items:
                                description: A JSON Patch operation (RFC 6902), applied to the JSON form of an Envoy message.
                                properties:
                                  from:
                                    description: The JSON pointer to the source, for `move` and `copy`.
                                    type: string
                                  op:
                                    description: |-
                                      The operation.

                                      One of add, remove, replace, move, copy.
                                    type: string
                                  path:
                                    description: The JSON pointer to the field to change, such as `/connectTimeout`.
                                    type: string
                                  value:
                                    description: The new value, for `add` and `replace`.
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              description: Selects what to change. Absent means everything.
                              properties:
                                name:
                                  description: The name of the listener, as in Envoy's configuration dump.
                                  type: string
                                origin:
                                  description: >-
                                    The part of the configuration, such as `inbound`, `outbound`, `transparent`,
                                    `ingress` or `egress`.
                                  type: string
                                tags:
                                  additionalProperties:
                                    type: string
                                  description: The tags that the listener must have.
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: |-
                                The change. Add a filter with `AddFirst`, `AddBefore`, `AddAfter` or `AddLast`, and anything else with `Add`.

                                One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast.
                              type: string
                            value:
                              description: An Envoy message, or a part of one, as YAML.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        networkFilter:
                          description: Adds, removes or patches network filters.
                          properties:
                            jsonPatches:
                              description: JSON patches, which the operation Patch can use instead of `value`.
                              items:
                                description: A JSON Patch operation (RFC 6902), applied to the JSON form of an Envoy message.
                                properties:
                                  from:
                                    description: The JSON pointer to the source, for `move` and `copy`.
                                    type: string
                                  op:
                                    description: |-
                                      The operation.

                                      One of add, remove, replace, move, copy.
                                    type: string
                                  path:
                                    description: The JSON pointer to the field to change, such as `/connectTimeout`.
                                    type: string
                                  value:
                                    description: The new value, for `add` and `replace`.
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              description: Selects what to change. Absent means everything.
                              properties:
                                listenerName:
                                  description: The name of the filter's listener.
                                  type: string
                                listenerTags:
                                  additionalProperties:
                                    type: string
                                  description: The tags that the filter's listener must have.
                                  type: object
                                name:
                                  description: The name of the filter, such as `envoy.filters.http.router`.
                                  type: string
                                origin:
                                  description: >-
                                    The part of the configuration, such as `inbound`, `outbound`, `transparent`,
                                    `ingress` or `egress`.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: |-
                                The change. Add a filter with `AddFirst`, `AddBefore`, `AddAfter` or `AddLast`, and anything else with `Add`.

                                One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast.
                              type: string
                            value:
                              description: An Envoy message, or a part of one, as YAML.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        virtualHost:
                          description: Adds, removes or patches virtual hosts.
                          properties:
                            jsonPatches:
                              description: JSON patches, which the operation Patch can use instead of `value`.
                              items:
                                description: A JSON Patch operation (RFC 6902), applied to the JSON form of an Envoy message.
                                properties:
                                  from:
                                    description: The JSON pointer to the source, for `move` and `copy`.
                                    type: string
                                  op:
                                    description: |-
                                      The operation.

                                      One of add, remove, replace, move, copy.
                                    type: string
                                  path:
                                    description: The JSON pointer to the field to change, such as `/connectTimeout`.
                                    type: string
                                  value:
                                    description: The new value, for `add` and `replace`.
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              description: Selects what to change. Absent means everything.
                              properties:
                                name:
                                  description: The name of the virtual host.
                                  type: string
                                origin:
                                  description: >-
                                    The part of the configuration, such as `inbound`, `outbound`, `transparent`,
                                    `ingress` or `egress`.
                                  type: string
                                routeConfigurationName:
                                  description: The name of the route configuration, without the part from `@` on.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: |-
                                The change. Add a filter with `AddFirst`, `AddBefore`, `AddAfter` or `AddLast`, and anything else with `Add`.

                                One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast.
                              type: string
                            value:
                              description: An Envoy message, or a part of one, as YAML.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshopentelemetrybackends.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshOpenTelemetryBackend
    listKind: MeshOpenTelemetryBackendList
    plural: meshopentelemetrybackends
    shortNames:
    - motb
    singular: meshopentelemetrybackend
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh OpenTelemetry Backend
        properties:
          spec:
            description: >-
              An OpenTelemetry collector to which proxies send logs, traces and metrics.
              Policies refer to it by its labels.
            properties:
              endpoint:
                description: Where the collector listens.
                properties:
                  address:
                    description: The collector's address. If absent, the collector is on the proxy's own machine.
                    type: string
                  path:
                    description: Prefix for paths such as `/v1/traces`. HTTP only.
                    type: string
                  port:
                    description: The collector's port, such as 4317.
                    type: integer
                type: object
                x-kubernetes-preserve-unknown-fields: true
              env:
                description: >-
                  How the proxy uses its `OTEL_EXPORTER_OTLP_…` environment variables. Only
                  Kuma's `kuma-dp` reads them.
                properties:
                  allowSignalOverrides:
                    description: Allows separate variables for logs, traces and metrics.
                    type: boolean
                  mode:
                    description: |-
                      Whether the variables are ignored, optional or required.

                      One of Disabled, Optional, Required.
                    type: string
                  precedence:
                    description: |-
                      Whether this resource or the variables win.

                      One of ExplicitFirst, EnvFirst.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              protocol:
                description: |-
                  The transport of OTLP. Default: `grpc`, which access logs need.

                  One of grpc, http.
                type: string
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshtraces.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshTrace
    listKind: MeshTraceList
    plural: meshtraces
    shortNames:
    - mtr
    singular: meshtrace
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Trace
        properties:
          spec:
            description: >-
              Records a span at every proxy that a request passes. The application must
              forward the trace headers.
            properties:
              default:
                description: The settings of the selected proxies.
                properties:
                  backends:
                    description: >-
                      The tracing backend. The list has at most one item. An empty list disables
                      tracing.
                    items:
                      description: A destination for traces. Only the field that corresponds to `type` is set.
                      properties:
                        datadog:
                          description: Sends spans to a Datadog agent.
                          properties:
                            splitService:
                              description: Add the traffic direction and the destination to the service name.
                              type: boolean
                            url:
                              description: The URL of the Datadog agent, in the form `http://HOST:PORT`.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        openTelemetry:
                          description: Sends spans to an OpenTelemetry collector.
                          properties:
                            backendRef:
                              description: >-
                                Selects a MeshOpenTelemetryBackend by labels. If several match, the oldest is
                                used.
                              properties:
                                kind:
                                  description: Must be `MeshOpenTelemetryBackend`.
                                  type: string
                                labels:
                                  additionalProperties:
                                    type: string
                                  description: The labels of the backend, such as `kuma.io/display-name`.
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type:
                          description: |-
                            The type of destination.

                            One of Zipkin, Datadog, OpenTelemetry.
                          type: string
                        zipkin:
                          description: Sends spans to a collector with Zipkin's API, such as Jaeger.
                          properties:
                            apiVersion:
                              description: |-
                                The encoding of spans. Default: `httpJson`.

                                One of httpJson, httpProto.
                              type: string
                            sharedSpanContext:
                              description: Whether the client and the server of a call share one span ID.
                              type: boolean
                            traceId128bit:
                              description: Generates trace IDs of 128 bits instead of 64.
                              type: boolean
                            url:
                              description: The collector's URL, such as `http://jaeger.example.com:9411/api/v2/spans`.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  sampling:
                    description: The sampling rates, as percentages. An absent rate means 100.
                    properties:
                      client:
                        description: >-
                          Percentage of requests that are traced, among the requests that have the header
                          `x-client-trace-id`.
                        x-kubernetes-preserve-unknown-fields: true
                      overall:
                        description: >-
                          Upper limit on the percentage of traced requests, applied after the other
                          sampling rules.
                        x-kubernetes-preserve-unknown-fields: true
                      random:
                        description: >-
                          Percentage of requests that are traced, among the requests that did not ask for
                          tracing.
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  tags:
                    description: Tags for each span, in addition to `kuma.mesh`, `kuma.zone` and `kuma.workload`.
                    items:
                      description: A custom tag for spans. Either `literal` or `header` is set.
                      properties:
                        header:
                          description: Takes the value from a request header.
                          properties:
                            default:
                              description: >-
                                The tag's value for a request without the header. If absent, such a request
                                gets no tag.
                              type: string
                            name:
                              description: The name of the header.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        literal:
                          description: A fixed value.
                          type: string
                        name:
                          description: The name of the tag.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshmetrics.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshMetric
    listKind: MeshMetricList
    plural: meshmetrics
    shortNames:
    - mm
    singular: meshmetric
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Metric
        properties:
          spec:
            description: >-
              Exports the metrics of proxies and their applications to Prometheus or an
              OpenTelemetry collector.
            properties:
              default:
                description: The settings of the selected proxies.
                properties:
                  applications:
                    description: The applications that run beside the proxy. The proxy scrapes their metrics.
                    items:
                      properties:
                        address:
                          description: The address to scrape. Defaults to the Dataplane's address.
                          type: string
                        name:
                          description: "The value of the label `application` in its series. Default: its address."
                          type: string
                        path:
                          description: The path to scrape. Default `/metrics`.
                          type: string
                        port:
                          description: The port to scrape.
                          type: integer
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  backends:
                    description: Where the metrics go. Without a backend, none are exported.
                    items:
                      description: A destination for metrics. Only the field that corresponds to `type` is set.
                      properties:
                        openTelemetry:
                          description: A collector to which the proxy pushes its metrics.
                          properties:
                            backendRef:
                              description: >-
                                Selects a MeshOpenTelemetryBackend by labels. If several match, the oldest is
                                used.
                              properties:
                                kind:
                                  description: Must be `MeshOpenTelemetryBackend`.
                                  type: string
                                labels:
                                  additionalProperties:
                                    type: string
                                  description: The labels of the backend, such as `kuma.io/display-name`.
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            refreshInterval:
                              description: |-
                                The interval between pushes. Default 1 min.

                                A duration such as 15s.
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        prometheus:
                          description: An endpoint of the proxy that Prometheus scrapes.
                          properties:
                            clientId:
                              description: >-
                                Identifies the Prometheus server that discovers these proxies through the
                                control plane.
                              type: string
                            path:
                              description: The path at which the proxy serves the metrics. Default `/metrics`.
                              type: string
                            port:
                              description: The port at which the proxy serves the metrics. Default 5670.
                              type: integer
                            tls:
                              description: >-
                                The TLS settings of the port. Without them, everybody who reaches the port can
                                read the metrics.
                              properties:
                                mode:
                                  description: |-
                                    Which certificate the port uses. Default: `Disabled`, which is plain text.

                                    One of Disabled, ProvidedTLS, ActiveMTLSBackend.
                                    - ProvidedTLS: Serve metrics with the certificate that was given to the proxy's process.
                                    - ActiveMTLSBackend: Serve metrics with the proxy's mesh identity, for scrapers inside the mesh.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type:
                          description: |-
                            The type of destination.

                            One of Prometheus, OpenTelemetry.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  sidecar:
                    description: Which of the proxy's own metrics are exported.
                    properties:
                      includeUnused:
                        description: Also export metrics that never changed.
                        type: boolean
                      profiles:
                        description: "Selects the metrics to export: the metrics of the listed profiles, minus the excluded metrics, plus the included metrics."
                        properties:
                          appendProfiles:
                            description: The profiles to export. Absent or empty means `Basic`.
                            items:
                              properties:
                                name:
                                  description: |-
                                    The set of Envoy's metrics.

                                    One of All, Basic, None.
                                    - Basic: The metrics that dashboards and alerts need.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          exclude:
                            description: Metrics to remove from the profiles.
                            items:
                              description: Selects metrics by their names.
                              properties:
                                match:
                                  description: The name, a part of it, or a regular expression.
                                  type: string
                                type:
                                  description: |-
                                    How `match` is compared with a metric's name.

                                    One of Prefix, Regex, Exact, Contains.
                                    - Regex: Matches anywhere in the name, unless the expression is anchored.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          include:
                            description: Metrics to add to the profiles. It wins over `exclude`.
                            items:
                              description: Selects metrics by their names.
                              properties:
                                match:
                                  description: The name, a part of it, or a regular expression.
                                  type: string
                                type:
                                  description: |-
                                    How `match` is compared with a metric's name.

                                    One of Prefix, Regex, Exact, Contains.
                                    - Regex: Matches anywhere in the name, unless the expression is anchored.
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: accessroles.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: AccessRole
    listKind: AccessRoleList
    plural: accessroles
    singular: accessrole
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Access Role
        properties:
          spec:
            description: >-
              A set of permissions for the REST API. An AccessRoleBinding gives it to users
              and groups.
            properties:
              rules:
                description: The permissions. Anything that no rule allows is denied.
                items:
                  description: Allows each listed `access` to the resources that match all other fields.
                  properties:
                    access:
                      description: The actions that the rule allows.
                      items:
                        description: |-
                          One of CREATE, UPDATE, DELETE, READ, GENERATE_DATAPLANE_TOKEN, GENERATE_USER_TOKEN, GENERATE_ZONE_TOKEN, GENERATE_ZONE_CP_TOKEN, VIEW_CONFIG_DUMP, VIEW_STATS, VIEW_CLUSTERS, VIEW_CONTROL_PLANE_METADATA, TAP.
                          - READ: Read resources of kinds that are not readable by everyone.
                          - GENERATE_ZONE_CP_TOKEN: Kong Mesh's older name for `GenerateZoneToken`.
                          - VIEW_CONFIG_DUMP: Full access to a running proxy: its configuration, statistics, clusters and log level.
                          - VIEW_STATS: The statistics of a running proxy.
                          - VIEW_CLUSTERS: The clusters of a running proxy.
                          - VIEW_CONTROL_PLANE_METADATA: The configuration of the control plane.
                          - TAP: The single calls to a service, with their paths.
                        type: string
                      type: array
                    mesh:
                      description: Restricts the rule to the resources in this mesh. `*` means any mesh.
                      type: string
                    names:
                      description: The resource names that the rule applies to. Absent means all names.
                      items:
                        type: string
                      type: array
                    types:
                      description: >-
                        Resource kinds. `*` or absent means all kinds except the admin-only ones, such
                        as secrets.
                      items:
                        type: string
                      type: array
                    when:
                      description: Conditions, of which at least one must be met. Absent means no condition.
                      items:
                        description: A condition on the content of a policy, or on a token.
                        properties:
                          dpToken:
                            description: The dataplane token must have these tags.
                            properties:
                              tags:
                                description: The tags that the token must have.
                                items:
                                  properties:
                                    name:
                                      description: The tag's name. `kuma.io/workload` stands for the token's workload.
                                      type: string
                                    value:
                                      description: The tag's value.
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          targetRef:
                            description: |-
                              The policy must select these proxies, or a subset of them.

                              The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                            properties:
                              kind:
                                description: |-
                                  The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                                  One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                                  - GatewayBackend: One of a MeshGateway's `backends`.
                                type: string
                              labels:
                                additionalProperties:
                                  type: string
                                description: >-
                                  Selects the resources that have all these labels. The label
                                  `kuma.io/display-name` selects by name.
                                type: object
                              proxyTypes:
                                description: >-
                                  Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                                  writes this field, for a gateway policy of its default mesh.
                                items:
                                  description: One of Sidecar, Gateway.
                                  type: string
                                type: array
                              sectionName:
                                description: The name of one port or listener. Absent means all of them.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          to:
                            description: The policy must configure only traffic to these destinations.
                            properties:
                              targetRef:
                                description: |-
                                  The destinations that the policy may name in `to`.

                                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                                properties:
                                  kind:
                                    description: |-
                                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                                      - GatewayBackend: One of a MeshGateway's `backends`.
                                    type: string
                                  labels:
                                    additionalProperties:
                                      type: string
                                    description: >-
                                      Selects the resources that have all these labels. The label
                                      `kuma.io/display-name` selects by name.
                                    type: object
                                  proxyTypes:
                                    description: >-
                                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                                      writes this field, for a gateway policy of its default mesh.
                                    items:
                                      description: One of Sidecar, Gateway.
                                      type: string
                                    type: array
                                  sectionName:
                                    description: The name of one port or listener. Absent means all of them.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: accessrolebindings.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: AccessRoleBinding
    listKind: AccessRoleBindingList
    plural: accessrolebindings
    singular: accessrolebinding
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Access Role Binding
        properties:
          spec:
            description: Gives AccessRoles to users and groups.
            properties:
              roles:
                description: Names of AccessRoles.
                items:
                  type: string
                type: array
              subjects:
                description: The users and groups that get the roles.
                items:
                  properties:
                    name:
                      description: The name of the user or group, as in the user's token.
                      type: string
                    type:
                      description: |-
                        Whether `name` is a user or a group.

                        One of User, Group.
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshjwts.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshJWT
    listKind: MeshJWTList
    plural: meshjwts
    shortNames:
    - mjwt
    singular: meshjwt
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh JWT
        properties:
          spec:
            description: "Authenticates end users: inbound HTTP requests need a valid JSON Web Token (JWT)."
            properties:
              rules:
                description: The settings for inbound requests.
                items:
                  description: An item of `rules`, in a policy whose configuration can depend on the caller.
                  properties:
                    default:
                      description: >-
                        The settings for these callers. A more specific policy overrides them field by
                        field.
                      properties:
                        providers:
                          description: The issuers whose tokens are accepted. An empty list turns authentication off.
                          items:
                            description: >-
                              A token issuer, and the places in a request where the proxy looks for its
                              tokens.
                            properties:
                              audiences:
                                description: A token's `aud` must be one of these. Required. `['*']` allows any.
                                items:
                                  type: string
                                type: array
                              claims:
                                additionalProperties:
                                  items:
                                    type: string
                                  type: array
                                description: >-
                                  The required claims. A token must have each claim, with one of the listed
                                  values. Otherwise the request gets 403.
                                type: object
                              claimsToHeaders:
                                description: Claims that are passed to the application as headers.
                                items:
                                  properties:
                                    claim:
                                      description: >-
                                        The claim's name, such as `sub`, or `address.country` for a nested claim. A
                                        name with a slash or colon, such as a URL, is not split at dots.
                                      type: string
                                    header:
                                      description: >-
                                        The header that gets the claim's value. A header of this name from the caller
                                        is removed.
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              forward:
                                description: Forward the token to the application.
                                type: boolean
                              from:
                                description: "Where to find the token. Default: the `authorization` header, after `Bearer `."
                                properties:
                                  cookies:
                                    description: The cookies that may contain the token.
                                    items:
                                      type: string
                                    type: array
                                  headers:
                                    description: The headers that may contain the token.
                                    items:
                                      properties:
                                        name:
                                          description: The name of the header.
                                          type: string
                                        valuePrefix:
                                          description: The text before the token in the header value.
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  params:
                                    description: The query parameters that may contain the token.
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              issuer:
                                description: The value of the tokens' `iss` claim.
                                type: string
                              jwks:
                                description: |-
                                  The keys that tokens are signed with.

                                  The provider's signing keys. Set either `uri` or `inline`.
                                properties:
                                  inline:
                                    description: The JSON Web Key Set as text.
                                    type: string
                                  uri:
                                    description: >-
                                      URL of a JSON Web Key Set. The zone control plane fetches it, and keeps the
                                      last copy while the issuer is unreachable.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              login:
                                description: |-
                                  If set, a gateway redirects a browser without a token to this provider, to log in with OpenID Connect.

                                  The OpenID Connect client settings with which the gateway logs users in at a provider.
                                properties:
                                  caCert:
                                    description: |-
                                      The CA of the provider's token endpoint. Default: the CAs of the gateway's machine.

                                      A secret value and where it comes from.
                                    properties:
                                      envVar:
                                        description: Reads the value from an environment variable of the zone control plane.
                                        properties:
                                          name:
                                            description: The name of the environment variable.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      file:
                                        description: Reads the value from a file.
                                        properties:
                                          path:
                                            description: The file's path on the machine of each zone control plane.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      insecureInline:
                                        description: Holds the value itself. Everybody who may read the resource sees it.
                                        properties:
                                          value:
                                            description: The value, as plain text.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      secretRef:
                                        description: Reads the value from a Secret of the same mesh.
                                        properties:
                                          kind:
                                            description: Must be `Secret`.
                                            type: string
                                          name:
                                            description: The name of the Secret.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type:
                                        description: |-
                                          Where the value comes from. Set the corresponding field too.

                                          One of File, Secret, EnvVar, InsecureInline.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  clientAuth:
                                    description: |-
                                      How the gateway sends the client secret. Default: `Post`, unless the discovery document lists only `Basic`.

                                      One of Basic, Post.
                                    type: string
                                  clientId:
                                    description: The gateway's client ID at the provider.
                                    type: string
                                  clientSecret:
                                    description: |-
                                      The gateway's client secret at the provider.

                                      A secret value and where it comes from.
                                    properties:
                                      envVar:
                                        description: Reads the value from an environment variable of the zone control plane.
                                        properties:
                                          name:
                                            description: The name of the environment variable.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      file:
                                        description: Reads the value from a file.
                                        properties:
                                          path:
                                            description: The file's path on the machine of each zone control plane.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      insecureInline:
                                        description: Holds the value itself. Everybody who may read the resource sees it.
                                        properties:
                                          value:
                                            description: The value, as plain text.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      secretRef:
                                        description: Reads the value from a Secret of the same mesh.
                                        properties:
                                          kind:
                                            description: Must be `Secret`.
                                            type: string
                                          name:
                                            description: The name of the Secret.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type:
                                        description: |-
                                          Where the value comes from. Set the corresponding field too.

                                          One of File, Secret, EnvVar, InsecureInline.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  endpoints:
                                    description: >-
                                      The provider's endpoints. If absent, the zone control plane reads them from the
                                      issuer's discovery document.
                                    properties:
                                      authorization:
                                        description: The URL to which browsers are sent to log in.
                                        type: string
                                      endSession:
                                        description: The URL to which browsers are sent to log out.
                                        type: string
                                      token:
                                        description: The URL at which the gateway gets the tokens.
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  renew:
                                    description: "Whether the gateway renews a session by its refresh token. Default: true."
                                    type: boolean
                                  scopes:
                                    description: Scopes to request in addition to `openid`, such as `email`.
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              name:
                                description: The name by which requirements refer to the provider.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        requirements:
                          description: >-
                            Which requests need a token. The first requirement that matches a request
                            applies. If no requirement matches, the request needs a valid token from one of the
                            providers.
                          items:
                            properties:
                              matches:
                                description: >-
                                  The requirement applies to requests that match any of these. Absent means all
                                  requests.
                                items:
                                  description: >-
                                    A condition on a request. All fields that are set must match. If no field is
                                    set, every request matches.
                                  properties:
                                    headers:
                                      description: Conditions on headers. All must match.
                                      items:
                                        description: >-
                                          A condition on one header. The name is in lower case. If several conditions
                                          name the same header, only the first applies.
                                        properties:
                                          name:
                                            description: The name of the header, in lower case.
                                            type: string
                                          type:
                                            description: |-
                                              How the header is matched. Default: `Exact`.

                                              One of Exact, Present, RegularExpression, Absent, Prefix.
                                              - Prefix: Matches a prefix of the header's value. An empty prefix has the same effect as `Present`.
                                            type: string
                                          value:
                                            description: >-
                                              The value, its prefix, or a regular expression in RE2 syntax. Omit it for
                                              `Present` and `Absent`.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    method:
                                      description: |-
                                        Matches the method of the request.

                                        One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE.
                                      type: string
                                    path:
                                      description: Matches the path of the request, without its query.
                                      properties:
                                        type:
                                          description: |-
                                            How `value` is compared with the path.

                                            One of Exact, PathPrefix, RegularExpression.
                                            - PathPrefix: Matches whole path segments: `/a` matches `/a` and `/a/b`, not `/ab`.
                                          type: string
                                        value:
                                          description: The path, its prefix, or a regular expression in RE2 syntax.
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    queryParams:
                                      description: Conditions on query parameters. All must match.
                                      items:
                                        properties:
                                          name:
                                            description: The name of the query parameter.
                                            type: string
                                          type:
                                            description: |-
                                              How `value` is compared with the parameter.

                                              One of Exact, RegularExpression.
                                            type: string
                                          value:
                                            description: The value, or a regular expression in RE2 syntax.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              providers:
                                description: >-
                                  The names of the providers whose tokens are accepted. Absent means all
                                  providers.
                                items:
                                  type: string
                                type: array
                              token:
                                description: |-
                                  Whether the matching requests need a token.

                                  One of Required, Optional, Ignored.
                                  - Optional: A request may have no token, but an invalid token is rejected.
                                  - Ignored: The token is not checked.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The callers that the rule applies to. Absent or empty means all traffic.
                      items:
                        description: Matches callers by SPIFFE ID and SNI. All fields that are set must match.
                        properties:
                          sni:
                            description: Matches the server name (SNI) that the caller requests.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the SNI.

                                  One of Exact.
                                type: string
                              value:
                                description: The server name.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: Matches the identity in the caller's certificate.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the caller's SPIFFE ID.

                                  One of Exact, Prefix.
                                  - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                type: string
                              value:
                                description: >-
                                  A SPIFFE ID or its prefix, such as
                                  `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies that the policy applies to; absent means the whole mesh.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshglobalratelimits.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshGlobalRateLimit
    listKind: MeshGlobalRateLimitList
    plural: meshglobalratelimits
    shortNames:
    - mgrl
    singular: meshglobalratelimit
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Global Rate Limit
        properties:
          spec:
            description: >-
              Limits the requests that a service accepts in all zones together. All selected
              proxies share one count.
            properties:
              rules:
                description: The limits of inbound requests. A caller that a rule names has a separate count.
                items:
                  description: An item of `rules`, in a policy whose configuration can depend on the caller.
                  properties:
                    default:
                      description: >-
                        The settings for these callers. A more specific policy overrides them field by
                        field.
                      properties:
                        http:
                          description: The limit of HTTP and gRPC requests.
                          properties:
                            disabled:
                              description: Exempts the selected proxies from the limit.
                              type: boolean
                            onRateLimit:
                              description: The response to a request that exceeds the limit.
                              properties:
                                headers:
                                  description: Additional headers. `set` replaces an existing header, and `add` appends to it.
                                  properties:
                                    add:
                                      description: Headers that are added beside those of the same name.
                                      items:
                                        properties:
                                          name:
                                            description: The name of the header.
                                            type: string
                                          value:
                                            description: The value of the header.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    set:
                                      description: Headers that replace those of the same name.
                                      items:
                                        properties:
                                          name:
                                            description: The name of the header.
                                            type: string
                                          value:
                                            description: The value of the header.
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                status:
                                  description: The status of the response. Default 429.
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            requestRate:
                              description: |-
                                The allowed rate of requests. The interval can be 1 s to 31 days.

                                `num` requests or connections in each `interval`.
                              properties:
                                interval:
                                  description: |-
                                    The length of the interval. It must be above 50ms.

                                    A duration such as 15s.
                                  type: string
                                num:
                                  description: The number of requests or connections in each interval.
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        mode:
                          description: |-
                            Whether requests above the rate are rejected or only counted. Default: `Limit`, which rejects them.

                            One of Limit, Shadow.
                            - Limit: Requests above the rate are refused.
                            - Shadow: Requests above the rate are only counted.
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The callers that the rule applies to. Absent or empty means all traffic.
                      items:
                        description: Matches callers by SPIFFE ID and SNI. All fields that are set must match.
                        properties:
                          sni:
                            description: Matches the server name (SNI) that the caller requests.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the SNI.

                                  One of Exact.
                                type: string
                              value:
                                description: The server name.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: Matches the identity in the caller's certificate.
                            properties:
                              type:
                                description: |-
                                  How `value` is compared with the caller's SPIFFE ID.

                                  One of Exact, Prefix.
                                  - Prefix: The ID starts with the value, which may end in a slash. Without the slash, `…/ns/shop` also matches IDs under `…/ns/shop-evil`.
                                type: string
                              value:
                                description: >-
                                  A SPIFFE ID or its prefix, such as
                                  `spiffe://default.east.mesh.local/ns/shop/sa/web`.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  The proxies that the policy applies to.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: carotations.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: CaRotation
    listKind: CaRotationList
    plural: carotations
    singular: carotation
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: CA Rotation
        properties:
          spec:
            description: >-
              The progress of replacing the generated CAs of a MeshIdentity. `ursactl ca
              rotate` creates it.
            properties:
              id:
                description: The unique id of this rotation.
                type: string
              ignoreOfflineProxies:
                description: Do not wait for offline proxies.
                type: boolean
              issuing:
                additionalProperties:
                  type: string
                description: >-
                  The zones that must issue certificates with their new CA. Each value is the
                  fingerprint of the zone's new root, which all proxies trust.
                type: object
              step:
                description: |-
                  The current step of the rotation.

                  One of Trust, Issue, Retire, Done, Aborted.
                  - Trust: Each zone makes a new CA, and adds its root to its MeshTrust.
                  - Issue: The zones in `issuing` replace their CA by the new one.
                  - Retire: Each zone removes its old root from its MeshTrust.
                  - Aborted: The rotation was aborted. If a zone does not issue certificates with its new CA yet, it deletes that CA. The other zones keep both the old and the new root.
                type: string
              without:
                description: Zones that are excluded. The rotation does not wait for them.
                items:
                  type: string
                type: array
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: meshgateways.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: MeshGateway
    listKind: MeshGatewayList
    plural: meshgateways
    shortNames:
    - mgw
    singular: meshgateway
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .metadata.labels.kuma\.io/mesh
      name: Mesh
      type: string
    - jsonPath: .metadata.labels.kuma\.io/origin
      name: Origin
      type: string
    - jsonPath: .spec.targetRef.kind
      name: Target
      type: string
    - jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=="Effective")].status
      name: Effective
      type: string
    - jsonPath: .status.proxies
      name: Proxies
      type: integer
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Gateway
        properties:
          spec:
            description: >-
              Makes the proxies of a workload accept requests from outside the mesh.
              MeshHTTPRoutes and MeshTCPRoutes say where they go.
            properties:
              allAddresses:
                description: Listen at every address of the machine, instead of the Dataplane's address.
                type: boolean
              backends:
                items:
                  description: "A group of servers that the gateway calls directly, not through a mesh service. A route refers to the group by `kind: GatewayBackend` and `sectionName`."
                  properties:
                    endpoints:
                      description: The servers of the group.
                      items:
                        properties:
                          address:
                            description: IP address or DNS name.
                            type: string
                          dataplane:
                            description: >-
                              If the server has a sidecar, the name of the sidecar's Dataplane. The gateway
                              uses mutual TLS if that sidecar has an identity and an inbound on this port.
                            type: string
                          port:
                            description: The server's port.
                            type: integer
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    http2:
                      description: "Whether the servers use HTTP/2, as gRPC servers do. Default: HTTP/1.1."
                      type: boolean
                    name:
                      description: Routes select the group by this name, as `sectionName`.
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              clientAddress:
                description: How the gateway learns the address of a client.
                properties:
                  from:
                    description: |-
                      The source of the client's address. Default: `Connection`.

                      One of Connection, ProxyProtocol, XForwardedFor.
                    type: string
                  trustedHops:
                    description: "With `XForwardedFor`: the number of proxies in front of the gateway that append to that header. Default 1."
                    type: integer
                type: object
                x-kubernetes-preserve-unknown-fields: true
              http:
                description: "How the gateway handles unusual HTTP requests: encoded or double slashes, headers with underscores, and protocol upgrades."
                properties:
                  keepUnderscoreHeaders:
                    description: "Passes on headers with `_` in their name. Default: they are dropped."
                    type: boolean
                  paths:
                    description: |-
                      Whether the listener normalizes `%2F` and `//` in request paths. Default: `Normalized` if a route matches or rewrites paths.

                      One of Normalized, Unchanged.
                      - Normalized: The gateway replaces `//` in a path with `/`. If a path contains `%2F`, the gateway redirects the client to the same path with `/` instead.
                      - Unchanged: The backend gets `//` and `%2F` as the client sent them. Exception: if a MeshJWT, a permission or external authorization restricts access by path, the gateway rejects paths with `%2F`.
                    type: string
                  upgrades:
                    description: Further protocols to which a client may upgrade its connection.
                    items:
                      type: string
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              listeners:
                description: The ports and host names at which the gateway accepts clients.
                items:
                  properties:
                    hostname:
                      description: >-
                        The listener's host name, or a wildcard such as `*.example.com`. If absent, the
                        listener serves all hosts that no other listener on the port serves.
                      type: string
                    http3:
                      description: Also accept HTTP/3, at the UDP port of the same number.
                      type: boolean
                    name:
                      description: Routes and policies select the listener by this name, as `sectionName`.
                      type: string
                    port:
                      description: The port to listen on.
                      type: integer
                    protocol:
                      description: |-
                        The protocol that clients use.

                        One of HTTP, HTTPS, TLS.
                        - TLS: Routes connections by SNI. With certificates the gateway terminates TLS; without them it passes TLS through.
                      type: string
                    tls:
                      description: The settings with which the gateway terminates TLS.
                      properties:
                        certificates:
                          description: >-
                            The listener's certificates. Each Secret contains a certificate, its chain and
                            its private key, in PEM.
                          items:
                            description: A secret value and where it comes from.
                            properties:
                              envVar:
                                description: Reads the value from an environment variable of the zone control plane.
                                properties:
                                  name:
                                    description: The name of the environment variable.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              file:
                                description: Reads the value from a file.
                                properties:
                                  path:
                                    description: The file's path on the machine of each zone control plane.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              insecureInline:
                                description: Holds the value itself. Everybody who may read the resource sees it.
                                properties:
                                  value:
                                    description: The value, as plain text.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              secretRef:
                                description: Reads the value from a Secret of the same mesh.
                                properties:
                                  kind:
                                    description: Must be `Secret`.
                                    type: string
                                  name:
                                    description: The name of the Secret.
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: |-
                                  Where the value comes from. Set the corresponding field too.

                                  One of File, Secret, EnvVar, InsecureInline.
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: |-
                  Selects the gateway's proxies, which must belong to one workload. Their Dataplanes have the field `networking.gateway`.

                  The target of a policy or of one of its items. The kind `Dataplane` without labels selects all proxies. A service needs labels.
                properties:
                  kind:
                    description: |-
                      The kind of resource to select. `Mesh` selects everything. A policy's own `targetRef` selects proxies, by `Dataplane`. One in `to` selects destinations, by a kind of service or route. Each policy allows only some kinds, and names them when it refuses one.

                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService, MeshHTTPRoute, MeshGateway, GatewayBackend.
                      - GatewayBackend: One of a MeshGateway's `backends`.
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: >-
                      Selects the resources that have all these labels. The label
                      `kuma.io/display-name` selects by name.
                    type: object
                  proxyTypes:
                    description: >-
                      Limits the policy to these types of proxy. Empty means all proxies. Only Kuma 2
                      writes this field, for a gateway policy of its default mesh.
                    items:
                      description: One of Sidecar, Gateway.
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port or listener. Absent means all of them.
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            default:
              observedGeneration: -1
            type: object
            x-kubernetes-preserve-unknown-fields: true
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    argocd.argoproj.io/ignore-healthcheck: "true"
    helm.sh/resource-policy: keep
  name: containerpatches.kuma.io
spec:
  group: kuma.io
  names:
    categories:
    - kuma
    kind: ContainerPatch
    listKind: ContainerPatchList
    plural: containerpatches
    singular: containerpatch
  scope: Namespaced
  versions:
  - name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Changes of the containers that Pods get
        properties:
          mesh:
            type: string
          spec:
            properties:
              initPatch:
                description: Changes of the container kuma-init
                items:
                  properties:
                    from:
                      description: For move and copy
                      type: string
                    op:
                      enum:
                      - add
                      - remove
                      - replace
                      - move
                      - copy
                      type: string
                    path:
                      description: A place in the container, as in RFC 6901
                      type: string
                    value:
                      description: What to put there. As for Kuma, it may also be JSON in a text
                      x-kubernetes-preserve-unknown-fields: true
                  required:
                  - op
                  - path
                  type: object
                type: array
              sidecarPatch:
                description: Changes of the container kuma-sidecar
                items:
                  properties:
                    from:
                      description: For move and copy
                      type: string
                    op:
                      enum:
                      - add
                      - remove
                      - replace
                      - move
                      - copy
                      type: string
                    path:
                      description: A place in the container, as in RFC 6901
                      type: string
                    value:
                      description: What to put there. As for Kuma, it may also be JSON in a text
                      x-kubernetes-preserve-unknown-fields: true
                  required:
                  - op
                  - path
                  type: object
                type: array
            type: object
        type: object
    served: true
    storage: true
