//! Tests of a zone in a real Kubernetes cluster.
