# MetricTemplates with which Flagger judges a canary by the calls that its callers' proxies count. See docs/guides/automate-a-canary.md.
#
# Each `address` names the Prometheus of Flagger's chart. Another one must scrape the zone control plane. If it scrapes several zones that
# release the same Service, add service_peer_zone="ZONE" to each selector.
apiVersion: flagger.app/v1beta1
kind: MetricTemplate
metadata: { name: ursa-success-rate }
spec:
  provider: { type: prometheus, address: "http://flagger-prometheus.flagger-system:9090" }
  # The percentage of calls that have not failed.
  query: |
    100 * sum(rate(ursa_client_requests_total{service_peer_namespace="{{ namespace }}", service_peer_name="{{ service }}-canary", outcome!="failed"}[{{ interval }}]))
        / sum(rate(ursa_client_requests_total{service_peer_namespace="{{ namespace }}", service_peer_name="{{ service }}-canary"}[{{ interval }}]))
---
apiVersion: flagger.app/v1beta1
kind: MetricTemplate
metadata: { name: ursa-refusal-rate }
spec:
  provider: { type: prometheus, address: "http://flagger-prometheus.flagger-system:9090" }
  # The percentage of calls that were refused with a status 4xx, or a gRPC status of that kind.
  query: |
    100 * sum(rate(ursa_client_requests_total{service_peer_namespace="{{ namespace }}", service_peer_name="{{ service }}-canary", outcome="refused"}[{{ interval }}]))
        / sum(rate(ursa_client_requests_total{service_peer_namespace="{{ namespace }}", service_peer_name="{{ service }}-canary"}[{{ interval }}]))
---
apiVersion: flagger.app/v1beta1
kind: MetricTemplate
metadata: { name: ursa-duration }
spec:
  provider: { type: prometheus, address: "http://flagger-prometheus.flagger-system:9090" }
  # The p99, in milliseconds.
  query: |
    1000 * histogram_quantile(0.99, sum by (le) (
      rate(http_client_request_duration_seconds_bucket{service_peer_namespace="{{ namespace }}", service_peer_name="{{ service }}-canary"}[{{ interval }}])))
