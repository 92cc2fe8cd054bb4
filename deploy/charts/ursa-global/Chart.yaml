apiVersion: v2
name: ursa-global
description: The global control plane of Ursa, a service mesh that spans zones
type: application
version: 0.8.0
appVersion: 0.8.0
# For sidecars that start before the other containers and end after them.
kubeVersion: ">=1.30.0-0"
