//! Derives events from the committed changes of the store. It reports created, changed and removed resources, and the steps of rollouts, CA
//! rotations and drains. It also reports a MeshIdentity that cannot issue certificates.
//!
//! Every change is reported once, also across restarts, unless its revision was compacted meanwhile. Events contain the names of resources, but not their
//! content. Many changes of one kind become one event, if they are in one revision or follow each other very closely. So a script that
//! writes thousands of resources does not push all other events out of the node's database.

use std::{collections::BTreeMap, time::Duration};

use futures::future::BoxFuture;
use ursa_model::{
    Kind, Labels, Resource, Timestamp,
    kind::{
        ca_rotation::CaRotation,
        mesh_identity::MeshIdentityStatus,
        rollout::{RolloutPhase, RolloutStatus},
    },
};
use ursa_rollout::drain::{self, ZoneDrain};
use ursa_runtime::{CancellationToken, lease::Deadline};
use ursa_state::{
    ResourceChange, RevisionChanges,
    events::{EventReason, EventRecorder, EventSubject, NewEvent},
};
use ursa_store::{Store, local::events::EventLog};

/// If one revision has at least this many changes of one kind, they are reported as a single event.
const MANY: usize = 20;
/// When many changes are reported as a single event, the event lists this many resource names.
const NAMED: usize = 5;
/// Minimum time between two looks at the store. Changes that follow each other closely then share one write to the node's database.
const GATHER: Duration = Duration::from_millis(100);
/// If one look at the store finds at least this many changes of one kind within a second, they are reported as a single event.
const BURST: usize = 50;
/// Prefix of the labels that control planes write for each other.
const OURS: &str = "ursa.io/";

/// Reports the events of each new revision, until cancelled.
pub(super) fn watch(store: Store, log: EventLog, recorder: EventRecorder, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut views, start) = (store.subscribe(), Timestamp::now());
        let (mut told, since) = match log.told().await {
            Ok(Some(told)) => (told, Timestamp::default()),
            // On the first start with events enabled, do not report earlier changes.
            _ => (0, start),
        };
        loop {
            let view = views.borrow_and_update().clone();
            if view.revision() > told {
                // Start no earlier than the oldest revision that the store still has. Older revisions were compacted, so their changes
                // cannot be reported.
                let from = told.max(view.floor());
                let changes = view.changes_since(from).into_iter().flatten();
                let found = changes.filter(|changes| changes.at >= since).flat_map(|changes| reports(changes));
                merge_bursts(found.collect()).into_iter().for_each(|report| recorder.record(report));
                told = view.revision();
            }
            drop(view);
            let next = async {
                Deadline::after(GATHER).passed().await;
                views.changed().await
            };
            let Some(Ok(())) = cancel.run_until_cancelled(next).await else {
                return;
            };
        }
    })
}

/// Derives the events of one revision.
fn reports(changes: &RevisionChanges) -> Vec<NewEvent> {
    let mut groups: BTreeMap<(Kind, &str), (EventReason, Vec<&ResourceChange>)> = BTreeMap::new();
    for change in &changes.changes {
        if let Some(reason) = reason(change) {
            let group = groups.entry((change.key.kind(), reason.name()));
            group.or_insert_with(|| (reason, Vec::new())).1.push(change);
        }
    }
    let mut found = Vec::new();
    for ((kind, _), (reason, group)) in groups {
        let did = verb(reason).unwrap_or_default();
        if group.len() < MANY {
            let one = |change: &&ResourceChange| {
                NewEvent::new(reason, EventSubject::from(&change.key), format!("it was {did}")).in_zone(zone(change))
            };
            found.extend(group.iter().map(one));
            continue;
        }
        let names: Vec<&str> = group.iter().take(NAMED).map(|change| change.key.name()).collect();
        let message = format!("{} were {did} at once, among them {}", group.len(), names.join(", "));
        found.push(NewEvent::new(reason, EventSubject::named(kind, "", ""), message));
    }
    found.extend(changes.changes.iter().filter_map(not_issued));
    found.extend(changes.changes.iter().filter_map(rollout_step));
    found.extend(changes.changes.iter().filter_map(rotation_step));
    found.extend(changes.changes.iter().filter_map(drain_step));
    for report in &mut found {
        (report.at, report.revision) = (changes.at, Some(changes.revision));
    }
    found
}

/// Returns the word for the change of a resource, or `None` for any other reason.
fn verb(reason: EventReason) -> Option<&'static str> {
    match reason {
        EventReason::ResourceCreated => Some("created"),
        EventReason::ResourceChanged => Some("changed"),
        EventReason::ResourceRemoved => Some("removed"),
        _ => None,
    }
}

/// Replaces each burst of changes with one report, which has the place, the time and the revision of the last change.
fn merge_bursts(all: Vec<NewEvent>) -> Vec<NewEvent> {
    let first = all.first().map_or(0, |report| report.at.0);
    let burst_of = |report: &NewEvent| {
        let did = verb(report.reason).filter(|_| !report.subject.name.is_empty())?;
        Some((report.at.0.saturating_sub(first) / 1000, report.subject.kind.clone(), did))
    };
    let mut sizes: BTreeMap<_, usize> = BTreeMap::new();
    all.iter()
        .filter_map(burst_of)
        .for_each(|burst| *sizes.entry(burst).or_default() += 1);
    let mut names: BTreeMap<_, Vec<String>> = BTreeMap::new();
    let merge = |mut report: NewEvent| {
        let sized = burst_of(&report).and_then(|burst| Some((*sizes.get(&burst)?, burst)));
        let Some((size, burst @ (_, _, did))) = sized.filter(|(size, _)| *size >= BURST) else {
            return Some(report);
        };
        let names = names.entry(burst).or_default();
        names.push(std::mem::take(&mut report.subject.name));
        if names.len() < size {
            return None;
        }
        names.truncate(NAMED);
        report.message = format!("{size} were {did} within a second, among them {}", names.join(", "));
        (report.subject.mesh, report.zone) = Default::default();
        Some(report)
    };
    all.into_iter().filter_map(merge).collect()
}

fn zone(change: &ResourceChange) -> &str {
    let resource = change.after.as_ref().or(change.before.as_ref());
    resource.and_then(|resource| resource.zone()).unwrap_or_default()
}

/// Returns the event reason for a change. Returns `None` for read-only and internal kinds, and for Dataplanes, whose proxies have their own events.
fn reason(change: &ResourceChange) -> Option<EventReason> {
    let descriptor = change.key.kind().descriptor();
    if descriptor.internal || descriptor.read_only || change.key.kind() == Kind::Dataplane {
        return None;
    }
    match (&change.before, &change.after) {
        (None, Some(_)) => Some(EventReason::ResourceCreated),
        (Some(_), None) => Some(EventReason::ResourceRemoved),
        (Some(before), Some(after)) if before.spec != after.spec || labels(before) != labels(after) => Some(EventReason::ResourceChanged),
        _ => None,
    }
}

/// Returns the resource's labels, except those with the internal prefix `ursa.io/`.
fn labels(resource: &Resource) -> Labels {
    let theirs = resource.labels.iter().filter(|(name, _)| !name.starts_with(OURS));
    theirs.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns an event if the change gives a MeshIdentity a new reason, in its status, why it cannot issue certificates.
fn not_issued(change: &ResourceChange) -> Option<NewEvent> {
    let why = |resource: &Resource| {
        let status: MeshIdentityStatus = resource.status().ok()?;
        let ready = status.conditions.into_iter().find(|condition| condition.kind == "Ready");
        ready.filter(|ready| ready.status == "False").map(|ready| ready.message)
    };
    let after = change.after.as_ref().filter(|after| after.kind() == Kind::MeshIdentity)?;
    let now = why(after)?;
    if change.before.as_ref().and_then(|before| why(before)).as_ref() == Some(&now) {
        return None;
    }
    Some(NewEvent::new(EventReason::CertificateNotIssued, EventSubject::from(&change.key), now).in_zone(zone(change)))
}

/// Returns an event if the change gives a Rollout a new status message.
fn rollout_step(change: &ResourceChange) -> Option<NewEvent> {
    let status = |resource: &Resource| Some((resource.create_revision, resource.status::<RolloutStatus>().ok()?));
    let (created, now) = status(change.after.as_ref().filter(|after| after.kind() == Kind::Rollout)?)?;
    let before = change.before.as_deref().and_then(status);
    if before.is_some_and(|(earlier, before)| earlier == created && before.message == now.message) {
        return None;
    }
    let reason = match now.phase {
        RolloutPhase::Running => EventReason::RolloutProgressed,
        RolloutPhase::Paused => EventReason::RolloutPaused,
        RolloutPhase::Succeeded => EventReason::RolloutSucceeded,
        RolloutPhase::TakenBack => EventReason::RolloutTakenBack,
        RolloutPhase::Aborted => EventReason::RolloutAborted,
    };
    Some(NewEvent::new(reason, EventSubject::from(&change.key), now.message))
}

/// Returns an event if the change is a step of a CaRotation.
fn rotation_step(change: &ResourceChange) -> Option<NewEvent> {
    let rotation: CaRotation = change
        .after
        .as_ref()
        .filter(|after| after.kind() == Kind::CaRotation)?
        .spec()
        .ok()?;
    Some(NewEvent::new(
        EventReason::CaRotationProgressed,
        EventSubject::from(&change.key),
        rotation.describe(),
    ))
}

/// Returns an event if the change is a step of a zone's drain.
fn drain_step(change: &ResourceChange) -> Option<NewEvent> {
    let ZoneDrain { zone, record, .. } = ZoneDrain::of(change.after.as_ref()?)?;
    let reason = match record.phase {
        drain::DrainPhase::Draining | drain::DrainPhase::Undraining => EventReason::DrainProgressed,
        drain::DrainPhase::Drained => EventReason::ZoneDrained,
        drain::DrainPhase::Undrained => EventReason::ZoneUndrained,
        drain::DrainPhase::Paused => EventReason::DrainPaused,
        drain::DrainPhase::RolledBack => EventReason::DrainRolledBack,
    };
    Some(NewEvent::new(reason, EventSubject::zone(&zone), record.message).in_zone(&zone))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};
    use ursa_model::ResourceKey;

    use super::*;

    fn resource(kind: Kind, name: &str, spec: Value) -> Resource {
        let mesh = if kind == Kind::Zone { "" } else { "default" };
        Resource {
            created: Timestamp(1),
            modified: Timestamp(1),
            ..Resource::unstored(ResourceKey::new(kind, mesh, name).unwrap(), Labels::new(), spec)
        }
    }

    fn told(changes: Vec<(Option<Resource>, Option<Resource>)>) -> Vec<(&'static str, String, String)> {
        let changes = changes.into_iter().map(|(before, after)| ResourceChange {
            key: after.as_ref().or(before.as_ref()).unwrap().key.clone(),
            before: before.map(Arc::new),
            after: after.map(Arc::new),
        });
        let revision = RevisionChanges {
            revision: 7,
            at: Timestamp(5),
            global: None,
            actor: "somebody".to_owned(),
            changes: changes.collect(),
        };
        let reports = reports(&revision);
        assert!(reports.iter().all(|report| (report.at, report.revision) == (Timestamp(5), Some(7))));
        let shown = reports
            .into_iter()
            .map(|report| (report.reason.name(), report.subject.name, report.message));
        shown.collect()
    }

    #[test]
    fn revision_emits_created_changed_and_removed_events() {
        let timeout = |name: &str, n: u32| Some(resource(Kind::MeshTimeout, name, json!({ "n": n })));
        let mut relabelled = timeout("b", 1);
        relabelled
            .as_mut()
            .unwrap()
            .labels
            .insert("ursa.io/stream".to_owned(), "x".to_owned());
        let secret = Some(resource(Kind::Secret, "key", json!({ "data": "c2VjcmV0" })));
        let all = told(vec![
            (None, timeout("a", 1)),
            (timeout("b", 1), relabelled),
            (timeout("c", 1), timeout("c", 2)),
            (timeout("d", 1), None),
            (None, secret),
            (None, Some(resource(Kind::Dataplane, "dp", json!({})))),
        ]);
        let all: Vec<(&str, &str)> = all.iter().map(|(reason, name, _)| (*reason, name.as_str())).collect();
        assert_eq!(
            all,
            [
                ("ResourceCreated", "key"),
                ("ResourceChanged", "c"),
                ("ResourceCreated", "a"),
                ("ResourceRemoved", "d")
            ]
        );
        let many = (0..30).map(|n| (None, timeout(&format!("t{n:02}"), 1))).collect();
        let many = told(many);
        assert_eq!(
            (many.len(), many[0].2.as_str()),
            (1, "30 were created at once, among them t00, t01, t02, t03, t04")
        );
    }

    #[test]
    fn burst_of_changes_of_one_kind_is_merged_into_one_event() {
        let at = |n: usize, step: u64, reason, kind| NewEvent {
            at: Timestamp(n as u64 * step),
            ..NewEvent::new(reason, EventSubject::named(kind, "default", &format!("r{n}")), "").at_revision(n as u64)
        };
        let changes = |count, step| Vec::from_iter((0..count).map(|n| at(n, step, EventReason::ResourceChanged, Kind::Secret)));
        assert_eq!(merge_bursts(changes(BURST - 1, 1)).len(), BURST - 1);
        assert_eq!(
            merge_bursts(changes(200, 100)).len(),
            200,
            "a restarted node finds changes of a long time"
        );
        let mut mixed = changes(BURST, 1);
        mixed.insert(3, at(3, 1, EventReason::ResourceRemoved, Kind::Secret));
        mixed.insert(9, at(9, 1, EventReason::ResourceChanged, Kind::MeshTimeout));
        let merged = merge_bursts(mixed);
        assert_eq!(Vec::from_iter(merged.iter().map(|one| one.subject.name.as_str())), ["r3", "r9", ""]);
        assert_eq!(merged[2].message, "50 were changed within a second, among them r0, r1, r2, r3, r4");
        assert_eq!(merged[2].revision, Some(49), "a restart must not report them again");
    }

    #[test]
    fn failing_identity_emits_an_event_with_the_reason() {
        let identity = |ready: &str, message: &str| {
            let mut identity = resource(Kind::MeshIdentity, "identity", json!({}));
            identity.status = Some(json!({"conditions": [{"type": "Ready", "status": ready, "reason": "x", "message": message}]}).into());
            Some(identity)
        };
        let failed = || identity("False", "its CA has ended");
        assert_eq!(
            told(vec![(identity("True", ""), failed())]),
            [("CertificateNotIssued", "identity".to_owned(), "its CA has ended".to_owned())]
        );
        assert_eq!(told(vec![(failed(), failed()), (failed(), identity("True", ""))]), []);
    }
}
