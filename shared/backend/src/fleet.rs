//! The places of fleets: which machine holds each, and when a machine has vanished. Pure.
//!
//! A place is the Enrolment `ID-NUMBER`. Its label [`MACHINE`] names the machine that holds it. The machine's credential and its Dataplanes have the
//! same name in them.
//! Invariant: a credential is accepted only while its machine holds the place. So a place that is deleted or given away revokes it.

use std::{collections::BTreeSet, time::Duration};

use ursa_model::{Kind, Resource, ResourceKey, Timestamp};
use ursa_state::{Expect, Op, Put, Revision, View};

/// Label of a place and of its machine's Dataplanes. The value is the place's name, a dot and a random text.
pub const MACHINE: &str = "ursa.io/machine";
/// Label by which a machine finds its place again if the answer was lost. It is removed when the machine has connected.
pub const INSTALLATION: &str = "ursa.io/installation";
/// Label of a place whose machine has no Dataplane: since when, in seconds since 1970.
pub const ABSENT_SINCE: &str = "ursa.io/absent-since";

/// If all places are taken, a new machine gets the place of one that has been absent for this long.
pub const REPLACED_AFTER: Duration = Duration::from_secs(3600);
/// The place of a machine that has been absent for this long is deleted.
pub const REMOVED_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);

/// Whether this machine holds its place, so that its credential is valid.
pub fn holds_place(view: &View, machine: &str) -> bool {
    let key = machine
        .rsplit_once('.')
        .and_then(|(place, _)| ResourceKey::new(Kind::Enrolment, "", place).ok());
    key.and_then(|key| view.get(&key))
        .is_some_and(|place| place.label(MACHINE) == Some(machine))
}

/// The machines that have a Dataplane.
pub fn present(view: &View) -> BTreeSet<&str> {
    view.list(Kind::Dataplane)
        .filter_map(|dataplane| dataplane.label(MACHINE))
        .collect()
}

/// How long the machine of a place has been marked as absent. It may have returned since: see [`present`].
pub fn absent_for(place: &Resource, now: Timestamp) -> Option<Duration> {
    let since: u64 = place.label(ABSENT_SINCE)?.parse().ok()?;
    Some(Duration::from_secs((now.0 / 1000).saturating_sub(since)))
}

/// Whether a machine may have lost its place after this revision.
pub fn has_revoked_since(view: &View, revision: Revision) -> bool {
    let Ok(revisions) = view.changes_since(revision) else { return true };
    let before = revisions
        .flat_map(|revision| &revision.changes)
        .filter_map(|change| change.before.as_ref());
    let mut machines = before
        .filter(|before| before.kind() == Kind::Enrolment)
        .filter_map(|place| place.label(MACHINE));
    machines.any(|machine| !holds_place(view, machine))
}

/// Returns the ops that mark which machines are absent, delete the places of those that stay away, and delete the Dataplanes of machines without a
/// place. A deleted Dataplane ends its proxy's stream.
pub fn upkeep(view: &View, now: Timestamp) -> Vec<Op> {
    let delete = |resource: &Resource| Op::Delete {
        key: resource.key.clone(),
        expect: Expect::Version(resource.version),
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
            Op::Put(Put {
                key: place.key.clone(),
                labels,
                spec: place.spec.to_value(),
                status: None,
                owner: None,
                expect: Expect::Version(place.version),
            })
        })
    });
    let revoked = view
        .list(Kind::Dataplane)
        .filter(|dataplane| dataplane.label(MACHINE).is_some_and(|machine| !holds_place(view, machine)));
    places.chain(revoked.map(|dataplane| delete(dataplane))).collect()
}
