//! Checks that zones apply what users wrote: finds invalid and unreadable Kubernetes objects, and resources that zone sync refuses.
//!
//! The input is events. Their reason, zone and subject decide, and their message is only shown.

use std::{cmp::Reverse, collections::HashSet};

use ursa_model::Kind;
use ursa_state::events::{EventReason, StoredEvent};

use crate::{CheckFinding, CheckStatus, IncidentEvidence, listed};

/// The reasons of [`IncidentEvidence::object_events`], each with the age in milliseconds up to which an event counts. While a problem lasts, a zone
/// repeats its event every minute, and zone sync sends a refused resource again at least every five minutes.
pub const OBJECT_EVENTS: [(EventReason, u64); 4] = [
    (EventReason::ObjectInvalid, 150_000),
    (EventReason::ObjectCorrected, 150_000),
    (EventReason::ObjectsUnreadable, 150_000),
    (EventReason::ResourceRefused, 360_000),
];

/// Returns a failure for each invalid object, and a warning for the zones that cannot read objects or refuse resources.
pub(crate) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let advice = "Correct or delete the object; `kubectl describe` shows its status";
    let finding = |StoredEvent {
                       zone, subject, message, ..
                   }: &StoredEvent| {
        let (namespace, name) = subject.name.split_once('/').unwrap_or(("", &subject.name));
        let mut about = crate::FindingSubject::named(&subject.kind, name)
            .in_mesh(&subject.mesh)
            .in_zone(zone);
        namespace.clone_into(&mut about.namespace);
        CheckFinding::new(CheckStatus::Failed, format!("Zone {zone}: {message}"), advice).about(about)
    };
    let mut found: Vec<CheckFinding> = invalid(evidence).into_iter().map(finding).collect();
    for (reason, what) in [
        (EventReason::ObjectsUnreadable, "Kubernetes objects could not be read"),
        (EventReason::ResourceRefused, "zone sync refused resources"),
    ] {
        let is_of_zone = |event: &&StoredEvent| event.reason == reason.name() && event.subject.kind == Kind::Zone.name();
        let events = evidence.object_events.iter().filter(is_of_zone);
        let zones: std::collections::BTreeSet<&str> = events.map(|event| event.subject.name.as_str()).collect();
        if !zones.is_empty() {
            let message = format!(
                "In the last minutes, {what}, so some changes may be missing: zone {}",
                listed(zones)
            );
            let advice = format!("`ursactl events --reason {}` says which", reason.name());
            found.push(CheckFinding::new(CheckStatus::Warning, message, advice));
        }
    }
    found
}

/// Returns the newest event of each object that is still invalid.
fn invalid(evidence: &IncidentEvidence) -> Vec<&StoredEvent> {
    let is_relevant = |event: &&StoredEvent| {
        // Leave out the kinds whose events only administrators may read.
        let is_public = event.subject.kind.parse::<Kind>().is_ok_and(|kind| !kind.descriptor().admin_only);
        let is_in_mesh = event.subject.mesh.is_empty() || evidence.mesh.as_ref().is_none_or(|mesh| *mesh == event.subject.mesh);
        let reasons = [EventReason::ObjectInvalid, EventReason::ObjectCorrected].map(EventReason::name);
        is_public && is_in_mesh && reasons.contains(&event.reason.as_str())
    };
    let mut events: Vec<&StoredEvent> = evidence.object_events.iter().filter(is_relevant).collect();
    events.sort_by_key(|event| Reverse((event.time, event.id)));
    let mut objects = HashSet::new();
    events.retain(|event| objects.insert((&event.zone, &event.subject)) && event.reason == EventReason::ObjectInvalid.name());
    events
}

#[cfg(test)]
mod tests {
    use ursa_state::events::EventSubject;

    use super::*;
    use crate::{
        check,
        why::tests::{Mesh, NOW},
    };

    fn verdicts(mesh: Option<&str>, events: &[(EventReason, &str, EventSubject)]) -> Vec<CheckStatus> {
        let mut evidence = IncidentEvidence::new(Mesh::new().catalog(), None, mesh, NOW);
        evidence
            .object_events
            .extend((1..).zip(events).map(|(id, (reason, zone, subject))| StoredEvent {
                id,
                time: NOW,
                first: NOW,
                count: 1,
                severity: reason.severity(),
                reason: reason.name().into(),
                subject: subject.clone(),
                zone: (*zone).into(),
                node: 1,
                revision: None,
                message: format!("text {id}"),
                details: None,
            }));
        let checks = check::of(&evidence).checks.into_iter().filter(|check| check.check == "objects");
        checks.map(|check| check.finding.verdict).collect()
    }

    #[test]
    fn invalid_policy_fails_the_check_until_its_zone_reports_a_fix() {
        let event = |reason, zone| {
            (
                reason,
                zone,
                EventSubject::named(Kind::MeshTrafficPermission, "default", "shop/block"),
            )
        };
        let (invalid, corrected) = (
            event(EventReason::ObjectInvalid, "east"),
            event(EventReason::ObjectCorrected, "east"),
        );
        assert_eq!(verdicts(None, &[invalid.clone(), invalid.clone()]), [CheckStatus::Failed]);
        assert_eq!(verdicts(None, &[invalid.clone(), corrected.clone()]), []);
        assert_eq!(verdicts(None, &[corrected, invalid.clone()]), [CheckStatus::Failed]);
        let elsewhere = event(EventReason::ObjectCorrected, "west");
        assert_eq!(verdicts(Some("default"), &[invalid.clone(), elsewhere]), [CheckStatus::Failed]);
        assert_eq!(verdicts(Some("other"), &[invalid]), []);
    }

    #[test]
    fn unreadable_objects_and_refusals_of_zone_sync_warn() {
        let of_zone =
            [EventReason::ObjectsUnreadable, EventReason::ResourceRefused].map(|reason| (reason, "east", EventSubject::zone("east")));
        assert_eq!(verdicts(None, &of_zone), [CheckStatus::Warning; 2]);
        let others = [
            (
                EventReason::ResourceRefused,
                "east",
                EventSubject::named(Kind::MeshService, "default", "web"),
            ),
            (
                EventReason::ObjectInvalid,
                "east",
                EventSubject::named(Kind::Secret, "default", "a/b"),
            ),
        ];
        assert_eq!(verdicts(None, &others), []);
    }
}
