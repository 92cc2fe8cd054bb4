//! Decides when a problem opens an alarm, and when an alarm is resolved. Does no I/O.
//!
//! The timers are only in memory. A new leader starts them again, which can delay a message, but never causes one.

use std::{collections::BTreeMap, time::Duration};

use ursa_api::alarms::{AlarmSeverity, AlarmState};
use ursa_model::Timestamp;
use ursa_traffic::verdict::{Assessment, UNKNOWN_SECONDS};

use super::{
    ledger::{FORGOTTEN, Ledger},
    problems::{Observation, Subject, Trigger},
    settings::Selectors,
};

/// Remembers since when problems exist, and since when they are gone.
pub(super) struct Tracker {
    /// The settle time in milliseconds.
    settle: u64,
    receivers: Selectors,
    /// Since when each problem, and each of its findings, exists.
    present: BTreeMap<(Subject, AlarmSeverity), Timestamp>,
    /// For the id of each open alarm whose problem is gone, the time of the first pass without it, and the newest proof.
    gone: BTreeMap<String, (Timestamp, Option<Assessment>)>,
}

impl Tracker {
    pub(super) fn new(settle: Duration, receivers: Selectors) -> Self {
        Self {
            receivers,
            settle: u64::try_from(settle.as_millis()).unwrap_or(u64::MAX),
            present: BTreeMap::new(),
            gone: BTreeMap::new(),
        }
    }

    fn has_settled(&self, since: Timestamp, now: Timestamp) -> bool {
        now.0.saturating_sub(since.0) >= self.settle
    }

    /// Updates the open alarms, and opens those that are due if there is a receiver. It can be repeated if the ledger could not be stored.
    pub(super) fn advance(&mut self, ledger: &mut Ledger, seen: &Observation, now: Timestamp) {
        let seen = &ledger.completed(seen, now);
        let before = std::mem::take(&mut self.present);
        for problem in seen.problems.iter().filter(|problem| problem.trigger != Trigger::Never) {
            let severity = problem.description.severity;
            let since = |subject: Subject| before.get(&(subject, severity)).copied().unwrap_or(now);
            let subjects = problem.findings.keys().chain([&problem.root]);
            self.present.extend(subjects.map(|subject| ((*subject, severity), since(*subject))));
            let first_seen = since(problem.root);
            let is_due = problem.trigger == Trigger::AtOnce || self.has_settled(first_seen, now);
            let is_wanted = !self.receivers.is_empty() && problem.silence.is_none();
            if is_due && is_wanted && ledger.has_room_for(&problem.description) && ledger.lacks(problem, now) {
                let mut record = ledger.record_of(problem, now);
                record.since.get_or_insert(first_seen);
                ledger.records.push(record);
            }
        }
        self.follow(ledger, seen, now);
    }

    /// Updates the open alarms, and resolves those whose problem has been gone for the settle time.
    fn follow(&mut self, ledger: &mut Ledger, seen: &Observation, now: Timestamp) {
        let before = std::mem::take(&mut self.gone);
        for record in ledger.records.iter_mut().filter(|record| record.ended.is_none()) {
            record.follow(seen, now);
            let severity = record.description.severity;
            let has_settled = |finding| {
                self.present
                    .get(&(finding, severity))
                    .is_some_and(|since| self.has_settled(*since, now))
            };
            record.announce(seen, &self.receivers, has_settled, now);
            let (since, proof) = match (record.state(seen), before.get(&record.id)) {
                ((AlarmState::Recovering, proof), gone) => (gone.map_or(now, |(since, _)| *since), proof),
                ((AlarmState::Unknown, _), _) if record.lacks_source(seen) => continue,
                // Rare calls leave the statistics before the settle time is over, but they have succeeded.
                ((AlarmState::Unknown, _), Some(gone)) if !record.is_reported(seen) => gone.clone(),
                ((AlarmState::Unknown, doubt), _) => {
                    if now.0 >= record.quiet_since.get_or_insert(now).0 + UNKNOWN_SECONDS * 1000 {
                        record.resolve(now, doubt);
                    }
                    continue;
                }
                ((AlarmState::Firing | AlarmState::Resolved, _), _) => {
                    record.quiet_since.take_if(|since| now.0 < since.0 + FORGOTTEN);
                    continue;
                }
            };
            record.quiet_since = None;
            self.gone.insert(record.id.clone(), (since, proof.clone()));
            if self.has_settled(since, now) {
                record.resolve(since, proof);
            }
        }
    }
}
