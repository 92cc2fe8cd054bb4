//! The checks that a write by the REST API must pass, on every route. They do no I/O, and run in the same order as in Kuma's
//! `pkg/api-server/resource_crud_endpoints.go`. The rules are in [`rules`] and [`ursa_backend::validation`].

use std::borrow::Cow;

use ursa_backend::{
    Site,
    validation::{Findings, earlier::StoredVersion},
};
use ursa_model::{Kind, Labels, Resource, ResourceKey, Violations, ZoneName, kind::zone_insight::ZoneInsight};
use ursa_state::Catalog;

use super::rules::{self, Document};

/// The error titles for a failed create and for a failed update of a resource.
pub(crate) const CREATE: &str = "Failed to create a resource";
pub(crate) const UPDATE: &str = "Failed to update a resource";
const UPDATE_LABELS: &str = "Could not update a resource";

/// A rejected write. It has all violations, and the title of the first check that failed.
pub(crate) struct Refused {
    pub(crate) title: &'static str,
    pub(crate) found: Violations,
}

/// The violations found so far.
#[derive(Default)]
struct Checks {
    title: Option<&'static str>,
    found: Violations,
}

impl Checks {
    fn add(&mut self, title: &'static str, found: Violations) {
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
pub(crate) fn tolerate(stored: &Resource, document: &mut Cow<'_, Document>, findings: &mut Findings) -> Vec<String> {
    if document.found.is_empty() && *findings == Findings::default() {
        return Vec::new();
    }
    let stored = StoredVersion::of(stored, &document.spec);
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

/// Validates a document that replaces `existing`, or that creates the resource. Returns the labels to store. The caller runs the slow
/// [`ursa_backend::validation::validate`] first, and passes its result as `findings`.
pub(crate) fn document(
    site: &Site,
    kind: Kind,
    mesh: &str,
    name: &str,
    document: &Document,
    existing: Option<&Resource>,
    findings: Findings,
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
        checks.add(UPDATE_LABELS, rules::check_immutable(&current, &labels));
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
pub(crate) fn unused(catalog: &Catalog, unknown_zones: &[ZoneName], subject: &ResourceKey) -> Violations {
    let mut found = Violations::default();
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
