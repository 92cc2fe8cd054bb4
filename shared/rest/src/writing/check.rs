//! The checks that a write by the REST API must pass, on every route. They do no I/O, and run in the same order as in Kuma's
//! `pkg/api-server/resource_crud_endpoints.go`. The rules are in [`rules`] and [`ursa_backend::validation`].

use std::borrow::Cow;

use ursa_backend::{
    ControlPlaneMode,
    validation::{
        ValidationFindings,
        earlier::{StoredResourceVersion, has_spec},
        widening::{ScopeWidenings, zone_label},
    },
};
use ursa_diagnosis::hazards::{self, MeshCheckCache};
use ursa_model::{
    FieldViolations, Kind, Labels, Resource, ResourceKey, ZoneName,
    kind::zone_insight::ZoneInsight,
    labels::{MAX_LABELS, ZONE},
};
use ursa_state::ResourceCatalog;

use super::rules::{self, Document};

/// The error titles for a failed create and for a failed update of a resource.
pub(crate) const CREATE: &str = "Failed to create a resource";
pub(crate) const UPDATE: &str = "Failed to update a resource";
const UPDATE_LABELS: &str = "Could not update a resource";

/// A rejected write. It has all violations, and the title of the first check that failed.
pub(crate) struct Refused {
    pub(crate) title: &'static str,
    pub(crate) found: FieldViolations,
}

/// The violations found so far.
#[derive(Default)]
struct Checks {
    title: Option<&'static str>,
    found: FieldViolations,
}

impl Checks {
    fn add(&mut self, title: &'static str, found: FieldViolations) {
        if found.is_empty() {
            return;
        }
        self.title.get_or_insert(title);
        for violation in found.0 {
            if !self.found.0.contains(&violation) {
                self.found.0.push(violation);
            }
        }
    }
}

/// Turns the violations that a document shares with the `stored` version of its resource into warnings, and returns these.
pub(crate) fn tolerate(stored: &Resource, document: &mut Cow<'_, Document>, findings: &mut ValidationFindings) -> Vec<String> {
    if document.found.is_empty() && *findings == ValidationFindings::default() {
        return Vec::new();
    }
    let stored = StoredResourceVersion::of(stored, &document.spec);
    let Document { labels, found, .. } = document.to_mut();
    let all = [
        found,
        &mut findings.defects,
        &mut findings.harmful,
        &mut findings.workload,
        &mut findings.name,
    ];
    all.into_iter().flat_map(|found| stored.tolerate(labels, found)).collect()
}

/// Finds the parts of a user's document that look like a limit, and limit nothing. What the `stored` version has too is only a warning.
pub(crate) fn widenings(site: &ControlPlaneMode, kind: Kind, document: &Document, stored: Option<&Resource>) -> ScopeWidenings {
    let mut found = document.empty_fields.clone();
    if !found.refused.is_empty() {
        found = found.tolerated_if(document.is_restored || stored.is_some_and(|stored| has_spec(stored, &document.spec)));
    }
    // A zone refuses the name of another zone in `rules::check_request`.
    if site.is_global() {
        let is_stored = document.is_restored || stored.is_some_and(|stored| stored.labels.get(ZONE) == document.labels.get(ZONE));
        let of_label = zone_label(kind, &document.labels, None).tolerated_if(is_stored);
        found.refused.0.extend(of_label.refused.0);
        found.warnings.extend(of_label.warnings);
    }
    found
}

/// Refuses a new permission whose `allow` entries seem to restrict the clients of a gateway. `new` is the document as it would be stored.
pub(crate) fn gateway_allowance(
    new: &Resource,
    document: &Document,
    stored: Option<&Resource>,
    catalog: &ResourceCatalog,
) -> FieldViolations {
    let mut found = FieldViolations::default();
    if new.kind() == Kind::MeshTrafficPermission
        && !document.is_restored
        && !stored.is_some_and(|stored| has_spec(stored, &document.spec))
        && let Some(finding) = hazards::idle_allowance(new, &MeshCheckCache::new(catalog, new.mesh()))
    {
        found.add("spec.targetRef", format!("{}. {}", finding.message, finding.advice));
    }
    found
}

/// Checks the number of the `labels` to store, because zone sync counts the computed ones too. Returns a warning if the resource stays
/// at this control plane anyway, or if the `stored` version has as many.
pub(crate) fn label_count(
    site: &ControlPlaneMode,
    kind: Kind,
    labels: &Labels,
    stored: Option<&Resource>,
) -> Result<Option<String>, FieldViolations> {
    let count = labels.len();
    if count <= MAX_LABELS {
        return Ok(None);
    }
    let reason = format!("must have at most {MAX_LABELS} items, and has {count} with the computed ones: zone sync refuses such a resource");
    let flags = kind.descriptor().flags;
    let is_synced = (site.is_global() && flags.global_to_zones()) || (site.is_federated() && flags.zone_to_global());
    if !is_synced || stored.is_some_and(|stored| count <= stored.labels.len()) {
        return Ok(Some(format!("labels: {reason}")));
    }
    let mut found = FieldViolations::default();
    found.add("labels", reason);
    Err(found)
}

/// Validates a document that replaces `existing`, or that creates the resource. Returns the labels to store. The caller runs the slow
/// [`ursa_backend::validation::validate`] first, and passes its result as `findings`.
pub(crate) fn document(
    site: &ControlPlaneMode,
    kind: Kind,
    mesh: &str,
    name: &str,
    document: &Document,
    existing: Option<&Resource>,
    findings: ValidationFindings,
) -> Result<Labels, Refused> {
    let mut checks = Checks::default();
    checks.add(rules::PROCESS, rules::check_request(site, kind, mesh, name, document));
    checks.add(rules::PROCESS, findings.harmful);
    checks.add(rules::PROCESS, document.found.clone());
    checks.add(rules::PROCESS, findings.defects);
    checks.add("Bad Request", findings.workload);
    let labels = rules::compute_labels(site, kind, mesh, name, document.labels.clone(), &document.spec);
    if let Some(existing) = existing {
        checks.add(UPDATE_LABELS, rules::check_owned(site, existing));
        let current = rules::compute_labels(site, kind, mesh, name, existing.labels.clone(), &existing.spec.value());
        checks.add(UPDATE_LABELS, rules::check_immutable(site, existing, &current, &labels));
    }
    let title = if existing.is_some() { UPDATE } else { CREATE };
    checks.add(title, findings.name);
    match checks.title {
        None => Ok(labels),
        Some(title) => Err(Refused {
            title,
            found: checks.found,
        }),
    }
}

/// Checks that a resource may be deleted. A Mesh must have no proxies, and a Zone must not be connected.
pub(crate) fn unused(catalog: &ResourceCatalog, unknown_zones: &[ZoneName], subject: &ResourceKey) -> FieldViolations {
    let mut found = FieldViolations::default();
    match subject.kind() {
        Kind::Mesh => {
            if !catalog.list_in(Kind::Dataplane, subject.name()).is_empty() {
                found.add("mesh", "unable to delete mesh, there are still some dataplanes attached");
            }
            for zone in unknown_zones {
                found.add(
                    "mesh",
                    format!("unable to delete mesh, the dataplanes of zone {zone} are not known since it has not connected yet"),
                );
            }
        }
        Kind::Zone => {
            let insight = ResourceKey::new(Kind::ZoneInsight, "", subject.name())
                .ok()
                .and_then(|k| catalog.get(&k).cloned());
            if insight.and_then(|i| i.spec::<ZoneInsight>().ok()).is_some_and(|i| i.is_online()) {
                found.add(
                    "zone",
                    "unable to delete Zone, Zone CP is still connected, please shut it down first",
                );
            }
        }
        _ => {}
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn restored_copy_keeps_its_empty_field_and_zone_label() {
        let spec = json!({"targetRef": {"kind": "Dataplane", "labels": {}}, "rules": [{"default": {"mode": "Permissive"}}]});
        let written = json!({"type": "MeshTLS", "name": "a", "labels": {ZONE: "east"}, "spec": spec});
        let mut document = Document::read(Kind::MeshTLS, written).unwrap();
        for (is_restored, expected) in [(false, (2, 0)), (true, (0, 2))] {
            document.is_restored = is_restored;
            let found = widenings(&ControlPlaneMode::Global, Kind::MeshTLS, &document, None);
            assert_eq!((found.refused.0.len(), found.warnings.len()), expected);
        }
    }
}
