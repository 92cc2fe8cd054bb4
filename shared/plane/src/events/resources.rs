//! Derives events from the committed changes of the store. It reports created, changed and removed resources, and the steps of rollouts, CA
//! rotations and drains. It also reports a MeshIdentity that cannot issue certificates.
//!
//! Every change is reported once, also across restarts, unless its revision was compacted meanwhile. Events contain the names of resources, but not their
//! content. Many changes of one kind in one revision become one event.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use ursa_model::{
    Kind, Labels, Resource, Timestamp,
    kind::{
        ca_rotation::CaRotation,
        mesh_identity::MeshIdentityStatus,
        rollout::{Phase, RolloutStatus},
    },
};
use ursa_rollout::drain::{self, Drain};
use ursa_runtime::CancellationToken;
use ursa_state::{
    Change, RevisionChanges,
    events::{Reason, Recorder, Report, Subject},
};
use ursa_store::{Store, local::events::EventLog};

/// If one revision has at least this many changes of one kind, they are reported as a single event.
const MANY: usize = 20;
/// When many changes are reported as a single event, the event lists this many resource names.
const NAMED: usize = 5;
/// Prefix of the labels that control planes write for each other.
const OURS: &str = "ursa.io/";

/// Reports the events of each new revision, until cancelled.
pub(super) fn watch(store: Store, log: EventLog, recorder: Recorder, cancel: CancellationToken) -> BoxFuture<'static, ()> {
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
                for changes in changes.filter(|changes| changes.at >= since) {
                    reports(changes).into_iter().for_each(|report| recorder.record(report));
                }
                told = view.revision();
            }
            drop(view);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                changed = views.changed() => if changed.is_err() { return },
            }
        }
    })
}

/// Derives the events of one revision.
fn reports(changes: &RevisionChanges) -> Vec<Report> {
    let mut groups: BTreeMap<(Kind, &str), (Reason, Vec<&Change>)> = BTreeMap::new();
    for change in &changes.changes {
        if let Some(reason) = reason(change) {
            let group = groups.entry((change.key.kind(), reason.name()));
            group.or_insert_with(|| (reason, Vec::new())).1.push(change);
        }
    }
    let mut found = Vec::new();
    for ((kind, _), (reason, group)) in groups {
        let did = match reason {
            Reason::ResourceCreated => "created",
            Reason::ResourceRemoved => "removed",
            _ => "changed",
        };
        if group.len() < MANY {
            let one = |change: &&Change| Report::new(reason, Subject::from(&change.key), format!("it was {did}")).in_zone(zone(change));
            found.extend(group.iter().map(one));
            continue;
        }
        let names: Vec<&str> = group.iter().take(NAMED).map(|change| change.key.name()).collect();
        let message = format!("{} were {did} at once, among them {}", group.len(), names.join(", "));
        found.push(Report::new(reason, Subject::named(kind, "", ""), message));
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

fn zone(change: &Change) -> &str {
    let resource = change.after.as_ref().or(change.before.as_ref());
    resource.and_then(|resource| resource.zone()).unwrap_or_default()
}

/// Returns the event reason for a change. Returns `None` for read-only and internal kinds, and for Dataplanes, whose proxies have their own events.
fn reason(change: &Change) -> Option<Reason> {
    let descriptor = change.key.kind().descriptor();
    if descriptor.internal || descriptor.read_only || change.key.kind() == Kind::Dataplane {
        return None;
    }
    match (&change.before, &change.after) {
        (None, Some(_)) => Some(Reason::ResourceCreated),
        (Some(_), None) => Some(Reason::ResourceRemoved),
        (Some(before), Some(after)) if before.spec != after.spec || labels(before) != labels(after) => Some(Reason::ResourceChanged),
        _ => None,
    }
}

/// Returns the resource's labels, except those with the internal prefix `ursa.io/`.
fn labels(resource: &Resource) -> Labels {
    let theirs = resource.labels.iter().filter(|(name, _)| !name.starts_with(OURS));
    theirs.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns an event if the change gives a MeshIdentity a new reason, in its status, why it cannot issue certificates.
fn not_issued(change: &Change) -> Option<Report> {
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
    Some(Report::new(Reason::CertificateNotIssued, Subject::from(&change.key), now).in_zone(zone(change)))
}

/// Returns an event if the change gives a Rollout a new status message.
fn rollout_step(change: &Change) -> Option<Report> {
    let status = |resource: &Resource| Some((resource.create_revision, resource.status::<RolloutStatus>().ok()?));
    let (created, now) = status(change.after.as_ref().filter(|after| after.kind() == Kind::Rollout)?)?;
    let before = change.before.as_deref().and_then(status);
    if before.is_some_and(|(earlier, before)| earlier == created && before.message == now.message) {
        return None;
    }
    let reason = match now.phase {
        Phase::Running => Reason::RolloutProgressed,
        Phase::Paused => Reason::RolloutPaused,
        Phase::Succeeded => Reason::RolloutSucceeded,
        Phase::TakenBack => Reason::RolloutTakenBack,
        Phase::Aborted => Reason::RolloutAborted,
    };
    Some(Report::new(reason, Subject::from(&change.key), now.message))
}

/// Returns an event if the change is a step of a CaRotation.
fn rotation_step(change: &Change) -> Option<Report> {
    let rotation: CaRotation = change
        .after
        .as_ref()
        .filter(|after| after.kind() == Kind::CaRotation)?
        .spec()
        .ok()?;
    Some(Report::new(
        Reason::CaRotationProgressed,
        Subject::from(&change.key),
        rotation.describe(),
    ))
}

/// Returns an event if the change is a step of a zone's drain.
fn drain_step(change: &Change) -> Option<Report> {
    let Drain { zone, record, .. } = Drain::of(change.after.as_ref()?)?;
    let reason = match record.phase {
        drain::Phase::Draining | drain::Phase::Undraining => Reason::DrainProgressed,
        drain::Phase::Drained => Reason::ZoneDrained,
        drain::Phase::Undrained => Reason::ZoneUndrained,
        drain::Phase::Paused => Reason::DrainPaused,
        drain::Phase::RolledBack => Reason::DrainRolledBack,
    };
    Some(Report::new(reason, Subject::zone(&zone), record.message).in_zone(&zone))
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
        let changes = changes.into_iter().map(|(before, after)| Change {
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
    fn what_a_revision_did() {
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
    fn an_identity_says_why_it_issues_nothing() {
        let identity = |ready: &str, message: &str| {
            let mut identity = resource(Kind::MeshIdentity, "identity", json!({}));
            identity.status = Some(json!({"conditions": [{"type": "Ready", "status": ready, "reason": "x", "message": message}]}));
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
