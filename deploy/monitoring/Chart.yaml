apiVersion: v2
name: ursa-monitoring
description: Alerts and dashboards for Ursa, for a Prometheus operator and Grafana
type: application
version: 0.8.0
appVersion: 0.8.0
