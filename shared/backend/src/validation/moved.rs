//! Refuses the files of `ursactl migrate` after `ursactl migrate identities` has given their mesh new SPIFFE IDs. Their permissions would
//! match no caller, and their MeshTrust would let Kuma's CA in again.

use serde_json::Value;
use ursa_model::{FieldViolations, Kind, Resource, kuma_tags, labels};
use ursa_state::StoreView;

use super::ResourceToValidate;

/// The name of the MeshIdentity that `ursactl migrate identities` creates. It issues the certificates once it selects by the mesh's label.
pub const IDENTITY: &str = "ursa";
/// The way out for a user whose files are outdated.
pub const ADVICE: &str = "Replace the files of `ursactl migrate` with the stored resources: see step 5 of docs/guides/migrate-from-kuma.md";

/// Checks that a write does not undo the change of identities. `stored` is the version that it replaces.
pub fn check(candidate: &ResourceToValidate<'_>, stored: Option<&Resource>, view: &StoreView) -> FieldViolations {
    let ResourceToValidate { kind, mesh, spec, .. } = *candidate;
    let mut found = FieldViolations::default();
    let identities = || view.list_in(Kind::MeshIdentity, mesh);
    let has_switched = identities()
        .any(|one| one.display_name() == IDENTITY && one.spec.value()["selector"]["dataplane"]["matchLabels"][labels::MESH] == mesh);
    if !has_switched {
        return found;
    }
    let is_of_kuma = |spec: &Value| spec["spiffeID"]["path"] == kuma_tags::PATH || spec["trustDomain"] == mesh;
    // An old trust domain is the mesh's name. A new one continues with a dot.
    let has_id = |spec: &Value, next: char| spec.to_string().contains(&format!("\"spiffe://{mesh}{next}"));
    match stored {
        None if is_of_kuma(spec) && !identities().any(|one| is_of_kuma(&one.spec.value())) => {
            found.add("spec", format!("would bring back Kuma's CA, which this mesh has left. {ADVICE}"));
        }
        Some(stored)
            if kind.descriptor().policy.is_some() && has_id(spec, '/') && !has_id(spec, '.') && has_id(&stored.spec.value(), '.') =>
        {
            found.add(
                "spec",
                format!("names only IDs of Kuma 2 (spiffe://{mesh}/), which no proxy has any more. {ADVICE}"),
            );
        }
        _ => {}
    }
    found
}
