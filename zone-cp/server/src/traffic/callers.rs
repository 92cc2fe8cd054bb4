//! Keeps [`CallerHistory`] in the zone's store, and answers queries with them. The store outlives the node: it is replicated on machines, and
//! copied to ConfigMaps in Kubernetes.
//!
//! Invariant: while a record is unreadable, none is written, and no query reaches back beyond this process.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::watch;
use tracing::debug;
use ursa_model::{Resource, Timestamp, ZoneName, labels::WritingControlPlane};
use ursa_runtime::{CancellationToken, heartbeat};
use ursa_state::{
    Changeset, RequestId, StoreView, WriteOp, pieces,
    records::{self, InternalRecordKind, StoredRecord, UnreadableRecord},
};
use ursa_traffic::{
    TrafficCounters, TrafficQuery, TrafficWindow,
    callers::{CallerHistory, CallerHistoryRecord, RECORDS, RETENTION},
    coverage::CoveredPeriods,
    findings::DegradedEdge,
};

use super::seconds;
use crate::to_store::ChangesetProposer;

/// Interval of the check whether a record must be written. A killed process forgets the edges that are newer.
const CHECK: Duration = Duration::from_secs(5);
/// Largest changeset, in bytes of its log entry. The store's own limit is higher.
const MAX_ENTRY: usize = 1024 * 1024;

/// A [`CallerHistoryRecord`] as the content of a Config.
#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct CallersRecord(CallerHistoryRecord);

impl StoredRecord for CallersRecord {
    const KIND: InternalRecordKind = InternalRecordKind::Callers;
}

fn name(number: u8) -> String {
    InternalRecordKind::Callers.named(&number.to_string())
}

struct State {
    callers: CallerHistory,
    /// The Configs as they were last read, by their number.
    loaded: BTreeMap<u8, Arc<Resource>>,
    /// The unreadable Configs, each with the time of its last change in seconds since 1970.
    unreadable: BTreeMap<u8, (UnreadableRecord, u64)>,
}

impl State {
    /// Loads the records that have changed in the store.
    fn load(&mut self, view: &StoreView) {
        for number in (0..RECORDS).rev() {
            let stored = records::get(view, &name(number));
            if stored.map(Arc::as_ptr) == self.loaded.get(&number).map(Arc::as_ptr) {
                continue;
            }
            self.loaded.remove(&number);
            self.loaded.extend(stored.map(|config| (number, config.clone())));
            self.unreadable.remove(&number);
            let record = stored.and_then(|config| {
                let note = |why| self.unreadable.insert(number, (why, config.modified.0 / 1000));
                CallersRecord::parse(config).map_err(note).ok()
            });
            self.callers.load(number, record.map(|record| record.0));
        }
    }

    /// Returns the writes that are due. An unreadable record is deleted once all its calls must have expired.
    fn ops(&mut self, zone: &str, now: u64, is_stopping: bool) -> Vec<WriteOp> {
        if !self.unreadable.is_empty() {
            let expired = self
                .unreadable
                .values()
                .filter(|(_, changed)| now.saturating_sub(*changed) > RETENTION);
            return expired
                .filter_map(|(why, _)| records::key(&why.name))
                .map(WriteOp::delete)
                .collect();
        }
        let put = |(number, record): (u8, CallerHistoryRecord)| {
            records::put(
                WritingControlPlane::Zone(zone),
                &name(number),
                &serde_json::to_string(&record).ok()?,
            )
        };
        self.callers
            .due_records(is_stopping)
            .into_iter()
            .filter_map(put)
            .map(WriteOp::Put)
            .collect()
    }
}

/// The remembered callers of a zone. Clones share the state.
#[derive(Clone)]
pub(crate) struct StoredCallers {
    zone: ZoneName,
    started: u64,
    ledger: Arc<Mutex<TrafficCounters>>,
    views: watch::Receiver<StoreView>,
    state: Arc<Mutex<State>>,
    /// Keeps an older form of a record from replacing a newer one.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl StoredCallers {
    pub(super) fn new(zone: ZoneName, ledger: Arc<Mutex<TrafficCounters>>, views: watch::Receiver<StoreView>, now: u64) -> Self {
        let state = State {
            callers: CallerHistory::new(now),
            loaded: BTreeMap::new(),
            unreadable: BTreeMap::new(),
        };
        Self {
            zone,
            started: now,
            ledger,
            views,
            state: Arc::new(Mutex::new(state)),
            writing: Arc::default(),
        }
    }

    /// Locks the state, and updates it from the store and the ledger.
    fn current(&self, now: u64) -> parking_lot::MutexGuard<'_, State> {
        let view = self.views.borrow().clone();
        let mut state = self.state.lock();
        state.load(&view);
        state.callers.observe(now, &self.ledger.lock());
        state
    }

    /// Adds the edges that were called since the time `from` to a window, and sets its `seconds` to the time in which calls were counted.
    /// `history` is the time that the node's own history covers.
    pub(super) fn complete(
        &self,
        window: &mut TrafficWindow,
        query: &TrafficQuery,
        from: u64,
        history: &CoveredPeriods,
        now: u64,
    ) -> Result<(), UnreadableRecord> {
        let state = self.current(now);
        if let Some((why, _)) = state.unreadable.values().next().filter(|_| from < self.started) {
            return Err(why.clone());
        }
        state.callers.complete(&mut window.flows, from, |edge| query.wants(edge));
        let covered = state.callers.coverage().union(history).between(from, window.until);
        window.seconds = covered.seconds().max(1);
        Ok(())
    }

    /// Adds the record of its caller to each edge. An unreadable record may hide a call that has worked, so it adds none then.
    pub(super) fn describe(&self, edges: &mut [DegradedEdge], now: u64) {
        if let Some(state) = (!edges.is_empty())
            .then(|| self.current(now))
            .filter(|state| state.unreadable.is_empty())
        {
            edges.iter_mut().for_each(|one| one.caller = state.callers.record_of(&one.edge));
        }
    }

    /// Writes the records that are due. `is_stopping` says that this is the last write of the process.
    pub(crate) async fn save(&self, store: &dyn ChangesetProposer, is_stopping: bool) {
        let _turn = self.writing.lock().await;
        let now = seconds();
        let ops = self.current(now).ops(self.zone.as_str(), now, is_stopping);
        for part in pieces(ops, MAX_ENTRY) {
            let set = Changeset::each(RequestId(rand::random()), Timestamp::now(), part);
            // The store reports the failure as an event. A record that it lacks is due again at the next check.
            if let Err(error) = store.propose(set).await {
                return debug!(%error, "the remembered callers cannot be stored");
            }
        }
    }

    /// Saves the records whenever they are due, until cancelled.
    pub(crate) async fn run(self, store: Arc<dyn ChangesetProposer>, cancel: CancellationToken) {
        let mut ticker = heartbeat::every(CHECK, &cancel);
        while ticker.tick().await {
            cancel.run_until_cancelled(self.save(&*store, false)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTSIDE_CALL: &str = r#"{"at":900,"coverage":[[100,900]],"newer":1,
        "edges":[[["default","east","","outside","MeshService","east","shop","web","http"],"",800]]}"#;

    /// Starts a zone at the time 1000 with these records.
    fn started_with(texts: &[(u8, &str)]) -> StoredCallers {
        let put =
            |(number, text): &(u8, &str)| WriteOp::Put(records::put(WritingControlPlane::Zone("east"), &name(*number), text).unwrap());
        let (view, _) = StoreView::default().preview(texts.iter().map(put).collect()).unwrap();
        StoredCallers::new("east".parse().unwrap(), Arc::default(), watch::channel(view).1, 1000)
    }

    /// Returns the number of edges and the covered seconds of a window that ends at the time 1010.
    fn ask(callers: &StoredCallers, from: u64, history: &CoveredPeriods) -> Result<(usize, u64), UnreadableRecord> {
        let mut window = TrafficWindow {
            until: 1010,
            ..TrafficWindow::default()
        };
        callers.complete(&mut window, &TrafficQuery::default(), from, history, 1010)?;
        Ok((window.flows.len(), window.seconds))
    }

    #[test]
    fn caller_window_combines_stored_records_history_and_uptime() {
        let (callers, none) = (started_with(&[(0, OUTSIDE_CALL)]), CoveredPeriods::default());
        assert_eq!([0, 850].map(|from| ask(&callers, from, &none)), [Ok((1, 810)), Ok((0, 60))]);
        assert_eq!(ask(&callers, 0, &vec![(50, 200)].into()), Ok((1, 860)));
        assert_eq!(ask(&started_with(&[]), 0, &none), Ok((0, 10)));
    }

    #[test]
    fn unreadable_record_fails_longer_windows_and_stays_until_its_calls_have_expired() {
        let (callers, none) = (started_with(&[(0, OUTSIDE_CALL), (3, "{}")]), CoveredPeriods::default());
        assert_eq!(ask(&callers, 0, &none).unwrap_err().name, "ursa-callers-3");
        assert_eq!(ask(&callers, 1000, &none), Ok((0, 10)));
        let mut state = callers.current(1010);
        let changed = state.unreadable[&3].1;
        assert!(state.ops("east", changed + RETENTION, true).is_empty());
        let deletion = WriteOp::delete(records::key("ursa-callers-3").unwrap());
        assert_eq!(state.ops("east", changed + RETENTION + 1, false), [deletion]);
    }
}
