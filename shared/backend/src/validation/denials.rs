//! Refuses a denial that cannot take effect: in a mesh without identities, no proxy knows who calls.

use std::sync::Arc;

use ursa_model::{FieldViolations, Kind, Resource, kind::mesh_traffic_permission::PermissionMatch};
use ursa_policy::{ParsedPolicy, access::PermissionLists, select::is_shadow};

fn denied_callers(policy: &Resource) -> Vec<PermissionMatch> {
    let is_applied = policy.kind() == Kind::MeshTrafficPermission && !is_shadow(policy);
    let parsed = is_applied.then(|| ParsedPolicy::parse(Arc::new(policy.clone())).ok()).flatten();
    let lists = parsed.map(|parsed| PermissionLists::denials_of_policy(&parsed)).unwrap_or_default();
    let entries = lists.denials().map(|(_, entry)| entry);
    entries.filter(|entry| entry.names_callers()).cloned().collect()
}

/// Whether a write denies a caller that the `stored` version does not. Such a write needs a mesh that uses identities.
pub fn names_new_caller(written: &Resource, stored: Option<&Resource>) -> bool {
    let known = stored.map(denied_callers).unwrap_or_default();
    denied_callers(written).iter().any(|entry| !known.contains(entry))
}

/// Returns the violation of a write that [names a new caller](names_new_caller) in a mesh without identities.
pub fn without_identity(mesh: &str) -> FieldViolations {
    let mut found = FieldViolations::default();
    found.add(
        "spec.rules",
        format!("denies a caller, but mesh {mesh} has no MeshIdentity, so no proxy knows who calls: apply a MeshIdentity first"),
    );
    found
}
