//! Decides when a problem opens an alarm, and when an alarm is resolved. Does no I/O.
//!
//! The timers are only in memory. A new leader starts them again, which can delay a message, but never causes one.

use std::{collections::BTreeMap, time::Duration};

use ursa_api::alarms::{Severity, State};
use ursa_model::Timestamp;

use super::{
    ledger::Ledger,
    problems::{Observation, Subject, Trigger},
};

/// Remembers since when problems exist, and since when they are gone.
pub(super) struct Tracker {
    /// The settle time in milliseconds.
    settle: u64,
    present: BTreeMap<(Subject, Severity), Timestamp>,
    /// For the id of each open alarm whose problem is gone, the time of the first pass without it.
    gone: BTreeMap<String, Timestamp>,
}

impl Tracker {
    pub(super) fn new(settle: Duration) -> Self {
        Self {
            settle: u64::try_from(settle.as_millis()).unwrap_or(u64::MAX),
            present: BTreeMap::new(),
            gone: BTreeMap::new(),
        }
    }

    fn has_settled(&self, since: Timestamp, now: Timestamp) -> bool {
        now.0.saturating_sub(since.0) >= self.settle
    }

    /// Updates the open alarms, and opens those that are due. It can be repeated if the ledger could not be stored.
    pub(super) fn advance(&mut self, ledger: &mut Ledger, seen: &Observation, now: Timestamp) {
        let seen = &ledger.with_overflow(seen, now);
        let before = std::mem::take(&mut self.present);
        for problem in seen.problems.iter().filter(|problem| problem.trigger != Trigger::Never) {
            let key = (problem.root, problem.description.severity);
            let first_seen = before.get(&key).copied().unwrap_or(now);
            self.present.insert(key, first_seen);
            let is_due = problem.trigger == Trigger::AtOnce || self.has_settled(first_seen, now);
            if is_due && ledger.has_room_for(&problem.description) && ledger.lacks(problem, now) {
                let mut record = ledger.record_of(problem, now);
                record.since.get_or_insert(first_seen);
                ledger.records.push(record);
            }
        }
        self.follow(ledger, seen, now);
    }

    /// Updates the open alarms, and resolves those whose problem has been gone for the settle time.
    pub(super) fn follow(&mut self, ledger: &mut Ledger, seen: &Observation, now: Timestamp) {
        let before = std::mem::take(&mut self.gone);
        for record in ledger.records.iter_mut().filter(|record| record.ended.is_none()) {
            record.follow(seen, now);
            if record.state(seen) == State::Recovering {
                let since = before.get(&record.id).copied().unwrap_or(now);
                self.gone.insert(record.id.clone(), since);
                if self.has_settled(since, now) {
                    record.resolve(since);
                }
            }
        }
    }
}
