---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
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
            properties:
              skipCreatingInitialPolicies:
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
            properties:
              enabled:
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
            properties:
              networking:
                properties:
                  address:
                    type: string
                  admin:
                    properties:
                      port:
                        x-kubernetes-int-or-string: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  gateway:
                    properties:
                      tags:
                        additionalProperties:
                          type: string
                        type: object
                      type:
                        description: One of DELEGATED
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  inbound:
                    items:
                      properties:
                        address:
                          type: string
                        health:
                          properties:
                            ready:
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        name:
                          type: string
                        port:
                          x-kubernetes-int-or-string: true
                        protocol:
                          type: string
                        serviceAddress:
                          type: string
                        servicePort:
                          x-kubernetes-int-or-string: true
                        serviceProbe:
                          properties:
                            healthyThreshold:
                              x-kubernetes-int-or-string: true
                            interval:
                              description: A duration such as 15s
                              type: string
                            tcp:
                              properties: {}
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            timeout:
                              description: A duration such as 15s
                              type: string
                            unhealthyThreshold:
                              x-kubernetes-int-or-string: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        state:
                          description: One of Ready, NotReady, Ignored
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  listeners:
                    items:
                      properties:
                        address:
                          type: string
                        name:
                          type: string
                        port:
                          x-kubernetes-int-or-string: true
                        state:
                          description: One of Ready, NotReady
                          type: string
                        type:
                          description: One of Unspecified, ZoneIngress, ZoneEgress
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  outbound:
                    items:
                      properties:
                        address:
                          type: string
                        backendRef:
                          properties:
                            kind:
                              type: string
                            labels:
                              additionalProperties:
                                type: string
                              type: object
                            name:
                              type: string
                            port:
                              x-kubernetes-int-or-string: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        port:
                          x-kubernetes-int-or-string: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  transparentProxying:
                    properties:
                      directAccessServices:
                        items:
                          type: string
                        type: array
                      ipFamilyMode:
                        type: string
                      reachableBackends:
                        properties:
                          refs:
                            items:
                              properties:
                                kind:
                                  type: string
                                labels:
                                  additionalProperties:
                                    type: string
                                  type: object
                                name:
                                  type: string
                                namespace:
                                  type: string
                                port:
                                  x-kubernetes-int-or-string: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      redirectPortInbound:
                        x-kubernetes-int-or-string: true
                      redirectPortOutbound:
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
            properties:
              identities:
                items:
                  properties:
                    type:
                      description: One of SpiffeID, ServiceTag
                      type: string
                    value:
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              ports:
                items:
                  properties:
                    appProtocol:
                      type: string
                    name:
                      type: string
                    port:
                      type: integer
                    targetPort:
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              selector:
                properties:
                  dataplaneLabels:
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  dataplaneRef:
                    properties:
                      name:
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              state:
                description: One of Available, Unavailable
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
            properties:
              address:
                type: string
              port:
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
            properties:
              provider:
                properties:
                  bundled:
                    properties:
                      autogenerate:
                        properties:
                          enabled:
                            type: boolean
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      ca:
                        properties:
                          certificate:
                            properties:
                              envVar:
                                properties:
                                  name:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              file:
                                properties:
                                  path:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              insecureInline:
                                properties:
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              secretRef:
                                properties:
                                  kind:
                                    type: string
                                  name:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: One of File, Secret, EnvVar, InsecureInline
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          privateKey:
                            properties:
                              envVar:
                                properties:
                                  name:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              file:
                                properties:
                                  path:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              insecureInline:
                                properties:
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              secretRef:
                                properties:
                                  kind:
                                    type: string
                                  name:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: One of File, Secret, EnvVar, InsecureInline
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      certificateParameters:
                        properties:
                          expiry:
                            description: A duration such as 15s
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      insecureAllowSelfSigned:
                        type: boolean
                      meshTrustCreation:
                        description: One of Enabled, Disabled
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  extension:
                    properties:
                      config:
                        x-kubernetes-preserve-unknown-fields: true
                      name:
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  spire:
                    properties:
                      agent:
                        properties:
                          timeout:
                            description: A duration such as 15s
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type:
                    description: One of Bundled, Spire, Extension
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              selector:
                properties:
                  dataplane:
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              spiffeID:
                properties:
                  path:
                    type: string
                  trustDomain:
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
            properties:
              caBundles:
                items:
                  properties:
                    pem:
                      properties:
                        value:
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type:
                      description: One of Pem
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              trustDomain:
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Traffic Permission
        properties:
          spec:
            properties:
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        allow:
                          description: The callers that may call
                          items:
                            properties:
                              grpc:
                                properties:
                                  method:
                                    type: string
                                  service:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              method:
                                description: One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE
                                type: string
                              path:
                                properties:
                                  type:
                                    description: One of Exact, Prefix
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              sni:
                                properties:
                                  type:
                                    description: One of Exact
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              spiffeID:
                                description: >-
                                  The identity of the caller, such as
                                  spiffe://default.east.mesh.local/ns/shop/sa/web
                                properties:
                                  type:
                                    description: One of Exact, Prefix
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        allowWithShadowDeny:
                          items:
                            properties:
                              grpc:
                                properties:
                                  method:
                                    type: string
                                  service:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              method:
                                description: One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE
                                type: string
                              path:
                                properties:
                                  type:
                                    description: One of Exact, Prefix
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              sni:
                                properties:
                                  type:
                                    description: One of Exact
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              spiffeID:
                                description: >-
                                  The identity of the caller, such as
                                  spiffe://default.east.mesh.local/ns/shop/sa/web
                                properties:
                                  type:
                                    description: One of Exact, Prefix
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        deny:
                          items:
                            properties:
                              grpc:
                                properties:
                                  method:
                                    type: string
                                  service:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              method:
                                description: One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE
                                type: string
                              path:
                                properties:
                                  type:
                                    description: One of Exact, Prefix
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              sni:
                                properties:
                                  type:
                                    description: One of Exact
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              spiffeID:
                                description: >-
                                  The identity of the caller, such as
                                  spiffe://default.east.mesh.local/ns/shop/sa/web
                                properties:
                                  type:
                                    description: One of Exact, Prefix
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        externalAuth:
                          properties:
                            backendRef:
                              properties:
                                kind:
                                  description: >-
                                    One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                                    MeshHTTPRoute, MeshGateway, GatewayBackend
                                  type: string
                                labels:
                                  additionalProperties:
                                    type: string
                                  description: Selects the resources that have all these labels, such as kuma.io/display-name
                                  type: object
                                port:
                                  type: integer
                                sectionName:
                                  description: The name of one port. Without it, all ports are meant
                                  type: string
                                weight:
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            failOpen:
                              type: boolean
                            maxBodyBytes:
                              type: integer
                            pathPrefix:
                              type: string
                            protocol:
                              description: One of GRPC, HTTP
                              type: string
                            requestHeaders:
                              items:
                                type: string
                              type: array
                            responseHeaders:
                              items:
                                type: string
                              type: array
                            timeout:
                              description: A duration such as 15s
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh HTTP Route
        properties:
          spec:
            properties:
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    hostnames:
                      items:
                        type: string
                      type: array
                    rules:
                      description: The rules, each with its settings in `default`
                      items:
                        properties:
                          default:
                            description: The settings. Those of a more specific policy override them
                            properties:
                              backendRefs:
                                description: Where the calls go, by weight
                                items:
                                  properties:
                                    kind:
                                      description: >-
                                        One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                                        MeshHTTPRoute, MeshGateway, GatewayBackend
                                      type: string
                                    labels:
                                      additionalProperties:
                                        type: string
                                      description: Selects the resources that have all these labels, such as kuma.io/display-name
                                      type: object
                                    port:
                                      type: integer
                                    sectionName:
                                      description: The name of one port. Without it, all ports are meant
                                      type: string
                                    weight:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              filters:
                                items:
                                  properties:
                                    cors:
                                      properties:
                                        allowCredentials:
                                          type: boolean
                                        allowHeaders:
                                          items:
                                            type: string
                                          type: array
                                        allowMethods:
                                          items:
                                            type: string
                                          type: array
                                        allowOrigins:
                                          items:
                                            type: string
                                          type: array
                                        exposeHeaders:
                                          items:
                                            type: string
                                          type: array
                                        maxAge:
                                          type: integer
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    externalAuth:
                                      properties:
                                        backendRef:
                                          properties:
                                            kind:
                                              description: >-
                                                One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                                                MeshHTTPRoute, MeshGateway, GatewayBackend
                                              type: string
                                            labels:
                                              additionalProperties:
                                                type: string
                                              description: Selects the resources that have all these labels, such as kuma.io/display-name
                                              type: object
                                            port:
                                              type: integer
                                            sectionName:
                                              description: The name of one port. Without it, all ports are meant
                                              type: string
                                            weight:
                                              type: integer
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        failOpen:
                                          type: boolean
                                        maxBodyBytes:
                                          type: integer
                                        pathPrefix:
                                          type: string
                                        protocol:
                                          description: One of GRPC, HTTP
                                          type: string
                                        requestHeaders:
                                          items:
                                            type: string
                                          type: array
                                        responseHeaders:
                                          items:
                                            type: string
                                          type: array
                                        timeout:
                                          description: A duration such as 15s
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    requestHeaderModifier:
                                      properties:
                                        add:
                                          items:
                                            properties:
                                              name:
                                                type: string
                                              value:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        remove:
                                          items:
                                            type: string
                                          type: array
                                        set:
                                          items:
                                            properties:
                                              name:
                                                type: string
                                              value:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    requestMirror:
                                      properties:
                                        backendRef:
                                          properties:
                                            kind:
                                              description: >-
                                                One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                                                MeshHTTPRoute, MeshGateway, GatewayBackend
                                              type: string
                                            labels:
                                              additionalProperties:
                                                type: string
                                              description: Selects the resources that have all these labels, such as kuma.io/display-name
                                              type: object
                                            port:
                                              type: integer
                                            sectionName:
                                              description: The name of one port. Without it, all ports are meant
                                              type: string
                                            weight:
                                              type: integer
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        percentage:
                                          x-kubernetes-preserve-unknown-fields: true
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    requestRedirect:
                                      properties:
                                        hostname:
                                          type: string
                                        path:
                                          properties:
                                            replaceFullPath:
                                              type: string
                                            replacePrefixMatch:
                                              type: string
                                            type:
                                              description: One of ReplaceFullPath, ReplacePrefixMatch
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        port:
                                          type: integer
                                        scheme:
                                          description: One of http, https
                                          type: string
                                        statusCode:
                                          type: integer
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    responseHeaderModifier:
                                      properties:
                                        add:
                                          items:
                                            properties:
                                              name:
                                                type: string
                                              value:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        remove:
                                          items:
                                            type: string
                                          type: array
                                        set:
                                          items:
                                            properties:
                                              name:
                                                type: string
                                              value:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type:
                                      description: >-
                                        One of RequestHeaderModifier, ResponseHeaderModifier, RequestRedirect,
                                        URLRewrite, RequestMirror, CORS, ExternalAuth
                                      type: string
                                    urlRewrite:
                                      properties:
                                        hostToBackendHostname:
                                          type: boolean
                                        hostname:
                                          type: string
                                        path:
                                          properties:
                                            replaceFullPath:
                                              type: string
                                            replacePrefixMatch:
                                              type: string
                                            type:
                                              description: One of ReplaceFullPath, ReplacePrefixMatch
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              maxRequestBytes:
                                type: integer
                              requestTimeout:
                                description: A duration such as 15s
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          matches:
                            description: The conditions of a rule. One of them must hold
                            items:
                              properties:
                                headers:
                                  items:
                                    properties:
                                      name:
                                        type: string
                                      type:
                                        description: One of Exact, Present, RegularExpression, Absent, Prefix
                                        type: string
                                      value:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                method:
                                  description: One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE
                                  type: string
                                path:
                                  properties:
                                    type:
                                      description: One of Exact, PathPrefix, RegularExpression
                                      type: string
                                    value:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                queryParams:
                                  items:
                                    properties:
                                      name:
                                        type: string
                                      type:
                                        description: One of Exact, RegularExpression
                                        type: string
                                      value:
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
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Timeout
        properties:
          spec:
            properties:
              from:
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        connectionTimeout:
                          description: A duration such as 15s
                          type: string
                        http:
                          properties:
                            maxConnectionDuration:
                              description: A duration such as 15s
                              type: string
                            maxStreamDuration:
                              description: A duration such as 15s
                              type: string
                            requestHeadersTimeout:
                              description: A duration such as 15s
                              type: string
                            requestTimeout:
                              description: A duration such as 15s
                              type: string
                            streamIdleTimeout:
                              description: A duration such as 15s
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        idleTimeout:
                          description: A duration such as 15s
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        connectionTimeout:
                          description: A duration such as 15s
                          type: string
                        http:
                          properties:
                            maxConnectionDuration:
                              description: A duration such as 15s
                              type: string
                            maxStreamDuration:
                              description: A duration such as 15s
                              type: string
                            requestHeadersTimeout:
                              description: A duration such as 15s
                              type: string
                            requestTimeout:
                              description: A duration such as 15s
                              type: string
                            streamIdleTimeout:
                              description: A duration such as 15s
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        idleTimeout:
                          description: A duration such as 15s
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The conditions of a rule. One of them must hold
                      items:
                        properties:
                          sni:
                            properties:
                              type:
                                description: One of Exact
                                type: string
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: >-
                              The identity of the caller, such as
                              spiffe://default.east.mesh.local/ns/shop/sa/web
                            properties:
                              type:
                                description: One of Exact, Prefix
                                type: string
                              value:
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
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        connectionTimeout:
                          description: A duration such as 15s
                          type: string
                        http:
                          properties:
                            maxConnectionDuration:
                              description: A duration such as 15s
                              type: string
                            maxStreamDuration:
                              description: A duration such as 15s
                              type: string
                            requestHeadersTimeout:
                              description: A duration such as 15s
                              type: string
                            requestTimeout:
                              description: A duration such as 15s
                              type: string
                            streamIdleTimeout:
                              description: A duration such as 15s
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        idleTimeout:
                          description: A duration such as 15s
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Retry
        properties:
          spec:
            properties:
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        grpc:
                          properties:
                            backOff:
                              properties:
                                baseInterval:
                                  description: A duration such as 15s
                                  type: string
                                maxInterval:
                                  description: A duration such as 15s
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            numRetries:
                              type: integer
                            perTryTimeout:
                              description: A duration such as 15s
                              type: string
                            rateLimitedBackOff:
                              properties:
                                maxInterval:
                                  description: A duration such as 15s
                                  type: string
                                resetHeaders:
                                  items:
                                    properties:
                                      format:
                                        description: One of Seconds, UnixTimestamp
                                        type: string
                                      name:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            retryOn:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        http:
                          properties:
                            backOff:
                              properties:
                                baseInterval:
                                  description: A duration such as 15s
                                  type: string
                                maxInterval:
                                  description: A duration such as 15s
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            hostSelection:
                              items:
                                properties:
                                  predicate:
                                    description: One of OmitPreviousHosts, OmitHostsWithTags, OmitPreviousPriorities
                                    type: string
                                  tags:
                                    additionalProperties:
                                      type: string
                                    type: object
                                  updateFrequency:
                                    type: integer
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            hostSelectionMaxAttempts:
                              type: integer
                            numRetries:
                              type: integer
                            perTryTimeout:
                              description: A duration such as 15s
                              type: string
                            rateLimitedBackOff:
                              properties:
                                maxInterval:
                                  description: A duration such as 15s
                                  type: string
                                resetHeaders:
                                  items:
                                    properties:
                                      format:
                                        description: One of Seconds, UnixTimestamp
                                        type: string
                                      name:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            retriableRequestHeaders:
                              items:
                                properties:
                                  name:
                                    type: string
                                  type:
                                    description: One of Exact, Present, RegularExpression, Absent, Prefix
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            retriableResponseHeaders:
                              items:
                                properties:
                                  name:
                                    type: string
                                  type:
                                    description: One of Exact, Present, RegularExpression, Absent, Prefix
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            retryOn:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        tcp:
                          properties:
                            maxConnectAttempt:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Circuit Breaker
        properties:
          spec:
            properties:
              from:
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        connectionLimits:
                          properties:
                            maxConnectionPools:
                              type: integer
                            maxConnections:
                              type: integer
                            maxPendingRequests:
                              type: integer
                            maxRequests:
                              type: integer
                            maxRetries:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        outlierDetection:
                          properties:
                            baseEjectionTime:
                              description: A duration such as 15s
                              type: string
                            detectors:
                              properties:
                                failurePercentage:
                                  properties:
                                    minimumHosts:
                                      type: integer
                                    requestVolume:
                                      type: integer
                                    threshold:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                gatewayFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                localOriginFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                successRate:
                                  properties:
                                    minimumHosts:
                                      type: integer
                                    requestVolume:
                                      type: integer
                                    standardDeviationFactor:
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                totalFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            disabled:
                              type: boolean
                            healthyPanicThreshold:
                              x-kubernetes-preserve-unknown-fields: true
                            interval:
                              description: A duration such as 15s
                              type: string
                            maxEjectionPercent:
                              type: integer
                            splitExternalAndLocalErrors:
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        connectionLimits:
                          properties:
                            maxConnectionPools:
                              type: integer
                            maxConnections:
                              type: integer
                            maxPendingRequests:
                              type: integer
                            maxRequests:
                              type: integer
                            maxRetries:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        outlierDetection:
                          properties:
                            baseEjectionTime:
                              description: A duration such as 15s
                              type: string
                            detectors:
                              properties:
                                failurePercentage:
                                  properties:
                                    minimumHosts:
                                      type: integer
                                    requestVolume:
                                      type: integer
                                    threshold:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                gatewayFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                localOriginFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                successRate:
                                  properties:
                                    minimumHosts:
                                      type: integer
                                    requestVolume:
                                      type: integer
                                    standardDeviationFactor:
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                totalFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            disabled:
                              type: boolean
                            healthyPanicThreshold:
                              x-kubernetes-preserve-unknown-fields: true
                            interval:
                              description: A duration such as 15s
                              type: string
                            maxEjectionPercent:
                              type: integer
                            splitExternalAndLocalErrors:
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        connectionLimits:
                          properties:
                            maxConnectionPools:
                              type: integer
                            maxConnections:
                              type: integer
                            maxPendingRequests:
                              type: integer
                            maxRequests:
                              type: integer
                            maxRetries:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        outlierDetection:
                          properties:
                            baseEjectionTime:
                              description: A duration such as 15s
                              type: string
                            detectors:
                              properties:
                                failurePercentage:
                                  properties:
                                    minimumHosts:
                                      type: integer
                                    requestVolume:
                                      type: integer
                                    threshold:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                gatewayFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                localOriginFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                successRate:
                                  properties:
                                    minimumHosts:
                                      type: integer
                                    requestVolume:
                                      type: integer
                                    standardDeviationFactor:
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                totalFailures:
                                  properties:
                                    consecutive:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            disabled:
                              type: boolean
                            healthyPanicThreshold:
                              x-kubernetes-preserve-unknown-fields: true
                            interval:
                              description: A duration such as 15s
                              type: string
                            maxEjectionPercent:
                              type: integer
                            splitExternalAndLocalErrors:
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Rate Limit
        properties:
          spec:
            properties:
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        local:
                          properties:
                            http:
                              properties:
                                disabled:
                                  type: boolean
                                onRateLimit:
                                  properties:
                                    headers:
                                      properties:
                                        add:
                                          items:
                                            properties:
                                              name:
                                                type: string
                                              value:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        set:
                                          items:
                                            properties:
                                              name:
                                                type: string
                                              value:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    status:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                perClient:
                                  type: boolean
                                requestRate:
                                  properties:
                                    interval:
                                      description: A duration such as 15s
                                      type: string
                                    num:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            tcp:
                              properties:
                                connectionRate:
                                  properties:
                                    interval:
                                      description: A duration such as 15s
                                      type: string
                                    num:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                disabled:
                                  type: boolean
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The conditions of a rule. One of them must hold
                      items:
                        properties:
                          sni:
                            properties:
                              type:
                                description: One of Exact
                                type: string
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: >-
                              The identity of the caller, such as
                              spiffe://default.east.mesh.local/ns/shop/sa/web
                            properties:
                              type:
                                description: One of Exact, Prefix
                                type: string
                              value:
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
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        local:
                          properties:
                            http:
                              properties:
                                disabled:
                                  type: boolean
                                onRateLimit:
                                  properties:
                                    headers:
                                      properties:
                                        add:
                                          items:
                                            properties:
                                              name:
                                                type: string
                                              value:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        set:
                                          items:
                                            properties:
                                              name:
                                                type: string
                                              value:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    status:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                perClient:
                                  type: boolean
                                requestRate:
                                  properties:
                                    interval:
                                      description: A duration such as 15s
                                      type: string
                                    num:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            tcp:
                              properties:
                                connectionRate:
                                  properties:
                                    interval:
                                      description: A duration such as 15s
                                      type: string
                                    num:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                disabled:
                                  type: boolean
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
            properties:
              ports:
                items:
                  properties:
                    appProtocol:
                      type: string
                    name:
                      type: string
                    port:
                      type: integer
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              selector:
                properties:
                  meshService:
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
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
            properties:
              extension:
                properties:
                  config:
                    x-kubernetes-preserve-unknown-fields: true
                  type:
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              selector:
                properties:
                  meshExternalService:
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  meshMultiZoneService:
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  meshService:
                    properties:
                      matchLabels:
                        additionalProperties:
                          type: string
                        type: object
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              template:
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
            properties:
              endpoints:
                items:
                  properties:
                    address:
                      type: string
                    port:
                      type: integer
                    priority:
                      type: integer
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              extension:
                properties:
                  config:
                    x-kubernetes-preserve-unknown-fields: true
                  type:
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              match:
                properties:
                  port:
                    type: integer
                  protocol:
                    type: string
                  type:
                    description: One of , HostnameGenerator
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              tls:
                properties:
                  allowRenegotiation:
                    type: boolean
                  enabled:
                    type: boolean
                  verification:
                    properties:
                      caCert:
                        properties:
                          envVar:
                            properties:
                              name:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          file:
                            properties:
                              path:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          insecureInline:
                            properties:
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          secretRef:
                            properties:
                              kind:
                                type: string
                              name:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type:
                            description: One of File, Secret, EnvVar, InsecureInline
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      clientCert:
                        properties:
                          envVar:
                            properties:
                              name:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          file:
                            properties:
                              path:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          insecureInline:
                            properties:
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          secretRef:
                            properties:
                              kind:
                                type: string
                              name:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type:
                            description: One of File, Secret, EnvVar, InsecureInline
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      clientKey:
                        properties:
                          envVar:
                            properties:
                              name:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          file:
                            properties:
                              path:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          insecureInline:
                            properties:
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          secretRef:
                            properties:
                              kind:
                                type: string
                              name:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type:
                            description: One of File, Secret, EnvVar, InsecureInline
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      mode:
                        description: One of , Secured, SkipSAN, SkipCA, SkipAll
                        type: string
                      serverName:
                        type: string
                      subjectAltNames:
                        items:
                          properties:
                            type:
                              description: One of Exact, Prefix
                              type: string
                            value:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  version:
                    properties:
                      max:
                        description: One of TLSAuto, TLS10, TLS11, TLS12, TLS13
                        type: string
                      min:
                        description: One of TLSAuto, TLS10, TLS11, TLS12, TLS13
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Passthrough
        properties:
          spec:
            properties:
              default:
                description: The settings. Those of a more specific policy override them
                properties:
                  appendMatch:
                    items:
                      properties:
                        port:
                          type: integer
                        protocol:
                          description: One of tcp, tls, grpc, http, http2, mysql
                          type: string
                        type:
                          description: One of Domain, IP, CIDR
                          type: string
                        value:
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  passthroughMode:
                    description: One of All, Matched, None
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Fault Injection
        properties:
          spec:
            properties:
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        http:
                          items:
                            properties:
                              abort:
                                properties:
                                  httpStatus:
                                    type: integer
                                  percentage:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              delay:
                                properties:
                                  percentage:
                                    x-kubernetes-preserve-unknown-fields: true
                                  value:
                                    description: A duration such as 15s
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              responseBandwidth:
                                properties:
                                  limit:
                                    type: string
                                  percentage:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The conditions of a rule. One of them must hold
                      items:
                        properties:
                          sni:
                            properties:
                              type:
                                description: One of Exact
                                type: string
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: >-
                              The identity of the caller, such as
                              spiffe://default.east.mesh.local/ns/shop/sa/web
                            properties:
                              type:
                                description: One of Exact, Prefix
                                type: string
                              value:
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
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        http:
                          items:
                            properties:
                              abort:
                                properties:
                                  httpStatus:
                                    type: integer
                                  percentage:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              delay:
                                properties:
                                  percentage:
                                    x-kubernetes-preserve-unknown-fields: true
                                  value:
                                    description: A duration such as 15s
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              responseBandwidth:
                                properties:
                                  limit:
                                    type: string
                                  percentage:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Health Check
        properties:
          spec:
            properties:
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        alwaysLogHealthCheckFailures:
                          type: boolean
                        eventLogPath:
                          type: string
                        failTrafficOnPanic:
                          type: boolean
                        grpc:
                          properties:
                            authority:
                              type: string
                            disabled:
                              type: boolean
                            serviceName:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        healthyThreshold:
                          type: integer
                        http:
                          properties:
                            disabled:
                              type: boolean
                            expectedStatuses:
                              items:
                                type: integer
                              type: array
                            path:
                              type: string
                            requestHeadersToAdd:
                              properties:
                                add:
                                  items:
                                    properties:
                                      name:
                                        type: string
                                      value:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                set:
                                  items:
                                    properties:
                                      name:
                                        type: string
                                      value:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        initialJitter:
                          description: A duration such as 15s
                          type: string
                        interval:
                          description: A duration such as 15s
                          type: string
                        intervalJitter:
                          description: A duration such as 15s
                          type: string
                        intervalJitterPercent:
                          type: integer
                        noTrafficInterval:
                          description: A duration such as 15s
                          type: string
                        reuseConnection:
                          type: boolean
                        tcp:
                          properties:
                            disabled:
                              type: boolean
                            receive:
                              items:
                                type: string
                              type: array
                            send:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        timeout:
                          description: A duration such as 15s
                          type: string
                        unhealthyThreshold:
                          type: integer
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Load Balancing Strategy
        properties:
          spec:
            properties:
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        hashPolicies:
                          items:
                            properties:
                              connection:
                                properties:
                                  sourceIP:
                                    type: boolean
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              cookie:
                                properties:
                                  name:
                                    type: string
                                  path:
                                    type: string
                                  ttl:
                                    description: A duration such as 15s
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              filterState:
                                properties:
                                  key:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              header:
                                properties:
                                  name:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              queryParameter:
                                properties:
                                  name:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              terminal:
                                type: boolean
                              type:
                                description: One of Header, Cookie, Connection, QueryParameter, FilterState
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        loadBalancer:
                          properties:
                            leastRequest:
                              properties:
                                activeRequestBias:
                                  x-kubernetes-preserve-unknown-fields: true
                                choiceCount:
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            maglev:
                              properties:
                                tableSize:
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            random:
                              properties: {}
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            ringHash:
                              properties:
                                hashFunction:
                                  description: One of XXHash, MurmurHash2
                                  type: string
                                maxRingSize:
                                  type: integer
                                minRingSize:
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            roundRobin:
                              properties: {}
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type:
                              description: One of RoundRobin, LeastRequest, RingHash, Random, Maglev
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        localityAwareness:
                          properties:
                            crossZone:
                              properties:
                                failover:
                                  items:
                                    properties:
                                      from:
                                        properties:
                                          zones:
                                            items:
                                              type: string
                                            type: array
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      to:
                                        description: Settings for the calls that the selected proxies make, by destination
                                        properties:
                                          type:
                                            description: One of None, Only, Any, AnyExcept
                                            type: string
                                          zones:
                                            items:
                                              type: string
                                            type: array
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  type: array
                                failoverThreshold:
                                  properties:
                                    percentage:
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            disabled:
                              type: boolean
                            localZone:
                              properties:
                                affinityTags:
                                  items:
                                    properties:
                                      key:
                                        type: string
                                      weight:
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
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh TLS
        properties:
          spec:
            properties:
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        mode:
                          description: One of Permissive, Strict
                          type: string
                        tlsCiphers:
                          items:
                            description: >-
                              One of ECDHE-ECDSA-AES128-GCM-SHA256, ECDHE-ECDSA-AES256-GCM-SHA384,
                              ECDHE-ECDSA-CHACHA20-POLY1305, ECDHE-RSA-AES128-GCM-SHA256, ECDHE-RSA-AES256-GCM-SHA384,
                              ECDHE-RSA-CHACHA20-POLY1305
                            type: string
                          type: array
                        tlsVersion:
                          properties:
                            max:
                              description: One of TLSAuto, TLS10, TLS11, TLS12, TLS13
                              type: string
                            min:
                              description: One of TLSAuto, TLS10, TLS11, TLS12, TLS13
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Access Log
        properties:
          spec:
            properties:
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        backends:
                          items:
                            properties:
                              file:
                                properties:
                                  format:
                                    properties:
                                      json:
                                        items:
                                          properties:
                                            key:
                                              type: string
                                            value:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      omitEmptyValues:
                                        type: boolean
                                      plain:
                                        type: string
                                      type:
                                        description: One of Plain, Json
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  path:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              openTelemetry:
                                properties:
                                  attributes:
                                    items:
                                      properties:
                                        key:
                                          type: string
                                        value:
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  backendRef:
                                    properties:
                                      kind:
                                        type: string
                                      labels:
                                        additionalProperties:
                                          type: string
                                        description: Selects the resources that have all these labels, such as kuma.io/display-name
                                        type: object
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  body:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              tcp:
                                properties:
                                  address:
                                    type: string
                                  format:
                                    properties:
                                      json:
                                        items:
                                          properties:
                                            key:
                                              type: string
                                            value:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      omitEmptyValues:
                                        type: boolean
                                      plain:
                                        type: string
                                      type:
                                        description: One of Plain, Json
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: One of Tcp, File, OpenTelemetry
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The conditions of a rule. One of them must hold
                      items:
                        properties:
                          sni:
                            properties:
                              type:
                                description: One of Exact
                                type: string
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: >-
                              The identity of the caller, such as
                              spiffe://default.east.mesh.local/ns/shop/sa/web
                            properties:
                              type:
                                description: One of Exact, Prefix
                                type: string
                              value:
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
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        backends:
                          items:
                            properties:
                              file:
                                properties:
                                  format:
                                    properties:
                                      json:
                                        items:
                                          properties:
                                            key:
                                              type: string
                                            value:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      omitEmptyValues:
                                        type: boolean
                                      plain:
                                        type: string
                                      type:
                                        description: One of Plain, Json
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  path:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              openTelemetry:
                                properties:
                                  attributes:
                                    items:
                                      properties:
                                        key:
                                          type: string
                                        value:
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  backendRef:
                                    properties:
                                      kind:
                                        type: string
                                      labels:
                                        additionalProperties:
                                          type: string
                                        description: Selects the resources that have all these labels, such as kuma.io/display-name
                                        type: object
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  body:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              tcp:
                                properties:
                                  address:
                                    type: string
                                  format:
                                    properties:
                                      json:
                                        items:
                                          properties:
                                            key:
                                              type: string
                                            value:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        type: array
                                      omitEmptyValues:
                                        type: boolean
                                      plain:
                                        type: string
                                      type:
                                        description: One of Plain, Json
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: One of Tcp, File, OpenTelemetry
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    targetRef:
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh TCP Route
        properties:
          spec:
            properties:
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              to:
                description: Settings for the calls that the selected proxies make, by destination
                items:
                  properties:
                    hostnames:
                      items:
                        type: string
                      type: array
                    rules:
                      description: The rules, each with its settings in `default`
                      items:
                        properties:
                          default:
                            description: The settings. Those of a more specific policy override them
                            properties:
                              backendRefs:
                                description: Where the calls go, by weight
                                items:
                                  properties:
                                    kind:
                                      description: >-
                                        One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                                        MeshHTTPRoute, MeshGateway, GatewayBackend
                                      type: string
                                    labels:
                                      additionalProperties:
                                        type: string
                                      description: Selects the resources that have all these labels, such as kuma.io/display-name
                                      type: object
                                    port:
                                      type: integer
                                    sectionName:
                                      description: The name of one port. Without it, all ports are meant
                                      type: string
                                    weight:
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
                      description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                      properties:
                        kind:
                          description: >-
                            One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                            MeshHTTPRoute, MeshGateway, GatewayBackend
                          type: string
                        labels:
                          additionalProperties:
                            type: string
                          description: Selects the resources that have all these labels, such as kuma.io/display-name
                          type: object
                        proxyTypes:
                          items:
                            description: One of Sidecar, Gateway
                            type: string
                          type: array
                        sectionName:
                          description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Proxy Patch
        properties:
          spec:
            properties:
              default:
                description: The settings. Those of a more specific policy override them
                properties:
                  appendModifications:
                    items:
                      properties:
                        cluster:
                          properties:
                            jsonPatches:
                              items:
                                properties:
                                  from:
                                    type: string
                                  op:
                                    description: One of add, remove, replace, move, copy
                                    type: string
                                  path:
                                    type: string
                                  value:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              properties:
                                name:
                                  type: string
                                origin:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast
                              type: string
                            value:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        httpFilter:
                          properties:
                            jsonPatches:
                              items:
                                properties:
                                  from:
                                    type: string
                                  op:
                                    description: One of add, remove, replace, move, copy
                                    type: string
                                  path:
                                    type: string
                                  value:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              properties:
                                listenerName:
                                  type: string
                                listenerTags:
                                  additionalProperties:
                                    type: string
                                  type: object
                                name:
                                  type: string
                                origin:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast
                              type: string
                            value:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        listener:
                          properties:
                            jsonPatches:
                              items:
                                properties:
                                  from:
                                    type: string
                                  op:
                                    description: One of add, remove, replace, move, copy
                                    type: string
                                  path:
                                    type: string
                                  value:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              properties:
                                name:
                                  type: string
                                origin:
                                  type: string
                                tags:
                                  additionalProperties:
                                    type: string
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast
                              type: string
                            value:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        networkFilter:
                          properties:
                            jsonPatches:
                              items:
                                properties:
                                  from:
                                    type: string
                                  op:
                                    description: One of add, remove, replace, move, copy
                                    type: string
                                  path:
                                    type: string
                                  value:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              properties:
                                listenerName:
                                  type: string
                                listenerTags:
                                  additionalProperties:
                                    type: string
                                  type: object
                                name:
                                  type: string
                                origin:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast
                              type: string
                            value:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        virtualHost:
                          properties:
                            jsonPatches:
                              items:
                                properties:
                                  from:
                                    type: string
                                  op:
                                    description: One of add, remove, replace, move, copy
                                    type: string
                                  path:
                                    type: string
                                  value:
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            match:
                              properties:
                                name:
                                  type: string
                                origin:
                                  type: string
                                routeConfigurationName:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            operation:
                              description: One of Add, Remove, Patch, AddFirst, AddBefore, AddAfter, AddLast
                              type: string
                            value:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
            properties:
              endpoint:
                properties:
                  address:
                    type: string
                  path:
                    type: string
                  port:
                    type: integer
                type: object
                x-kubernetes-preserve-unknown-fields: true
              env:
                properties:
                  allowSignalOverrides:
                    type: boolean
                  mode:
                    description: One of Disabled, Optional, Required
                    type: string
                  precedence:
                    description: One of ExplicitFirst, EnvFirst
                    type: string
                type: object
                x-kubernetes-preserve-unknown-fields: true
              protocol:
                description: One of grpc, http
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Trace
        properties:
          spec:
            properties:
              default:
                description: The settings. Those of a more specific policy override them
                properties:
                  backends:
                    items:
                      properties:
                        datadog:
                          properties:
                            splitService:
                              type: boolean
                            url:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        openTelemetry:
                          properties:
                            backendRef:
                              properties:
                                kind:
                                  type: string
                                labels:
                                  additionalProperties:
                                    type: string
                                  description: Selects the resources that have all these labels, such as kuma.io/display-name
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type:
                          description: One of Zipkin, Datadog, OpenTelemetry
                          type: string
                        zipkin:
                          properties:
                            apiVersion:
                              description: One of httpJson, httpProto
                              type: string
                            sharedSpanContext:
                              type: boolean
                            traceId128bit:
                              type: boolean
                            url:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  sampling:
                    properties:
                      client:
                        x-kubernetes-preserve-unknown-fields: true
                      overall:
                        x-kubernetes-preserve-unknown-fields: true
                      random:
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  tags:
                    items:
                      properties:
                        header:
                          properties:
                            default:
                              description: The settings. Those of a more specific policy override them
                              type: string
                            name:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        literal:
                          type: string
                        name:
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              targetRef:
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Metric
        properties:
          spec:
            properties:
              default:
                description: The settings. Those of a more specific policy override them
                properties:
                  applications:
                    items:
                      properties:
                        address:
                          type: string
                        name:
                          type: string
                        path:
                          type: string
                        port:
                          type: integer
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  backends:
                    items:
                      properties:
                        openTelemetry:
                          properties:
                            backendRef:
                              properties:
                                kind:
                                  type: string
                                labels:
                                  additionalProperties:
                                    type: string
                                  description: Selects the resources that have all these labels, such as kuma.io/display-name
                                  type: object
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            refreshInterval:
                              description: A duration such as 15s
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        prometheus:
                          properties:
                            clientId:
                              type: string
                            path:
                              type: string
                            port:
                              type: integer
                            tls:
                              properties:
                                mode:
                                  description: One of Disabled, ProvidedTLS, ActiveMTLSBackend
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type:
                          description: One of Prometheus, OpenTelemetry
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                  sidecar:
                    properties:
                      includeUnused:
                        type: boolean
                      profiles:
                        properties:
                          appendProfiles:
                            items:
                              properties:
                                name:
                                  description: One of All, Basic, None
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          exclude:
                            items:
                              properties:
                                match:
                                  type: string
                                type:
                                  description: One of Prefix, Regex, Exact, Contains
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          include:
                            items:
                              properties:
                                match:
                                  type: string
                                type:
                                  description: One of Prefix, Regex, Exact, Contains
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
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
            properties:
              rules:
                items:
                  properties:
                    access:
                      items:
                        description: >-
                          One of CREATE, UPDATE, DELETE, READ, GENERATE_DATAPLANE_TOKEN,
                          GENERATE_USER_TOKEN, GENERATE_ZONE_TOKEN, GENERATE_ZONE_CP_TOKEN, VIEW_CONFIG_DUMP, VIEW_STATS,
                          VIEW_CLUSTERS, VIEW_CONTROL_PLANE_METADATA
                        type: string
                      type: array
                    mesh:
                      type: string
                    names:
                      items:
                        type: string
                      type: array
                    types:
                      items:
                        type: string
                      type: array
                    when:
                      items:
                        properties:
                          dpToken:
                            properties:
                              tags:
                                items:
                                  properties:
                                    name:
                                      type: string
                                    value:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          targetRef:
                            properties:
                              kind:
                                description: >-
                                  One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                                  MeshHTTPRoute, MeshGateway, GatewayBackend
                                type: string
                              labels:
                                additionalProperties:
                                  type: string
                                type: object
                              proxyTypes:
                                items:
                                  description: One of Sidecar, Gateway
                                  type: string
                                type: array
                              sectionName:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          to:
                            properties:
                              targetRef:
                                properties:
                                  kind:
                                    description: >-
                                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                                      MeshHTTPRoute, MeshGateway, GatewayBackend
                                    type: string
                                  labels:
                                    additionalProperties:
                                      type: string
                                    type: object
                                  proxyTypes:
                                    items:
                                      description: One of Sidecar, Gateway
                                      type: string
                                    type: array
                                  sectionName:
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
            properties:
              roles:
                items:
                  type: string
                type: array
              subjects:
                items:
                  properties:
                    name:
                      type: string
                    type:
                      description: One of User, Group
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh JWT
        properties:
          spec:
            properties:
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        providers:
                          items:
                            properties:
                              audiences:
                                items:
                                  type: string
                                type: array
                              claims:
                                additionalProperties:
                                  items:
                                    type: string
                                  type: array
                                type: object
                              claimsToHeaders:
                                items:
                                  properties:
                                    claim:
                                      type: string
                                    header:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              forward:
                                type: boolean
                              from:
                                properties:
                                  cookies:
                                    items:
                                      type: string
                                    type: array
                                  headers:
                                    items:
                                      properties:
                                        name:
                                          type: string
                                        valuePrefix:
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  params:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              issuer:
                                type: string
                              jwks:
                                properties:
                                  inline:
                                    type: string
                                  uri:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              login:
                                properties:
                                  caCert:
                                    properties:
                                      envVar:
                                        properties:
                                          name:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      file:
                                        properties:
                                          path:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      insecureInline:
                                        properties:
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      secretRef:
                                        properties:
                                          kind:
                                            type: string
                                          name:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type:
                                        description: One of File, Secret, EnvVar, InsecureInline
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  clientAuth:
                                    description: One of Basic, Post
                                    type: string
                                  clientId:
                                    type: string
                                  clientSecret:
                                    properties:
                                      envVar:
                                        properties:
                                          name:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      file:
                                        properties:
                                          path:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      insecureInline:
                                        properties:
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      secretRef:
                                        properties:
                                          kind:
                                            type: string
                                          name:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type:
                                        description: One of File, Secret, EnvVar, InsecureInline
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  endpoints:
                                    properties:
                                      authorization:
                                        type: string
                                      endSession:
                                        type: string
                                      token:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  renew:
                                    type: boolean
                                  scopes:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              name:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                        requirements:
                          items:
                            properties:
                              matches:
                                description: The conditions of a rule. One of them must hold
                                items:
                                  properties:
                                    headers:
                                      items:
                                        properties:
                                          name:
                                            type: string
                                          type:
                                            description: One of Exact, Present, RegularExpression, Absent, Prefix
                                            type: string
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    method:
                                      description: One of CONNECT, DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT, TRACE
                                      type: string
                                    path:
                                      properties:
                                        type:
                                          description: One of Exact, PathPrefix, RegularExpression
                                          type: string
                                        value:
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    queryParams:
                                      items:
                                        properties:
                                          name:
                                            type: string
                                          type:
                                            description: One of Exact, RegularExpression
                                            type: string
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                type: array
                              providers:
                                items:
                                  type: string
                                type: array
                              token:
                                description: One of Required, Optional, Ignored
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The conditions of a rule. One of them must hold
                      items:
                        properties:
                          sni:
                            properties:
                              type:
                                description: One of Exact
                                type: string
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: >-
                              The identity of the caller, such as
                              spiffe://default.east.mesh.local/ns/shop/sa/web
                            properties:
                              type:
                                description: One of Exact, Prefix
                                type: string
                              value:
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
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Global Rate Limit
        properties:
          spec:
            properties:
              rules:
                description: The rules, each with its settings in `default`
                items:
                  properties:
                    default:
                      description: The settings. Those of a more specific policy override them
                      properties:
                        http:
                          properties:
                            disabled:
                              type: boolean
                            onRateLimit:
                              properties:
                                headers:
                                  properties:
                                    add:
                                      items:
                                        properties:
                                          name:
                                            type: string
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                    set:
                                      items:
                                        properties:
                                          name:
                                            type: string
                                          value:
                                            type: string
                                        type: object
                                        x-kubernetes-preserve-unknown-fields: true
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                status:
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            requestRate:
                              properties:
                                interval:
                                  description: A duration such as 15s
                                  type: string
                                num:
                                  type: integer
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        mode:
                          description: One of Limit, Shadow
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    matches:
                      description: The conditions of a rule. One of them must hold
                      items:
                        properties:
                          sni:
                            properties:
                              type:
                                description: One of Exact
                                type: string
                              value:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          spiffeID:
                            description: >-
                              The identity of the caller, such as
                              spiffe://default.east.mesh.local/ns/shop/sa/web
                            properties:
                              type:
                                description: One of Exact, Prefix
                                type: string
                              value:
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
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
            properties:
              id:
                type: string
              ignoreOfflineProxies:
                type: boolean
              issuing:
                additionalProperties:
                  type: string
                type: object
              step:
                description: One of Trust, Issue, Retire, Done, Aborted
                type: string
              without:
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
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Mesh Gateway
        properties:
          spec:
            properties:
              allAddresses:
                type: boolean
              backends:
                items:
                  properties:
                    endpoints:
                      items:
                        properties:
                          address:
                            type: string
                          dataplane:
                            type: string
                          port:
                            type: integer
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    http2:
                      type: boolean
                    name:
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              clientAddress:
                properties:
                  from:
                    description: One of Connection, ProxyProtocol, XForwardedFor
                    type: string
                  trustedHops:
                    type: integer
                type: object
                x-kubernetes-preserve-unknown-fields: true
              http:
                properties:
                  keepUnderscoreHeaders:
                    type: boolean
                  paths:
                    description: One of Normalized, Unchanged
                    type: string
                  upgrades:
                    items:
                      type: string
                    type: array
                type: object
                x-kubernetes-preserve-unknown-fields: true
              listeners:
                items:
                  properties:
                    hostname:
                      type: string
                    http3:
                      type: boolean
                    name:
                      type: string
                    port:
                      type: integer
                    protocol:
                      description: One of HTTP, HTTPS, TLS
                      type: string
                    tls:
                      properties:
                        certificates:
                          items:
                            properties:
                              envVar:
                                properties:
                                  name:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              file:
                                properties:
                                  path:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              insecureInline:
                                properties:
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              secretRef:
                                properties:
                                  kind:
                                    type: string
                                  name:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type:
                                description: One of File, Secret, EnvVar, InsecureInline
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
                description: "What this applies to: the whole mesh, proxies by their labels, or a destination"
                properties:
                  kind:
                    description: >-
                      One of Mesh, Dataplane, MeshService, MeshExternalService, MeshMultiZoneService,
                      MeshHTTPRoute, MeshGateway, GatewayBackend
                    type: string
                  labels:
                    additionalProperties:
                      type: string
                    description: Selects the resources that have all these labels, such as kuma.io/display-name
                    type: object
                  proxyTypes:
                    items:
                      description: One of Sidecar, Gateway
                      type: string
                    type: array
                  sectionName:
                    description: The name of one port. Without it, all ports are meant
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
