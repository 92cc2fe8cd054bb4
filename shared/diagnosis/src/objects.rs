//! Checks that zones apply what users wrote: finds invalid and unreadable Kubernetes objects, and resources that zone sync refuses.
//!
//! The input is events. Their reason, zone and subject decide, and their message is only shown.

use std::{cmp::Reverse, collections::HashSet};

use ursa_model::Kind;
use ursa_state::events::{Event, Reason};

use crate::{Evidence, Finding, Verdict, listed};

/// The reasons of [`Evidence::object_events`], each with the age in milliseconds up to which an event counts. While a problem lasts, a zone
/// repeats its event every minute, and zone sync sends a refused resource again at least every five minutes.
pub const OBJECT_EVENTS: [(Reason, u64); 4] = [
    (Reason::ObjectInvalid, 150_000),
    (Reason::ObjectCorrected, 150_000),
    (Reason::ObjectsUnreadable, 150_000),
    (Reason::ResourceRefused, 360_000),
];

/// Returns a failure for each invalid object, and a warning for the zones that cannot read objects or refuse resources.
pub(crate) fn findings(evidence: &Evidence) -> Vec<Finding> {
    let advice = "Correct or delete the object; `kubectl describe` shows its status";
    let finding = |Event {
                       zone, subject, message, ..
                   }: &Event| {
        let (namespace, name) = subject.name.split_once('/').unwrap_or(("", &subject.name));
        let mut about = crate::Subject::named(&subject.kind, name).in_mesh(&subject.mesh).in_zone(zone);
        namespace.clone_into(&mut about.namespace);
        Finding::new(Verdict::Failed, format!("Zone {zone}: {message}"), advice).about(about)
    };
    let mut found: Vec<Finding> = invalid(evidence).into_iter().map(finding).collect();
    for (reason, what) in [
        (Reason::ObjectsUnreadable, "Kubernetes objects could not be read"),
        (Reason::ResourceRefused, "zone sync refused resources"),
    ] {
        let is_of_zone = |event: &&Event| event.reason == reason.name() && event.subject.kind == Kind::Zone.name();
        let events = evidence.object_events.iter().filter(is_of_zone);
        let zones: std::collections::BTreeSet<&str> = events.map(|event| event.subject.name.as_str()).collect();
        if !zones.is_empty() {
            let message = format!(
                "In the last minutes, {what}, so some changes may be missing: zone {}",
                listed(zones)
            );
            let advice = format!("`ursactl events --reason {}` says which", reason.name());
            found.push(Finding::new(Verdict::Warning, message, advice));
        }
    }
    found
}

/// Returns the newest event of each object that is still invalid.
fn invalid(evidence: &Evidence) -> Vec<&Event> {
    let is_relevant = |event: &&Event| {
        // Leave out the kinds whose events only administrators may read.
        let is_public = event.subject.kind.parse::<Kind>().is_ok_and(|kind| !kind.descriptor().admin_only);
        let is_in_mesh = event.subject.mesh.is_empty() || evidence.mesh.as_ref().is_none_or(|mesh| *mesh == event.subject.mesh);
        let reasons = [Reason::ObjectInvalid, Reason::ObjectCorrected].map(Reason::name);
        is_public && is_in_mesh && reasons.contains(&event.reason.as_str())
    };
    let mut events: Vec<&Event> = evidence.object_events.iter().filter(is_relevant).collect();
    events.sort_by_key(|event| Reverse((event.time, event.id)));
    let mut objects = HashSet::new();
    events.retain(|event| objects.insert((&event.zone, &event.subject)) && event.reason == Reason::ObjectInvalid.name());
    events
}

#[cfg(test)]
mod tests {
    use ursa_state::events::Subject;

    use super::*;
    use crate::{
        check,
        why::tests::{Mesh, NOW},
    };

    fn verdicts(mesh: Option<&str>, events: &[(Reason, &str, Subject)]) -> Vec<Verdict> {
        let mut evidence = Evidence::new(Mesh::new().catalog(), None, mesh, NOW);
        evidence
            .object_events
            .extend((1..).zip(events).map(|(id, (reason, zone, subject))| Event {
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
        let event = |reason, zone| (reason, zone, Subject::named(Kind::MeshTrafficPermission, "default", "shop/block"));
        let (invalid, corrected) = (event(Reason::ObjectInvalid, "east"), event(Reason::ObjectCorrected, "east"));
        assert_eq!(verdicts(None, &[invalid.clone(), invalid.clone()]), [Verdict::Failed]);
        assert_eq!(verdicts(None, &[invalid.clone(), corrected.clone()]), []);
        assert_eq!(verdicts(None, &[corrected, invalid.clone()]), [Verdict::Failed]);
        let elsewhere = event(Reason::ObjectCorrected, "west");
        assert_eq!(verdicts(Some("default"), &[invalid.clone(), elsewhere]), [Verdict::Failed]);
        assert_eq!(verdicts(Some("other"), &[invalid]), []);
    }

    #[test]
    fn unreadable_objects_and_refusals_of_zone_sync_warn() {
        let of_zone = [Reason::ObjectsUnreadable, Reason::ResourceRefused].map(|reason| (reason, "east", Subject::zone("east")));
        assert_eq!(verdicts(None, &of_zone), [Verdict::Warning; 2]);
        let others = [
            (Reason::ResourceRefused, "east", Subject::named(Kind::MeshService, "default", "web")),
            (Reason::ObjectInvalid, "east", Subject::named(Kind::Secret, "default", "a/b")),
        ];
        assert_eq!(verdicts(None, &others), []);
    }
}
