# The first example of each kind in docs/. A test of examples.rs writes this file.
---
type: AccessRole
name: shop-team
rules:
  - mesh: default                                   # '*': in every mesh; left out: also what is in no mesh
    types: [MeshTimeout, MeshRetry, MeshHTTPRoute]  # left out: all but secrets, roles and enrolments
    access: [CREATE, UPDATE, DELETE]
    when:                                           # one of these has to fit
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
labels: {kuma.io/workload: shop}                                  # callers know it as MeshService shop
networking:
  address: 10.0.0.7
  inbound:
    - {port: 8080, name: http, protocol: http}                    # where the application listens
  outbound:
    - port: 10001                                                 # the application calls http://127.0.0.1:10001
      backendRef: {kind: MeshService, labels: {kuma.io/display-name: backend, kuma.io/zone: west}, port: 8080}
---
type: HostnameGenerator
name: shop
spec:
  selector:
    meshService: {matchLabels: {team: shop}}          # or meshMultiZoneService, meshExternalService
  template: "{{ .DisplayName }}.shop.example"          # also .Name .Namespace .Mesh .Zone, and label "key"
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
              path: /dev/stdout                                  # Envoy's own log
              format:                                            # without it: a line in Kuma's format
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
        connectionLimits: {maxConnections: 100, maxPendingRequests: 50}
        outlierDetection: {interval: 5s, baseEjectionTime: 30s, detectors: {totalFailures: {consecutive: 5}}}
---
type: MeshExternalService
mesh: default
name: api
spec:
  match: {port: 80, protocol: http}               # the application calls http://api.extsvc.mesh.local
  endpoints:
    - {address: api.example.com, port: 443}
  tls: {enabled: true}                            # from the egress on; the application speaks plain HTTP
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
          - responseBandwidth: {limit: 50kbps, percentage: 5}    # KiB a second; also Mbps and Gbps
    - matches: [{spiffeID: {type: Exact, value: spiffe://default.east.mesh.local/workload/reports}}]
      default: {http: []}                                        # no faults for this caller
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
          requestRate: {num: 1000, interval: 1m}                 # 1 s to 31 days; each interval starts at 0, by the clock of the global's leader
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
        interval: 10s               # default 1m
        timeout: 2s                 # default 15s, at most 1m
        unhealthyThreshold: 3       # default 5; an HTTP answer with another status counts at once
        http: {path: /health, expectedStatuses: [200, 204]}
        tcp: {}
---
type: MeshIdentity
mesh: default
name: identity
spec:
  selector: {dataplane: {matchLabels: {}}}            # every proxy; without the selector: none
  provider:
    type: Bundled
    bundled:
      insecureAllowSelfSigned: true
      autogenerate: {enabled: true}                   # each zone makes its own CA
      certificateParameters: {expiry: 24h}            # default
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
            issuer: https://login.example.com          # `iss` of the tokens
            audiences: [shop]                          # `aud` has one of these; without the list any will do
            jwks: {uri: https://login.example.com/.well-known/jwks.json}
            claimsToHeaders: [{claim: sub, header: x-user}]
        requirements:                                  # the first match decides; all other requests need a token
          - matches: [{path: {type: PathPrefix, value: /public}}]
            token: Ignored                             # or Required; or Optional: a valid token or none
---
type: MeshLoadBalancingStrategy
mesh: default
name: one-cart-one-instance
spec:
  to:
    - targetRef: {kind: MeshMultiZoneService, labels: {kuma.io/display-name: cart}}
      default:
        loadBalancer: {type: RingHash}        # or Maglev, LeastRequest, Random, RoundRobin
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
      - {name: app, port: 8080}                                  # GET /metrics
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
  endpoint: {address: otel.example.com, port: 4317}              # without an address: 127.0.0.1, the proxy's own machine
  protocol: grpc                                                 # or http, then with a path before /v1/traces and /v1/metrics
---
type: MeshPassthrough
mesh: default
name: only-known-servers
spec:
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: backend}}
  default:
    passthroughMode: Matched                                                 # default; or None, or All
    appendMatch:
      - {type: Domain, value: "*.example.com", protocol: tls, port: 443}     # by SNI
      - {type: Domain, value: api.example.org, protocol: http, port: 80}     # by the request's host; also http2, grpc
      - {type: CIDR, value: 10.1.0.0/16}                                     # tcp: any protocol
      - {type: IP, value: 10.2.0.7, protocol: mysql, port: 3306}             # tcp where the server speaks first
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
  rules:                                                         # need a targetRef of kind Dataplane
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
  targetRef: {kind: Dataplane, labels: {kuma.io/workload: frontend}}                   # these proxies; without it: all of the mesh
  to:
    - targetRef: {kind: MeshService, labels: {kuma.io/display-name: backend}}          # their requests to this service
      default: {http: {requestTimeout: 30s}}
---
type: MeshTrace
mesh: default
name: all-requests
spec:
  default:
    backends:                                                    # or Datadog, or OpenTelemetry
      - type: Zipkin
        zipkin: {url: "http://jaeger.example.com:9411/api/v2/spans"}
    sampling: {random: 10}                                       # in percent; a missing value is 100
    tags:                                                        # beside kuma.mesh, kuma.zone and kuma.workload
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
