//! Remembers who has called whom, and in which periods the zone has counted calls. The zone stores both as [`CallerHistoryRecord`]s beside its
//! resources, because the [`crate::history`] is lost with the node's disk, which in Kubernetes ends with the Pod.
//!
//! Record 0 has the [`CoveredPeriods`] and the edges of callers without a sidecar. The other records have the other edges, by caller.
//!
//! Invariants, for every stored second of the coverage:
//! - A call in that second has a stored edge. If a record is full, that is the overflow edge ([`TrafficEdge::into_others`]).
//! - For a caller without a sidecar, the stored time is that of the last call. Such an edge keeps a port open, so it must never seem newer.
//! - For any other caller, the last call was less than [`REFRESH`] after the stored time.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::coverage::CoveredPeriods;
use crate::edge::{CalledServicePort, TrafficEdge};
use crate::findings::CallerRecord;
use crate::history::{SHARDS, shard};
use crate::ledger::{EdgeTraffic, MAX_IDENTITIES, RecentEdgeCounts, TrafficCounters};
use crate::picture::TrafficQuery;

#[cfg(test)]
mod tests;

/// Number of records.
pub const RECORDS: u8 = SHARDS + 1;
/// Seconds for which a call is remembered: the longest window, and a margin because windows are rounded up.
pub const RETENTION: u64 = TrafficQuery::MAX_WINDOW + 24 * 3600;
/// Maximum size of the edges in one record. It is a quarter of the limit of a ConfigMap, and about 1,000 edges.
/// Source: <https://kubernetes.io/docs/concepts/configuration/configmap/#motivation>.
const MAX_BYTES: usize = 256 * 1024;
/// The size of a stored edge without its names: quotes, commas, brackets and the time.
const EDGE_OVERHEAD: usize = 48;
/// Seconds after which a further call of a known edge is stored. It is also the longest interval between two writes of the coverage.
const REFRESH: u64 = 3600;
/// Shortest interval between two writes of the coverage, in seconds.
const MIN_INTERVAL: u64 = 15;
/// The coverage is written when its unwritten part is the time since the newest edge, divided by this number. So times are precise just
/// after a namespace has joined the mesh, and a zone whose edges do not change writes once per [`REFRESH`].
const INTERVAL_DIVISOR: u64 = 5;
/// Maximum average rate of writes, in bytes per second. It protects the store's history and the Kubernetes API server.
const WRITE_RATE: usize = 4096;
/// A longer time between two calls of [`CallerHistory::observe`] is not covered: the process was frozen, or the clock has jumped. In seconds.
const MAX_GAP: u64 = 60;
/// A refused TCP connection is reported as failed at most this many seconds after it was reported as opened.
const OUTCOME_WITHIN: u64 = 15;

/// Whether the service has accepted a call of an edge.
fn has_worked(RecentEdgeCounts { steps, total }: RecentEdgeCounts<'_>, now: u64) -> bool {
    if total.requests > 0 {
        return total.requests > total.failed().saturating_add(total.denials());
    }
    let undecided = steps.iter().filter(|step| step.begin + OUTCOME_WITHIN > now);
    let decided = undecided.fold(total.calls(), |calls, step| calls.saturating_sub(step.counts.calls()));
    decided > total.failed() || (decided > 0 && total.received_bytes > 0)
}

/// The stored form of a part of [`CallerHistory`]. Later releases must read it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerHistoryRecord {
    /// When the record was written, in seconds since 1970.
    at: u64,
    /// For each edge and identity: [`TrafficEdge::names`], the caller's SPIFFE ID or an empty text, and the time of the last call.
    edges: Vec<([String; 9], String, u64)>,
    /// The indexes of the `edges` on which no call has worked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    never_worked: BTreeSet<usize>,
    /// The periods in which the zone has counted calls. Set only in record 0.
    #[serde(default, skip_serializing_if = "CoveredPeriods::is_empty")]
    coverage: CoveredPeriods,
    /// The `at` of each other record. It shows whether one of them is lost or outdated. Set only in record 0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    parts: BTreeMap<u8, u64>,
}

/// The time of the last call of one edge with one identity.
#[derive(Clone, Copy, Debug, Default)]
struct LastCall {
    known: u64,
    /// The time in the stored record, if that record has the edge.
    stored: Option<u64>,
    has_worked: bool,
}

impl LastCall {
    /// Notes that a call has worked. The record is then due, if it says otherwise.
    fn note_success(&mut self) {
        if !std::mem::replace(&mut self.has_worked, true) {
            self.stored = None;
        }
    }
}

/// The edges of one record.
#[derive(Debug, Default)]
struct Part {
    edges: BTreeMap<TrafficEdge, BTreeMap<String, LastCall>>,
    bytes: usize,
    /// The `at` of the stored record, if there is one.
    written: Option<u64>,
}

fn record_number(edge: &TrafficEdge) -> u8 {
    if edge.from.is_outside() {
        0
    } else {
        1 + shard(&edge.from.workload)
    }
}

fn size(edge: &TrafficEdge, identity: &str) -> usize {
    EDGE_OVERHEAD + identity.len() + edge.names().iter().map(|name| name.len()).sum::<usize>()
}

impl Part {
    fn get_mut(&mut self, edge: &TrafficEdge, identity: &str) -> Option<&mut LastCall> {
        self.edges.get_mut(edge)?.get_mut(identity)
    }

    /// Returns the entry of an edge, and creates it if it is new.
    fn entry(&mut self, edge: TrafficEdge, identity: String) -> &mut LastCall {
        let bytes = size(&edge, &identity);
        self.edges.entry(edge).or_default().entry(identity).or_insert_with(|| {
            self.bytes += bytes;
            LastCall::default()
        })
    }

    fn forget(&mut self, before: u64) {
        self.edges.retain(|edge, identities| {
            identities.retain(|identity, call| {
                if call.known < before {
                    self.bytes -= size(edge, identity);
                }
                call.known >= before
            });
            !identities.is_empty()
        });
    }

    /// Whether the stored record lacks an edge, or has a time that is at least `tolerance` seconds too early.
    fn is_outdated(&self, tolerance: u64) -> bool {
        let mut calls = self.edges.values().flat_map(BTreeMap::values);
        calls.any(|call| call.stored.is_none_or(|stored| call.known.saturating_sub(stored) >= tolerance))
    }

    fn record(&self, at: u64) -> CallerHistoryRecord {
        let calls = self.edges.values().flat_map(BTreeMap::values).enumerate();
        let never_worked = calls.filter(|(_, call)| !call.has_worked).map(|(index, _)| index).collect();
        let mut edges = Vec::new();
        for (edge, identities) in &self.edges {
            let names = edge.names().map(str::to_owned);
            edges.extend(identities.iter().map(|(id, call)| (names.clone(), id.clone(), call.known)));
        }
        CallerHistoryRecord {
            at,
            edges,
            never_worked,
            ..CallerHistoryRecord::default()
        }
    }
}

/// The remembered edges of a zone. Times are seconds since 1970.
#[derive(Debug)]
pub struct CallerHistory {
    parts: BTreeMap<u8, Part>,
    coverage: CoveredPeriods,
    /// When this process began to count calls.
    started: u64,
    /// When the ledger was last read.
    observed: u64,
    /// When the newest edge appeared, or else when this process started.
    changed: u64,
    /// No write begins before this time, because of [`WRITE_RATE`].
    paused_until: u64,
}

impl CallerHistory {
    pub fn new(now: u64) -> Self {
        Self {
            parts: BTreeMap::new(),
            coverage: CoveredPeriods::default(),
            started: now,
            observed: now,
            changed: now,
            paused_until: 0,
        }
    }

    /// The periods whose calls are all remembered.
    pub fn coverage(&self) -> &CoveredPeriods {
        &self.coverage
    }

    /// Takes in the stored form of a record, or `None` if it is missing. Call it whenever the record has changed, also after a write of
    /// this process. Load record 0 after the others.
    pub fn load(&mut self, number: u8, record: Option<CallerHistoryRecord>) {
        let part = self.parts.entry(number).or_default();
        part.written = record.as_ref().map(|record| record.at);
        for call in part.edges.values_mut().flat_map(BTreeMap::values_mut) {
            call.stored = None;
        }
        let Some(record) = record else { return };
        for (index, (names, identity, time)) in record.edges.into_iter().enumerate() {
            let (call, had_worked) = (
                part.entry(TrafficEdge::from_names(names), identity),
                !record.never_worked.contains(&index),
            );
            call.has_worked |= had_worked;
            (call.known, call.stored) = (call.known.max(time), (call.has_worked == had_worked).then_some(time));
        }
        // An outdated record proves only the time until it was written, and a lost one proves nothing.
        let written = |number: &u8| self.parts.get(number).and_then(|part| part.written).unwrap_or(0);
        let outdated = record.parts.iter().filter(|(number, at)| written(number) < **at);
        let until = outdated.map(|(number, _)| written(number)).min().unwrap_or(u64::MAX);
        self.coverage = self.coverage.union(&record.coverage.between(0, until));
    }

    /// Remembers the calls that the ledger has counted since the last time. Call it every few seconds.
    pub fn observe(&mut self, now: u64, ledger: &TrafficCounters) {
        let since = std::mem::replace(&mut self.observed, now);
        // No permission applies to an address outside of the mesh.
        let called = ledger.last_calls(since.min(now).saturating_sub(OUTCOME_WITHIN));
        for (edge, identities, time) in called.filter(|(edge, ..)| !edge.to.is_passthrough()) {
            let none = identities.is_empty().then_some("");
            let has_worked = ledger.recent(edge).is_none_or(|recent| has_worked(recent, now));
            for identity in identities.iter().map(String::as_str).chain(none) {
                self.add(edge, identity, time, has_worked);
            }
        }
        let period = Vec::from_iter((now.saturating_sub(since) <= MAX_GAP).then_some((since, now)));
        self.coverage = self.coverage.union(&period.into()).between(now.saturating_sub(RETENTION), now);
    }

    fn add(&mut self, edge: &TrafficEdge, identity: &str, time: u64, has_worked: bool) {
        let part = self.parts.entry(record_number(edge)).or_default();
        if let Some(call) = part.get_mut(edge, identity) {
            call.known = call.known.max(time);
            if has_worked {
                call.note_success();
            }
        } else if part.bytes + size(edge, identity) <= MAX_BYTES || edge.to == CalledServicePort::others() {
            let call = part.entry(edge.clone(), identity.to_owned());
            (call.known, call.has_worked) = (time, has_worked);
            self.changed = time;
        } else {
            self.add(&edge.clone().into_others(), "", time, true);
        }
    }

    /// Returns the record of an edge's caller. It is empty for an edge that is not remembered.
    pub fn record_of(&self, edge: &TrafficEdge) -> CallerRecord {
        let Some(calls) = self.parts.get(&record_number(edge)).and_then(|part| part.edges.get(edge)) else {
            return CallerRecord::default();
        };
        let last = calls.values().map(|call| call.known).max();
        let newest = calls.iter().filter(|(id, call)| Some(call.known) == last && !id.is_empty());
        CallerRecord {
            identities: newest.map(|(id, _)| id.clone()).take(MAX_IDENTITIES).collect(),
            never_worked: calls.values().all(|call| !call.has_worked),
        }
    }

    /// Returns the records that must be written now, by their number. Store them in this order, and then [`Self::load`] them.
    /// `is_stopping` says that this is the last write of the process.
    pub fn due_records(&mut self, is_stopping: bool) -> Vec<(u8, CallerHistoryRecord)> {
        let now = self.observed;
        self.parts.values_mut().for_each(|part| part.forget(now.saturating_sub(RETENTION)));
        // A longer pause than one for all records means that the clock was set back.
        let longest_pause = (usize::from(RECORDS) * MAX_BYTES / WRITE_RATE) as u64 + 1;
        let is_paused = (1..=longest_pause).contains(&self.paused_until.saturating_sub(now)) && !is_stopping;
        if is_paused || self.parts.values().all(|part| part.edges.is_empty()) {
            return Vec::new();
        }
        let (mut records, mut parts, mut bytes) = (Vec::new(), BTreeMap::new(), 0);
        for (number, part) in self.parts.range(1..) {
            let is_due = part.is_outdated(REFRESH);
            parts.extend(is_due.then_some(now).or(part.written).map(|at| (*number, at)));
            if is_due {
                records.push((*number, part.record(now)));
                bytes += part.bytes;
            }
        }
        let first = self.parts.entry(0).or_default();
        let interval = (now.saturating_sub(self.changed) / INTERVAL_DIVISOR).clamp(MIN_INTERVAL, REFRESH);
        let is_old = first.written.is_none_or(|at| at.abs_diff(now) >= interval);
        if is_stopping || is_old || !records.is_empty() || first.is_outdated(interval) {
            let record = CallerHistoryRecord {
                coverage: self.coverage.clone(),
                parts,
                ..first.record(now)
            };
            records.push((0, record));
            self.paused_until = now + ((bytes + first.bytes) / WRITE_RATE) as u64;
        }
        records
    }

    /// Adds the wanted edges that were called since the time `from` to `flows`, with their identities. An added edge has no counts.
    pub fn complete(&self, flows: &mut Vec<EdgeTraffic>, from: u64, is_wanted: impl Fn(&TrafficEdge) -> bool) {
        let mut all = BTreeMap::from_iter(flows.drain(..).map(|flow| (flow.edge.clone(), flow)));
        for (edge, identities) in self.parts.values().flat_map(|part| &part.edges).filter(|(edge, _)| is_wanted(edge)) {
            // An earlier process may have seen later calls than it has stored.
            let margin = if edge.from.is_outside() { 0 } else { REFRESH };
            let latest = |call: &LastCall| call.known.saturating_add(margin).min(self.started).max(call.known);
            let called = identities.iter().filter(|(_, call)| latest(call) >= from);
            let called = BTreeSet::from_iter(called.map(|(identity, _)| identity));
            if called.is_empty() {
                continue;
            }
            let flow = all.entry(edge.clone()).or_insert_with(|| EdgeTraffic {
                edge: edge.clone(),
                ..EdgeTraffic::default()
            });
            for identity in called.into_iter().filter(|identity| !identity.is_empty()) {
                if flow.identities.len() < MAX_IDENTITIES {
                    flow.identities.insert(identity.clone());
                }
            }
        }
        flows.extend(all.into_values());
    }
}
