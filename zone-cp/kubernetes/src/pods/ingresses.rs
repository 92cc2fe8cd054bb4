//! Marks the Dataplanes of ingresses whose Pods were replaced, so that the zone does not report them as lost. An ingress registers itself,
//! and cannot announce its stop while the control plane restarts.
//!
//! The mark removes no endpoint, because the watch of Pods may lag behind a new ingress. The lease removes the Dataplane.

use k8s_openapi::api::core::v1::Pod;
use ursa_model::{
    Resource, labels,
    service_labels::{POD_PHASE, TERMINATING},
};
use ursa_state::WriteOp;
use ursa_zone_world::phase::{self, ProxyPhase};

use super::objects::{Cluster, of_namespace};
use crate::pod_state::is_ready;

/// Returns the operation that marks an ingress whose Pod is gone and has a ready successor, or that unmarks one whose Pod exists.
/// The chart names an ingress `POD.NAMESPACE`, and names its workload after its ServiceAccount.
pub(super) fn mark_replaced(cluster: &Cluster, namespace: &str, stored: &Resource) -> Option<WriteOp> {
    let name = stored.name().strip_suffix(namespace)?.strip_suffix('.')?;
    if stored.label(labels::LISTENER_ZONE_INGRESS).is_none()
        || !phase::is_by_proxy(stored)
        || ProxyPhase::of(stored) == ProxyPhase::Draining
    {
        return None;
    }
    let workload = stored.label(labels::WORKLOAD)?;
    let is_successor =
        |pod: &Pod| is_ready(pod) && pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref()) == Some(workload);
    let mut labels = stored.labels.clone();
    if cluster.pods.contains_key(&(namespace.to_owned(), name.to_owned())) {
        labels.remove(POD_PHASE);
    } else if of_namespace(&cluster.pods, namespace).any(is_successor) {
        labels.insert(POD_PHASE.to_owned(), TERMINATING.to_owned());
    }
    phase::relabel(stored, labels)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Kind, ResourceKey};

    use super::*;
    use crate::pods::tests::pod;

    #[test]
    fn only_an_ingress_whose_pod_was_replaced_is_marked() {
        for (name, workload, is_ready, was_marked, wanted) in [
            ("old.shop", "web", true, false, Some(true)),
            ("old.shop", "web", true, true, None),
            ("old.shop", "web", false, false, None),
            ("old.shop", "other", true, false, None),
            ("machine", "web", true, false, None),
            ("new.shop", "web", true, false, None),
            ("new.shop", "web", true, true, Some(false)),
        ] {
            let mut cluster = Cluster::default();
            cluster.pods.insert(("shop".to_owned(), "new".to_owned()), pod("new", is_ready));
            let own = [
                (labels::LISTENER_ZONE_INGRESS, "enabled"),
                (phase::LIFECYCLE, phase::BY_PROXY),
                (labels::WORKLOAD, workload),
            ];
            let own = own.into_iter().chain(was_marked.then_some((POD_PHASE, TERMINATING)));
            let stored = Resource::unstored(
                ResourceKey::new(Kind::Dataplane, "default", name).unwrap(),
                own.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
                json!({}),
            );
            let marks =
                mark_replaced(&cluster, "shop", &stored).map(|op| matches!(op, WriteOp::Put(put) if put.labels.contains_key(POD_PHASE)));
            assert_eq!(marks, wanted, "{name} {workload} {is_ready} {was_marked}");
        }
    }
}
