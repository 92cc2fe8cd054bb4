//! Watches one step: a wave of a rollout or of an upgrade, or a step of a drain.
//!
//! A step is stored in the zones, then its proxies run it, and then its calls count. Later calls must confirm a finding. The supervisors
//! choose the times, and decide what follows from the result.

use ursa_model::{Timestamp, kind::rollout::RolloutGate};
use ursa_traffic::ledger::RECENT_SECONDS;

use crate::{
    TrafficSample,
    gates::RolloutGateFailure,
    sample::{Statistics, seconds},
};

/// Maximum seconds between two checks of the calls.
pub(crate) const LONGEST_PAUSE: u64 = 5;

/// The times at which the leader saw a step make progress. A new leader begins again.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    pub(crate) first_check: Timestamp,
    last_check: Timestamp,
    /// When the zones were first seen to have stored the step.
    stored_since: Option<Timestamp>,
    /// When the proxies were first seen to run the step. Earlier calls do not count.
    pub(crate) in_effect_since: Option<Timestamp>,
    /// Set while a gate fails. The calls after this time must confirm the failure.
    pub(crate) confirm_from: Option<Timestamp>,
}

/// The rules by which later calls confirm a finding. They are needed because a restart of one instance fails calls briefly.
pub(crate) struct Confirmation {
    /// Seconds from the first finding to the calls that must confirm it. With zero, a finding needs no confirmation.
    pub(crate) after: u64,
    /// Milliseconds for which those calls are collected before they are first judged.
    pub(crate) least_ms: u64,
    /// Whether the same group of calls must fail the gate again.
    pub(crate) needs_same_group: bool,
}

impl Watch {
    pub(crate) fn new(first_check: Timestamp) -> Self {
        Self {
            first_check,
            ..Self::default()
        }
    }

    /// Notes a check and returns `true`, if it is urgent or if the last one was `pause` seconds ago.
    pub(crate) fn begin_check(&mut self, is_urgent: bool, pause: u64, now: Timestamp) -> bool {
        let is_due = is_urgent || seconds(self.last_check, now) >= pause;
        if is_due {
            self.last_check = now;
        }
        is_due
    }

    /// Notes that the zones have stored the step. Returns for how many seconds they have had it.
    pub(crate) fn note_stored(&mut self, now: Timestamp) -> u64 {
        seconds(*self.stored_since.get_or_insert(now), now)
    }

    /// Returns the time from which calls count. While proxies lag, that is `guarded_after` seconds after `start`. Otherwise one stuck
    /// proxy would leave the others unguarded.
    pub(crate) fn counts_from(&self, start: Timestamp, guarded_after: u64) -> Timestamp {
        self.in_effect_since.unwrap_or(Timestamp(start.0 + guarded_after * 1000))
    }

    /// Returns the finding that causes a rollback, with the later calls in which `judge` has found it again.
    pub(crate) async fn confirm<'a>(
        &mut self,
        findings: &'a [RolloutGateFailure],
        rules: Confirmation,
        statistics: Statistics<'_>,
        now: Timestamp,
        judge: impl FnOnce(&TrafficSample) -> Vec<RolloutGateFailure>,
    ) -> Option<(&'a RolloutGateFailure, TrafficSample)> {
        let Some(first) = findings.iter().find(|finding| finding.blames_rollout) else {
            self.confirm_from = None;
            return None;
        };
        // A drop in the number of calls is the cause only if no other finding explains it.
        let is_certain =
            |one: &&RolloutGateFailure| one.blames_rollout && !one.needs_confirmation && (one.gate != RolloutGate::Volume || *one == first);
        if let Some(finding) = (rules.after == 0).then_some(first).or_else(|| findings.iter().find(is_certain)) {
            return Some((finding, TrafficSample::default()));
        }
        let from = *self.confirm_from.get_or_insert(Timestamp(now.0 + rules.after * 1000));
        if now.0 < from.0 + rules.least_ms {
            return None;
        }
        let later = statistics.last(seconds(from, now).min(RECENT_SECONDS)).await;
        let again = judge(&later);
        let is_confirmed = |one: &&RolloutGateFailure| {
            let mut again = again.iter().filter(|again| again.blames_rollout && again.gate == one.gate);
            one.blames_rollout && again.any(|again| !rules.needs_same_group || again.group == one.group)
        };
        Some((findings.iter().find(is_confirmed)?, later))
    }
}
