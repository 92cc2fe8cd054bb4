//! Finds the recent changes of a service's ports and selector. Such a change comes with a release, and is written by no command of Ursa.

use ursa_model::{
    Kind, Kri, Resource, Timestamp,
    kind::mesh_service::{MeshService, TargetPort},
};
use ursa_state::StoreView;
use ursa_traffic::CalledServicePort;

use crate::{evidence, listed};

/// One change of a MeshService that makes its calls go elsewhere.
pub(crate) struct ServiceChange {
    /// The revision of this control plane that has the change.
    pub(crate) revision: u64,
    pub(crate) at: Timestamp,
    /// What has changed, such as `port 80 leads to 3000, and no longer to 8080`.
    pub(crate) summary: String,
}

/// Describes how a service's ports or selector differ. Returns `None` if its calls go to the same ports of the same Pods.
pub(crate) fn difference(before: &Resource, after: &Resource) -> Option<String> {
    let (old, new): (MeshService, MeshService) = (before.spec().ok()?, after.spec().ok()?);
    let shown = |target: TargetPort| match target {
        TargetPort::Number(number) => number.to_string(),
        TargetPort::Name(name) => name,
    };
    let mut parts = Vec::from_iter(old.ports.iter().filter_map(|port| {
        let (number, was) = (port.port, shown(port.target()));
        match new.ports.iter().find(|own| own.port == number).map(|own| shown(own.target())) {
            Some(now) => (now != was).then(|| format!("port {number} leads to {now}, and no longer to {was}")),
            None => Some(format!("port {number} is gone")),
        }
    }));
    if old.selector != new.selector {
        let labels = |service: &MeshService| service.selector.dataplane_labels.clone().unwrap_or_default().match_labels;
        let (old, new) = (labels(&old), labels(&new));
        let added = new.iter().filter(|(key, value)| old.get(*key) != Some(value));
        parts.push(match listed(added.map(|(key, value)| format!("{key}={value}"))) {
            added if added.is_empty() => "its selector has changed".to_owned(),
            added => format!("its selector asks for {added}"),
        });
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Returns the changes of a service that the store's history has, from the time `since` on. The oldest comes first.
pub(crate) fn since(view: &StoreView, mesh: &str, service: &CalledServicePort, since: Timestamp) -> Vec<ServiceChange> {
    let is_meant = |one: &Resource| Kri::of(one).is_some_and(|kri| evidence::callee(kri) == service.without_port());
    let mut found = Vec::new();
    for revision in view.changes_since(view.floor()).into_iter().flatten().filter(|one| one.at >= since) {
        let own = revision
            .changes
            .iter()
            .filter(|change| change.key.kind() == Kind::MeshService && change.key.mesh() == mesh);
        let versions = own.filter_map(|change| change.before.as_ref().zip(change.after.as_ref()));
        let differences = versions
            .filter(|(_, after)| is_meant(after))
            .filter_map(|(before, after)| difference(before, after));
        found.extend(differences.map(|summary| ServiceChange {
            revision: revision.revision,
            at: revision.at,
            summary,
        }));
    }
    found
}
