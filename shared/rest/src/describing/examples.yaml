# The first example of each kind in docs/. A test of examples.rs writes this file.
---
type: AccessRole
name: shop-team
rules:
  # '*' means every mesh. Without mesh, the rule also covers resources outside of meshes, such as Zones.
  - mesh: default
    # ['*'], like no types, means all kinds except the protected ones.
    types: [MeshTimeout, MeshRetry, MeshHTTPRoute]
    access: [CREATE, UPDATE, DELETE]
    # A policy must meet at least one of these conditions.
    when:
      - targetRef: {kind: Dataplane, labels: {kuma.io/workload: shop}}
      - to: {targetRef: {kind: MeshService, labels: {kuma.io/display-name: shop}}}
  - mesh: default
    access: [GENERATE_DATAPLANE_TOKEN]
    when:
      - dpToken: {tags: [{name: kuma.io/workload, value: shop}]}
---
type: AccessRoleBinding
name: shop-team
subjects:
  - {type: Group, name: shop}
  - {type: User, name: jane@example.com}
roles: [shop-team]
---
type: Dataplane
mesh: default
name: shop-1
labels: {kuma.io/workload: shop}                                  # callers know this workload as the MeshService shop
networking:
  address: 10.0.0.7
  inbound:
    - {port: 8080, name: http, protocol: http}                    # the application listens on this port
  outbound:
    - port: 10001                                                 # the application calls http://127.0.0.1:10001
      backendRef: {kind: MeshService, labels: {kuma.io/display-name: backend, kuma.io/zone: west}, port: 8080}
---
type: HostnameGenerator
name: shop
spec:
  selector:
    # To select another kind of service, write meshMultiZoneService or meshExternalService instead of meshService.
    meshService: {matchLabels: {team: shop}}
  # A template can also use .Name, .Namespace, .Mesh and .Zone. {{ label "key" }} inserts the value of a label.
  template: "{{ .DisplayName }}.shop.example"
---
type: Mesh
name: default
labels: {ursa.io/offline-zones: withdraw}
---
type: MeshAccessLog
mesh: default
name: who-calls-backend
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  rules:
    - default:
        backends:
          - type: File
            file:
              path: /dev/stdout                                  # writes to Envoy's standard output
              format:                                            # if you omit format, each entry is a line in Kuma's format
                type: Json
                json:
                  - {key: start, value: "%START_TIME%"}
                  - {key: caller, value: "%KUMA_SOURCE_SERVICE%"}
                  - {key: status, value: "%RESPONSE_CODE%"}
---
type: MeshCircuitBreaker
mesh: default
name: protect-backend
spec:
  to:
    - targetRef: {kind: MeshService, labels: {kuma.io/display-name: backend}}
      default:
        connectionLimits: {maxRequests: 100}
        outlierDetection: {interval: 5s, baseEjectionTime: 30s, maxEjectionPercent: 50, detectors: {totalFailures: {consecutive: 5}}}
---
type: MeshExternalService
mesh: default
name: api
spec:
  match: {port: 80, protocol: http}               # the application calls http://api.extsvc.mesh.local
  endpoints:
    - {address: api.example.com, port: 443}
  tls: {enabled: true}                            # the application sends plain HTTP, and the egress uses TLS to the server
---
type: MeshFaultInjection
mesh: default
name: flaky-backend
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  rules:
    - default:
        http:
          - abort: {httpStatus: 503, percentage: 10}
          - delay: {value: 2s, percentage: "2.5"}
          - responseBandwidth: {limit: 50kbps, percentage: 5}    # kbps means KiB per second; the other units are Mbps and Gbps
    - matches: [{spiffeID: {type: Exact, value: spiffe://default.east.mesh.local/workload/reports}}]
      default: {http: []}                                        # this caller gets no faults
---
type: MeshGateway
mesh: default
name: edge
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: edge}}
  listeners:
    - {name: http, port: 80, protocol: HTTP}
    - name: https
      port: 443
      protocol: HTTPS
      hostname: "*.example.com"
      tls: {certificates: [{type: Secret, secretRef: {kind: Secret, name: shop-tls}}]}
      http3: true
    - {name: database, port: 443, protocol: TLS, hostname: db.example.com}
  backends:
    - {name: old-shop, endpoints: [{address: 10.0.0.17, port: 8080}]}
---
type: MeshGlobalRateLimit
mesh: default
name: free-plan
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  rules:
    - default:
        http:
          # The interval can be 1 s to 31 days. The count restarts at 0 in each interval. The clock of the global control plane's leader times the intervals.
          requestRate: {num: 1000, interval: 1m}
          onRateLimit: {headers: {set: [{name: x-plan, value: free}]}}
---
type: MeshHTTPRoute
mesh: default
name: canary
spec:
  to:
    - targetRef: {kind: MeshService, labels: {kuma.io/display-name: backend, kuma.io/zone: west}}
      rules:
        - matches: [{path: {type: PathPrefix, value: /}}]
          default:
            backendRefs:
              - {kind: MeshService, labels: {kuma.io/display-name: backend, kuma.io/zone: west}, port: 8080, weight: 90}
              - {kind: MeshService, labels: {kuma.io/display-name: backend, kuma.io/zone: east}, port: 8080, weight: 10}
---
type: MeshHealthCheck
mesh: default
name: ask-backend
spec:
  to:
    - targetRef: {kind: MeshService, labels: {kuma.io/display-name: backend}}
      default:
        interval: 10s               # the default is 1m
        timeout: 2s                 # the default is 15s, and the maximum is 1m
        unhealthyThreshold: 3       # the default is 5; but one HTTP response with an unexpected status makes the endpoint unhealthy at once
        http: {path: /health, expectedStatuses: [200, 204]}
        tcp: {}
---
type: MeshIdentity
mesh: default
name: identity
spec:
  selector: {dataplane: {matchLabels: {}}}            # selects every proxy; if you omit selector, no proxy is selected
  provider:
    type: Bundled
    bundled:
      insecureAllowSelfSigned: true
      autogenerate: {enabled: true}                   # each zone makes its own CA
      certificateParameters: {expiry: 24h}            # a proxy's certificate is valid for 24h, which is the default
---
type: MeshJWT
mesh: default
name: customers
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: shop}}
  rules:
    - default:
        providers:
          - name: customers
            issuer: https://login.example.com          # the token's claim `iss` must have this value
            audiences: [shop]                          # the claim `aud` must have one of these values; ['*'] accepts tokens for any service
            jwks: {uri: https://login.example.com/.well-known/jwks.json}
            claimsToHeaders: [{claim: sub, header: x-user}]
        # The first entry that matches a request decides. A request that matches no entry needs a token.
        requirements:
          - matches: [{path: {type: PathPrefix, value: /public}}]
            # The other values are Required and Optional. Optional accepts a valid token or no token.
            token: Ignored
---
type: MeshLoadBalancingStrategy
mesh: default
name: one-cart-one-instance
spec:
  to:
    - targetRef: {kind: MeshMultiZoneService, labels: {kuma.io/display-name: cart}}
      default:
        loadBalancer: {type: RingHash}        # the other types are Maglev, LeastRequest, Random and RoundRobin
        hashPolicies:
          - {type: Header, header: {name: x-user}, terminal: true}
          - {type: Cookie, cookie: {name: cart, ttl: 1h}}
        localityAwareness:
          localZone: {affinityTags: [{key: topology.kubernetes.io/zone}]}
          crossZone:
            failover:
              - {from: {zones: [east, west]}, to: {type: Only, zones: [east, west]}}
              - {to: {type: Any}}
            failoverThreshold: {percentage: 70}
---
type: MeshMetric
mesh: default
name: all-proxies
spec:
  default:
    sidecar:
      profiles:
        appendProfiles: [{name: Basic}]
        exclude: [{type: Contains, match: health_check}]
    applications:
      - {name: app, port: 8080}                                  # the proxy reads the application's metrics with GET /metrics
    backends:
      - type: Prometheus
        prometheus: {port: 5670, path: /metrics}
---
type: MeshMultiZoneService
mesh: default
name: backend
spec:
  selector:
    meshService:
      matchLabels: {kuma.io/display-name: backend}
  ports:
    - {port: 8080, appProtocol: http}
---
type: MeshOpenTelemetryBackend
mesh: default
name: collector
spec:
  endpoint: {address: otel.example.com, port: 4317}              # if you omit address, the proxy uses 127.0.0.1, its own machine
  # The other protocol is http. With http, endpoint.path can set a prefix for the paths /v1/traces and /v1/metrics.
  protocol: grpc
---
type: MeshPassthrough
mesh: default
name: only-known-servers
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  default:
    passthroughMode: Matched                                                 # Matched is the default; the other modes are None and All
    appendMatch:
      - {type: Domain, value: "*.example.com", protocol: tls, port: 443}     # matches the SNI of the connection
      - {type: Domain, value: api.example.org, protocol: http, port: 80}     # matches the request's host; http2 and grpc work the same way
      - {type: CIDR, value: 10.1.0.0/16}                                     # the default protocol is tcp, which allows any traffic
      - {type: IP, value: 10.2.0.7, protocol: mysql, port: 3306}             # mysql is like tcp, but the server sends the first bytes
---
type: MeshProxyPatch
mesh: default
name: small-requests
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  default:
    appendModifications:
      - httpFilter:
          operation: AddBefore
          match: {name: envoy.filters.http.router, origin: inbound}
          value: |
            name: envoy.filters.http.buffer
            typedConfig:
              '@type': type.googleapis.com/envoy.extensions.filters.http.buffer.v3.Buffer
              maxRequestBytes: 100000
      - cluster:
          operation: Patch
          match: {origin: outbound}
          jsonPatches: [{op: replace, path: /connectTimeout, value: 3s}]
---
type: MeshRateLimit
mesh: default
name: spare-backend
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  rules:                                                         # to use rules, the policy needs a targetRef of kind Dataplane
    - default:
        local:
          http:
            requestRate: {num: 100, interval: 1s}
            onRateLimit: {headers: {set: [{name: retry-after, value: "1"}]}}
    - matches: [{spiffeID: {type: Exact, value: spiffe://default.east.mesh.local/workload/reports}}]
      default: {local: {http: {requestRate: {num: 5, interval: 1s}}}}
---
type: MeshRetry
mesh: default
name: retry-reads
spec:
  to:
    - targetRef: {kind: MeshService, labels: {kuma.io/display-name: backend}}
      default: {http: {numRetries: 3, perTryTimeout: 1s, retryOn: [5xx, HttpMethodGet]}}
---
type: MeshTCPRoute
mesh: default
name: new-database
spec:
  to:
    - targetRef: {kind: MeshService, labels: {kuma.io/display-name: database}}
      rules:
        - default:
            backendRefs:
              - {kind: MeshService, labels: {kuma.io/display-name: database}, port: 5432, weight: 90}
              - {kind: MeshService, labels: {kuma.io/display-name: database-next}, port: 5432, weight: 10}
---
type: MeshTLS
mesh: default
name: move-in
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  rules:
    - default: {mode: Permissive}
---
type: MeshTimeout
mesh: default
name: patient-frontend
spec:
  # The policy configures these proxies; without targetRef, all of the mesh.
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: frontend}}
  to:
    # The timeout applies to their requests to this service.
    - targetRef: {kind: MeshService, labels: {kuma.io/display-name: backend}}
      default: {http: {requestTimeout: 30s}}
---
type: MeshTrace
mesh: default
name: all-requests
spec:
  default:
    backends:                                                    # the other backend types are Datadog and OpenTelemetry
      - type: Zipkin
        zipkin: {url: "http://jaeger.example.com:9411/api/v2/spans"}
    sampling: {random: 10}                                       # the values are percentages; an omitted value is 100
    tags:                                                        # these tags are added to kuma.mesh, kuma.zone and kuma.workload
      - {name: team, literal: core}
      - {name: client, header: {name: x-client, default: unknown}}
---
type: MeshTrafficPermission
mesh: default
name: frontend-to-backend
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  rules:
    - default:
        allow:
          - spiffeID: {type: Exact, value: spiffe://default.east.mesh.local/workload/frontend}
