//! Reads from a Pod whether it runs, is ready, and has a sidecar.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use crate::inject::{INJECTED, MESH};

/// Returns the Pod's first IP address, unless its containers have ended.
pub(crate) fn address(pod: &Pod) -> Option<&str> {
    let status = pod.status.as_ref()?;
    let has_ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    status.pod_ip.as_deref().filter(|ip| !ip.is_empty() && !has_ended)
}

pub(crate) fn has_sidecar(pod: &Pod) -> bool {
    pod.annotations().get(INJECTED).is_some_and(|value| value == "true")
}

/// Whether the Pod gets a Dataplane.
pub(crate) fn is_in_mesh(pod: &Pod) -> bool {
    has_sidecar(pod) && pod.labels().contains_key(MESH) && address(pod).is_some()
}

/// Whether the Pod is ready and not terminating. The condition `Ready` covers all containers including the sidecar, the readiness gates, and whether
/// the node responds. Source: kubelet, `GeneratePodReadyCondition` in `pkg/kubelet/status/generate.go`.
pub(crate) fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    pod.metadata.deletion_timestamp.is_none() && conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
