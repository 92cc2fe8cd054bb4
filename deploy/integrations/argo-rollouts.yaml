# The template with which Argo Rollouts judges a release by the calls that its callers' proxies count. See docs/guides/automate-a-canary.md.
#
# The analysis takes 90 s, and fails at the first bad measurement. A Service without calls fails it too.
apiVersion: argoproj.io/v1alpha1
kind: ClusterAnalysisTemplate
metadata: { name: ursa }
spec:
  args:
    - { name: service }               # the active Service of a blue-green release, or the Service of a canary
    - { name: namespace }
    - { name: prometheus }            # the URL of a Prometheus that scrapes the zone control plane
    - { name: min-success-rate, value: "99" }
    - { name: max-refusal-rate, value: "10" }
    - { name: max-duration, value: "500" }
  metrics:
    # The percentage of calls that have not failed.
    - name: success-rate
      initialDelay: 30s
      interval: 30s
      count: 3
      successCondition: len(result) == 1 && result[0] >= {{args.min-success-rate}}
      provider:
        prometheus:
          address: "{{args.prometheus}}"
          query: |
            100 * sum(rate(ursa_client_requests_total{service_peer_namespace="{{args.namespace}}", service_peer_name="{{args.service}}", outcome!="failed"}[1m]))
                / sum(rate(ursa_client_requests_total{service_peer_namespace="{{args.namespace}}", service_peer_name="{{args.service}}"}[1m]))
    # The percentage of calls that were refused with a status 4xx, or a gRPC status of that kind.
    - name: refusal-rate
      initialDelay: 30s
      interval: 30s
      count: 3
      successCondition: len(result) == 1 && result[0] <= {{args.max-refusal-rate}}
      provider:
        prometheus:
          address: "{{args.prometheus}}"
          query: |
            100 * sum(rate(ursa_client_requests_total{service_peer_namespace="{{args.namespace}}", service_peer_name="{{args.service}}", outcome="refused"}[1m]))
                / sum(rate(ursa_client_requests_total{service_peer_namespace="{{args.namespace}}", service_peer_name="{{args.service}}"}[1m]))
    # The p99, in milliseconds.
    - name: duration
      initialDelay: 30s
      interval: 30s
      count: 3
      successCondition: len(result) == 1 && result[0] <= {{args.max-duration}}
      provider:
        prometheus:
          address: "{{args.prometheus}}"
          query: |
            1000 * histogram_quantile(0.99, sum by (le) (
              rate(http_client_request_duration_seconds_bucket{service_peer_namespace="{{args.namespace}}", service_peer_name="{{args.service}}"}[1m])))
