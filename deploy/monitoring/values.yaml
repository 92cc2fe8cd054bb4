# How to install them, also without Helm: docs/operate/operations.md.

# The PrometheusRule; the cluster must have this kind.
alerts:
  enabled: true
  labels: {}                    # labels by which your Prometheus selects rules

# A ConfigMap for each dashboard, for the sidecar of Grafana's Helm chart.
dashboards:
  enabled: true
  labels: { grafana_dashboard: "1" }
