//! Finds the denials that select only zone ingresses. An ingress passes TLS through, and applies no permission.

use std::sync::Arc;

use serde_json::Value;
use ursa_model::{Resource, kind::dataplane::ListenerType};
use ursa_policy::ParsedPolicy;

use super::{
    ports::applies_to,
    survey::{MeshCheckCache, Proxy},
};
use crate::{CheckFinding, CheckStatus};

/// Returns a finding if a MeshTrafficPermission has a `deny` that none of its selected proxies can apply.
pub(super) fn without_denial(permission: &Resource, survey: &MeshCheckCache) -> Option<CheckFinding> {
    let spec = permission.spec.value();
    let denials = Vec::from_iter(
        spec["rules"]
            .as_array()?
            .iter()
            .filter_map(|rule| rule["default"]["deny"].as_array())
            .flatten(),
    );
    // A permission for the whole mesh also selects the sidecars that come later.
    if denials.is_empty() || spec["targetRef"]["labels"].as_object()?.is_empty() {
        return None;
    }
    let policy = ParsedPolicy::parse(Arc::new(permission.clone())).ok()?;
    let candidates = survey.candidates(&policy).into_iter().filter_map(Proxy::parsed);
    let mut selected = candidates.filter(|proxy| applies_to(&policy, proxy)).peekable();
    selected.peek()?;
    // An egress applies permissions, but gets no call to a service of the mesh.
    let names_service = |denial: &&Value| denial["sni"]["value"].as_str().is_some_and(|sni| sni.starts_with("sni.msvc."));
    let is_ignored_by = |kind: &ListenerType| *kind == ListenerType::ZoneIngress || denials.iter().any(names_service);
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
