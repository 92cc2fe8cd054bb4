//! Ownership of global resources by a Kubernetes cluster. The cluster's zone writes such a resource to the global control plane, from a Kubernetes object with
//! the label [`SCOPE`].

use crate::{Kind, Labels, kind::rollout};

/// Label of a Kubernetes object. With the value `global`, the object describes a resource of the global control plane.
pub const SCOPE: &str = "ursa.io/scope";
/// Label of a resource at the global control plane: the zone whose cluster owns it.
pub const CLUSTER: &str = "ursa.io/cluster";
/// Label that identifies the Kubernetes namespace and CRD that hold the object for this resource. The value changes if the namespace or the
/// CRD is deleted and recreated.
pub const CLUSTER_ID: &str = "ursa.io/cluster-id";
/// The request header that a zone sends when it writes a global resource that is owned by the zone's Kubernetes cluster.
pub const HEADER: &str = "ursa-cluster";

/// Whether a Kubernetes cluster can own global resources of this kind. Secrets and roles are excluded, because a zone is not allowed to
/// read them from the global control plane.
pub fn can_be_owned(kind: Kind) -> bool {
    rollout::can_change(kind)
        || matches!(
            kind,
            Kind::Mesh | Kind::MeshIdentity | Kind::MeshTrust | Kind::HostnameGenerator | Kind::MeshGateway
        )
}

/// Returns the name prefix of the rollouts that a zone creates.
pub fn rollout_prefix(zone: &str) -> String {
    format!("cluster.{zone}.")
}

/// Copies the ownership labels of the `stored` resource into the `labels` of a write, unless the write names an owner. An empty [`CLUSTER`] label removes the
/// owner.
pub fn keep_owner(labels: &mut Labels, stored: Option<&Labels>) {
    match labels.get(CLUSTER).map(String::as_str) {
        Some("") => labels.retain(|key, _| !is_label(key)),
        Some(_) => {}
        None => labels.extend(
            stored
                .into_iter()
                .flatten()
                .filter(|(key, _)| is_label(key))
                .map(|(key, value)| (key.clone(), value.clone())),
        ),
    }
}

/// Whether `key` is one of the labels that record which Kubernetes cluster owns a resource.
pub fn is_label(key: &str) -> bool {
    key == CLUSTER || key == CLUSTER_ID
}
