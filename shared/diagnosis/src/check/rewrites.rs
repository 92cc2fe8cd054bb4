//! Finds resources that are rewritten all the time, in the store's history. Two writers that undo each other's changes load every zone,
//! and push the revisions to roll back to out of the history.
//!
//! | resource | counts as rewritten after |
//! |---|---|
//! | a control plane writes it, and it keeps returning to the same few versions | 5 writes in each 10 s of the last minute |
//! | any other | 30 writes in each of the last 10 minutes |
//!
//! Pods that come and go change their MeshService often. So a MeshService must always return to the same few versions, and a change of the
//! status alone counts only in a zone whose Dataplanes have not changed.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use ursa_model::{Kind, Resource, ResourceKey, Timestamp, labels::MANAGED_BY};
use ursa_state::{KeyFilter, LogEntry, StoreView};

use crate::{CheckFinding, CheckStatus, IncidentEvidence};

/// A rate of writes that lasts: at least `writes` in each of the newest `intervals`.
struct Rate {
    writes: usize,
    intervals: u64,
    /// The length of one interval, in milliseconds.
    length: u64,
}

const OF_CONTROL_PLANE: Rate = Rate {
    writes: 5,
    intervals: 6,
    length: 10_000,
};
const OF_ANYBODY: Rate = Rate {
    writes: 30,
    intervals: 10,
    length: MINUTE,
};
const MINUTE: u64 = 60_000;
/// Maximum number of revisions that are read. It covers ten minutes at 33 revisions a second.
const MAX_REVISIONS: usize = 20_000;
/// Maximum number of resources whose versions are compared. The most written ones come first.
const MAX_COMPARED: usize = 20;
/// Number of a resource's newest versions that are compared.
const SAMPLED: usize = 16;
/// Maximum number of different versions among the sampled ones, if a resource returns to the same few.
const FEW: usize = 4;

impl Rate {
    /// Whether `writes` reach this rate. An interval that ends before `known_from` counts as reached.
    fn is_reached(&self, writes: &[&LogEntry], now: Timestamp, known_from: u64) -> bool {
        (0..self.intervals).all(|back| {
            let is_in = |write: &&&LogEntry| now.0.saturating_sub(write.at.0) / self.length == back;
            now.0.saturating_sub(back * self.length) < known_from || writes.iter().filter(is_in).count() >= self.writes
        })
    }
}

pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let (view, now) = (&evidence.catalog.durable, evidence.now);
    let past = view.past();
    let since = Timestamp(now.0.saturating_sub(OF_ANYBODY.intervals * OF_ANYBODY.length));
    let is_in_mesh = |key: &ResourceKey| {
        evidence
            .mesh
            .as_deref()
            .is_none_or(|mesh| key.mesh().is_empty() || key.mesh() == mesh)
    };
    let log = past.revision_at(since).and_then(|from| {
        let from = from.unwrap_or(past.oldest());
        past.log(from, view.revision(), KeyFilter::Matching(&is_in_mesh), true, MAX_REVISIONS)
    });
    let log = match log {
        Ok(log) => log,
        Err(why) => {
            return vec![CheckFinding::new(
                CheckStatus::Unknown,
                format!("Rewritten resources are not known: {why}"),
                "",
            )];
        }
    };
    let known_from = log.last().filter(|_| log.len() == MAX_REVISIONS).map_or(0, |oldest| oldest.at.0);
    let mut by_key = BTreeMap::<&ResourceKey, Vec<&LogEntry>>::new();
    for entry in &log {
        entry.changes.iter().for_each(|(key, _)| by_key.entry(key).or_default().push(entry));
    }
    let is_recent = |write: &&LogEntry| now.0.saturating_sub(write.at.0) < MINUTE;
    let has_churn =
        |(key, writes): (&&ResourceKey, &Vec<&LogEntry>)| key.kind() == Kind::Dataplane && writes.first().is_some_and(is_recent);
    let counts_status = evidence.here.is_some() && !by_key.iter().any(has_churn);
    let mut busy: Vec<_> = by_key.iter().filter(|(_, writes)| writes.len() >= SAMPLED).collect();
    busy.retain(|(_, writes)| OF_CONTROL_PLANE.is_reached(writes, now, known_from) || OF_ANYBODY.is_reached(writes, now, 0));
    busy.sort_by_key(|(_, writes)| Reverse(writes.len()));
    let judge = |(key, writes): (&&ResourceKey, &Vec<&LogEntry>)| {
        let versions = Versions::of(view, key, writes, counts_status)?;
        let is_generated = versions.newest.label(MANAGED_BY).is_some() || writes.iter().all(|write| write.actor.is_empty());
        let is_loop = match versions.are_few {
            true => is_generated || OF_ANYBODY.is_reached(writes, now, 0),
            false => key.kind() != Kind::MeshService && OF_ANYBODY.is_reached(writes, now, 0),
        };
        is_loop.then(|| finding(&versions.newest, writes.iter().copied().filter(is_recent).count(), evidence))
    };
    busy.into_iter().take(MAX_COMPARED).filter_map(judge).collect()
}

/// The newest versions of a resource that changes with most of its writes.
struct Versions {
    newest: Arc<Resource>,
    are_few: bool,
}

impl Versions {
    /// Compares the versions that the newest `writes` have stored. Returns `None` if most of these writes changed nothing that counts.
    fn of(view: &StoreView, key: &ResourceKey, writes: &[&LogEntry], counts_status: bool) -> Option<Self> {
        let read = |write: &&LogEntry| view.past().get(key, write.revision).ok();
        let sampled: Vec<Option<Arc<Resource>>> = writes.iter().take(SAMPLED).map(read).collect::<Option<_>>()?;
        let content = |one: &'_ Arc<Resource>| (one.labels.clone(), one.spec.clone(), one.status.clone().filter(|_| counts_status));
        let mut changed: Vec<_> = sampled.iter().map(|version| version.as_ref().map(content)).collect();
        changed.dedup();
        let is_new = |(index, version): &(usize, _)| !changed.iter().take(*index).any(|earlier| earlier == *version);
        let different = changed.iter().enumerate().filter(is_new).count();
        Some(Self {
            newest: sampled.into_iter().flatten().next().filter(|_| changed.len() * 2 > SAMPLED)?,
            are_few: different <= FEW,
        })
    }
}

fn finding(resource: &Resource, writes: usize, evidence: &IncidentEvidence) -> CheckFinding {
    let kind = resource.kind();
    let mut title = match kind.descriptor().admin_only {
        true => format!("One {kind}"),
        false => format!("{kind} {}", resource.display_name()),
    };
    if let Some(zone) = resource.zone().filter(|zone| evidence.here.as_deref() != Some(*zone)) {
        title += &format!(" of zone {zone}");
    }
    CheckFinding::new(
        CheckStatus::Warning,
        format!("{title} is rewritten all the time: {writes} times in the last minute. This pushes older revisions out of the history"),
        "`ursactl history` shows who writes it. Stop one of the writers that undo each other's changes",
    )
    .about(crate::FindingSubject::of(resource))
}

#[cfg(test)]
mod tests;
