//! Lets a resource that an earlier release stored be written again, although it violates a newer rule.
//!
//! Invariant: a violation becomes a warning only if the stored version has it too, and the part that it concerns is unchanged. That part is
//! the name, one label or annotation, or the whole spec.

use serde_json::Value;
use ursa_model::{
    FieldViolations, Kind, Labels, Resource, ResourceOrigin,
    kind::{SpecEncoding, mesh::is_closed},
    validate::FieldViolation,
};
use ursa_policy::select::is_shadow;
use ursa_state::StoreView;

use super::{ResourceToValidate, validate, widening};

/// Returns the violations for which a resource would be refused if it were new. Its spec need not be canonical.
pub fn violations(candidate: &ResourceToValidate<'_>) -> FieldViolations {
    let mut found = candidate
        .kind
        .written(candidate.spec)
        .map_or_else(|found| found, |parsed| parsed.harmful);
    if found.is_empty() {
        found = widening::empty_fields(candidate.kind, candidate.spec, "").refused;
    }
    if candidate.kind.descriptor().encoding == SpecEncoding::Json {
        for FieldViolation { field, .. } in &mut found.0 {
            let prefix = if field.is_empty() { "spec" } else { "spec." };
            field.insert_str(0, prefix);
        }
    }
    let findings = validate(candidate);
    let others = [findings.defects, findings.harmful, findings.workload, findings.name];
    found.0.extend(others.into_iter().flat_map(|more| more.0));
    if ResourceOrigin::of(candidate.labels) == Some(ResourceOrigin::Global) {
        found
            .0
            .extend(widening::zone_label(candidate.kind, candidate.labels, None).refused.0);
    }
    found
}

/// Returns the warning about a violation that a write may keep.
pub fn warning(FieldViolation { field, reason }: &FieldViolation) -> String {
    format!("{field}: {reason} (accepted only because it was stored before)")
}

/// Whether a write with the canonical `spec` leaves the spec of `stored` as it is.
pub fn has_spec(stored: &Resource, spec: &Value) -> bool {
    (stored.kind().descriptor().canonical)(stored.spec.to_value()).is_ok_and(|before| before == *spec)
}

/// The stored version of a resource, compared with a write.
pub struct StoredResourceVersion<'a> {
    /// The violations of the stored version.
    pub violations: FieldViolations,
    pub labels: &'a Labels,
    /// Whether the write leaves the spec as it is.
    pub has_same_spec: bool,
}

impl<'a> StoredResourceVersion<'a> {
    /// Validates `stored`, and compares it with the canonical `spec` of a write.
    pub fn of(stored: &'a Resource, spec: &Value) -> Self {
        let before = stored.spec.to_value();
        let violations = violations(&ResourceToValidate {
            kind: stored.kind(),
            mesh: stored.mesh(),
            name: stored.name(),
            labels: &stored.labels,
            spec: &before,
        });
        Self {
            violations,
            labels: &stored.labels,
            has_same_spec: has_spec(stored, spec),
        }
    }

    /// Removes the violations that a write with these `labels` only repeats, and returns a warning for each.
    pub fn tolerate(&self, labels: &Labels, found: &mut FieldViolations) -> Vec<String> {
        let is_unchanged = |field: &str| match field.strip_prefix("labels[\"").and_then(|key| key.strip_suffix("\"]")) {
            Some(key) => labels.get(key) == self.labels.get(key),
            None if field == "labels" => labels.len() <= self.labels.len(),
            None => field == "name" || field.starts_with("annotations[") || self.has_same_spec,
        };
        let is_old = |one: &FieldViolation| is_unchanged(one.field.trim_start_matches("metadata.")) && self.violations.0.contains(one);
        let (old, new): (Vec<_>, Vec<_>) = std::mem::take(&mut found.0).into_iter().partition(is_old);
        found.0 = new;
        old.iter().map(warning).collect()
    }
}

/// Whether a mesh already has the protection that `field` of its Mesh gave in Kuma 2. Earlier releases dropped such a field, so the stored
/// Mesh cannot show that a file with it is unchanged.
pub fn is_replaced(field: &str, mesh: &str, labels: &Labels, view: &StoreView) -> bool {
    let origin = view.list(Kind::Mesh).find(|one| one.name() == mesh).and_then(|one| one.origin());
    // A resource of one zone does not protect the others.
    let is_everywhere = |one: &Resource| origin == Some(ResourceOrigin::Zone) || one.origin() != Some(ResourceOrigin::Zone);
    let any = |kind: Kind, protects: fn(&Value) -> bool| {
        view.list_in(kind, mesh)
            .any(|one| is_everywhere(one) && !is_shadow(one) && protects(&one.spec.value()))
    };
    match field {
        "mtls" => any(Kind::MeshIdentity, |spec| {
            let selector = &spec["selector"]["dataplane"];
            spec["provider"].is_object()
                && selector.is_object()
                && selector["matchLabels"].as_object().is_none_or(serde_json::Map::is_empty)
        }),
        "networking" => {
            is_closed(labels)
                || any(Kind::MeshPassthrough, |spec| {
                    spec["targetRef"]["kind"].as_str().is_none_or(|kind| kind == "Mesh") && spec["default"]["passthroughMode"] != "All"
                })
        }
        _ => false,
    }
}
