//! Finds the denials that select only zone ingresses. An ingress passes TLS through, and applies no permission.

use ursa_model::kind::dataplane::ListenerType;
use ursa_policy::{ParsedPolicy, access::PermissionLists};

use super::{
    ports::applies_to,
    survey::{MeshCheckCache, Proxy},
};
use crate::{CheckFinding, CheckStatus};

/// Returns a finding if a MeshTrafficPermission has a `deny` that none of its selected proxies can apply.
pub(super) fn without_denial(policy: &ParsedPolicy, survey: &MeshCheckCache) -> Option<CheckFinding> {
    let lists = PermissionLists::denials_of_policy(policy);
    // A permission for the whole mesh also selects the sidecars that come later.
    if lists.denials().next().is_none() || policy.target.as_ref()?.labels.as_ref()?.is_empty() {
        return None;
    }
    let candidates = survey.candidates(policy).into_iter().filter_map(Proxy::parsed);
    let mut selected = candidates.filter(|proxy| applies_to(policy, proxy)).peekable();
    selected.peek()?;
    // An egress applies permissions, but gets no call to a service of the mesh.
    let names_service = lists
        .denials()
        .any(|(_, entry)| entry.sni.as_ref().is_some_and(|sni| sni.value.starts_with("sni.msvc.")));
    let is_ignored_by = |kind: &ListenerType| *kind == ListenerType::ZoneIngress || names_service;
    let is_ignored = selected.all(|proxy| {
        let (inbounds, listeners) = (&proxy.spec.networking.inbound, &proxy.spec.networking.listeners);
        inbounds.is_empty() && !listeners.is_empty() && listeners.iter().all(|listener| is_ignored_by(&listener.kind))
    });
    is_ignored.then(|| {
        CheckFinding::new(
            CheckStatus::Warning,
            "spec.rules denies no call to a service of the mesh: a zone ingress applies no permissions",
            "Select the called service's own proxies, for example with `ursactl deny CALLER SERVICE`",
        )
    })
}
