//! Tracks the machines of a fleet, which is a group of machines that all enrol with one token. The token has a limited number of slots
//! (`place` in the code), and each machine occupies one. This module finds which machine occupies each slot, and which machines have
//! disappeared. It does no I/O.
//!
//! A slot is stored as an Enrolment resource named `ID-NUMBER`. The Enrolment's label [`MACHINE`] names the machine that occupies the slot.
//! The machine's credential and its Dataplanes contain the same name. Invariant: a credential is accepted only while its machine occupies
//! the slot. So deleting or reassigning a slot revokes the credential.

use std::{collections::BTreeSet, time::Duration};

use ursa_model::{Kind, Resource, ResourceKey, Timestamp};
use ursa_state::{PutOp, Revision, StoreView, WriteOp, WritePrecondition};

/// Label that identifies a fleet machine, on its Enrolment and on its Dataplanes. The value is the Enrolment's name, a dot and a random
/// text.
pub const MACHINE: &str = "ursa.io/machine";
/// Label by which a machine finds its Enrolment again if the enrolment response was lost. The label is removed when the machine has
/// connected.
pub const INSTALLATION: &str = "ursa.io/installation";
/// Label on an Enrolment whose machine has no Dataplane. The value is the time when the absence was first noticed, in seconds since 1970.
pub const ABSENT_SINCE: &str = "ursa.io/absent-since";

/// If a token has reached its machine limit, a new machine may replace a machine that has been absent for this long.
pub const REPLACED_AFTER: Duration = Duration::from_secs(3600);
/// A machine's Enrolment is deleted after the machine has been absent for this long.
pub const REMOVED_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);

/// Whether the machine's Enrolment still exists and names this machine. Only then is the machine's credential valid.
pub fn is_enrolled_machine(view: &StoreView, machine: &str) -> bool {
    let key = machine
        .rsplit_once('.')
        .and_then(|(place, _)| ResourceKey::new(Kind::Enrolment, "", place).ok());
    key.and_then(|key| view.get(&key))
        .is_some_and(|place| place.label(MACHINE) == Some(machine))
}

/// The machines that have a Dataplane.
pub fn present(view: &StoreView) -> BTreeSet<&str> {
    view.list(Kind::Dataplane)
        .filter_map(|dataplane| dataplane.label(MACHINE))
        .collect()
}

/// Returns how long ago the Enrolment `place` got the label that marks its machine as absent, or `None` if it has no such label. The
/// machine may have returned since then: see [`present`].
pub fn absent_for(place: &Resource, now: Timestamp) -> Option<Duration> {
    let since: u64 = place.label(ABSENT_SINCE)?.parse().ok()?;
    Some(Duration::from_secs((now.0 / 1000).saturating_sub(since)))
}

/// Whether any machine's Enrolment may have been deleted or reassigned after `revision`.
pub fn has_revoked_since(view: &StoreView, revision: Revision) -> bool {
    let Ok(revisions) = view.changes_since(revision) else { return true };
    let before = revisions
        .flat_map(|revision| &revision.changes)
        .filter_map(|change| change.before.as_ref());
    let mut machines = before
        .filter(|before| before.kind() == Kind::Enrolment)
        .filter_map(|place| place.label(MACHINE));
    machines.any(|machine| !is_enrolled_machine(view, machine))
}

/// Returns the operations that clean up fleets. They mark absent machines, delete the Enrolments of machines that stay absent, and delete
/// the Dataplanes of machines without an Enrolment. Deleting a Dataplane closes its proxy's stream.
pub fn upkeep(view: &StoreView, now: Timestamp) -> Vec<WriteOp> {
    let delete = |resource: &Resource| WriteOp::Delete {
        key: resource.key.clone(),
        expect: WritePrecondition::Version(resource.version),
    };
    let present = present(view);
    let places = view.list(Kind::Enrolment).filter_map(|place| {
        let mut labels = place.labels.clone();
        match (present.contains(place.label(MACHINE)?), absent_for(place, now)) {
            (true, _) => labels.retain(|key, _| key != ABSENT_SINCE && key != INSTALLATION),
            (false, None) => drop(labels.insert(ABSENT_SINCE.to_owned(), (now.0 / 1000).to_string())),
            (false, Some(absent)) => return (absent >= REMOVED_AFTER).then(|| delete(place)),
        }
        (labels != place.labels).then(|| {
            WriteOp::Put(PutOp {
                key: place.key.clone(),
                labels,
                spec: place.spec.to_value(),
                status: None,
                owner: None,
                expect: WritePrecondition::Version(place.version),
            })
        })
    });
    let revoked = view
        .list(Kind::Dataplane)
        .filter(|dataplane| dataplane.label(MACHINE).is_some_and(|machine| !is_enrolled_machine(view, machine)));
    places.chain(revoked.map(|dataplane| delete(dataplane))).collect()
}
