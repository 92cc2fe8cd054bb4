apiVersion: v2
name: ursa-zone
description: The control plane of a Kubernetes cluster as a zone of an Ursa mesh
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.30.0-0"
