//! Finds the resources that changed in the revision that is an alarm's suspected cause.

use serde::{Deserialize, Serialize};
use ursa_model::{Kind, Resource};
use ursa_state::RevisionChanges;
use ursa_traffic::cause::Revision;

use crate::{Evidence, listed};

/// Maximum number of resources that are named for one cause.
const NAMED: usize = 3;
/// The kinds that control planes create by themselves.
const DERIVED: [Kind; 6] = [
    Kind::MeshService,
    Kind::MeshZoneAddress,
    Kind::MeshTrust,
    Kind::Workload,
    Kind::Dataplane,
    Kind::Zone,
];

/// A resource that changed in the revision that is an alarm's suspected cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChangedResource {
    #[serde(rename = "type")]
    pub kind: String,
    pub name: String,
    /// The newest later revision that changed this resource again, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_again: Option<u64>,
}

/// Translates the revision of `changes` into the numbering of the control plane where `blamed` (an alarm's suspected cause) was written.
/// Returns `None` if `changes` has no revision number at that control plane.
fn number(evidence: &Evidence, blamed: &Revision, changes: &RevisionChanges) -> Option<u64> {
    match blamed.zone.as_str() {
        zone if zone == evidence.here.as_deref().unwrap_or_default() => Some(changes.revision),
        // An empty zone name means the global control plane. Changes that were synced from there also record their global revision number.
        "" => changes.global.map(|global| global.revision),
        _ => None,
    }
}

/// Whether the revisions in `blamed` only added zones, services and proxies. Such changes reconfigure many proxies, but cannot break a call
/// that worked before.
pub(crate) fn only_add(evidence: &Evidence, blamed: &Revision) -> bool {
    let view = &evidence.catalog.durable;
    let is_blamed = |changes: &RevisionChanges| {
        number(evidence, blamed, changes).is_some_and(|revision| revision > blamed.after && revision <= blamed.revision)
    };
    let stored = view.changes_since(view.floor()).into_iter().flatten();
    let mut changes = stored
        .filter(|changes| is_blamed(changes))
        .flat_map(|changes| &changes.changes)
        .peekable();
    let is_complete = evidence.here.is_some() || view.floor() <= blamed.after;
    is_complete && changes.peek().is_some() && changes.all(|change| change.before.is_none() && DERIVED.contains(&change.key.kind()))
}

/// Finds the resources that users changed in the revisions in `blamed`. Returns an empty list if this control plane does not have these
/// revisions.
pub(super) fn of(evidence: &Evidence, blamed: &Revision) -> Vec<ChangedResource> {
    let view = &evidence.catalog.durable;
    let is_by_people = |resource: &Resource| {
        let descriptor = resource.kind().descriptor();
        !descriptor.admin_only
            && !descriptor.internal
            && !DERIVED.contains(&resource.kind())
            && resource.zone().unwrap_or_default() == blamed.zone
    };
    let mut found: Vec<ChangedResource> = Vec::new();
    for changes in view.changes_since(view.floor()).into_iter().flatten() {
        let Some(revision) = number(evidence, blamed, changes).filter(|revision| *revision > blamed.after) else {
            continue;
        };
        let resources = changes
            .changes
            .iter()
            .filter_map(|change| change.after.as_deref().or(change.before.as_deref()));
        for resource in resources.filter(|resource| is_by_people(resource)) {
            let (kind, name) = (resource.kind().name(), resource.display_name());
            let has_room = found.len() < NAMED;
            match found.iter_mut().find(|known| known.kind == kind && known.name == name) {
                Some(known) if revision > blamed.revision && resource.kind() != Kind::Rollout => known.changed_again = Some(revision),
                None if revision <= blamed.revision && has_room => found.push(ChangedResource {
                    kind: kind.to_owned(),
                    name: name.to_owned(),
                    changed_again: None,
                }),
                _ => {}
            }
        }
    }
    found
}

/// Returns the reason and the advice for an alarm whose suspected cause is the revisions in `blamed`.
pub(super) fn describe(blamed: &Revision, changes: &[ChangedResource]) -> (String, String) {
    let Revision { revision, after, zone } = blamed;
    let (of_zone, there) = match zone.as_str() {
        "" => (String::new(), String::new()),
        zone => (format!(" of zone {zone}"), format!(" At the control plane of zone {zone}:")),
    };
    let name = |change: &ChangedResource| match change.changed_again {
        Some(again) => format!("{} {}, changed again in revision {again}", change.kind, change.name),
        None => format!("{} {}", change.kind, change.name),
    };
    let names = if changes.is_empty() {
        String::new()
    } else {
        format!(" ({})", listed(changes.iter().map(name)))
    };
    let undo = |change: &ChangedResource| match change.kind == Kind::Rollout.name() {
        true => format!("; abort it: `ursactl rollout abort {}`", change.name),
        false => format!("; roll it back: `ursactl rollback {after} {} {}`", change.kind, change.name),
    };
    let undo: String = changes.iter().filter(|change| change.changed_again.is_none()).map(undo).collect();
    let advice = format!("{there} See it: `ursactl diff --from {after} --to {revision}`{undo}");
    (
        format!("most likely because of revision {revision}{of_zone}{names}"),
        advice.trim_start().to_owned(),
    )
}
