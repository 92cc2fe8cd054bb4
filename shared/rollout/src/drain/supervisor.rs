//! Decides the next step of one drain. Only the leader has a supervisor.
//!
//! It reads the stored drain, the catalog, the zones' traffic and the time, and returns the next [`DrainRecord`] if a step is due. Invariants: a
//! step passes only after the proxies of all zones have run it for the whole bake time, one supervisor has watched that time, and the
//! callers have reported it, with calls. A drain ends only after the
//! statistics show that the calls have left the zone. If a drain cannot continue, it pauses; a drill moves its calls back instead.

use std::collections::BTreeSet;

use ursa_model::{
    Timestamp,
    drain::DRAINED,
    kind::{dataplane_insight::BEHIND_AFTER, rollout::RolloutGate},
};
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_state::ResourceCatalog;
use ursa_traffic::{CallCounts, TrafficEdge, TrafficQuery, ledger::RECENT_SECONDS};

use super::{
    DrainDirection, DrainPeriodStats, DrainPhase, DrainRecord, ZoneDrain,
    services::{Services, display_name},
    zones::{self, Lag},
};
use crate::{
    RolloutScope, TrafficSample, WaveBaseline,
    effect::{self, Effect},
    float,
    gates::{RolloutGateFailure, RolloutGateInput},
    sample::{REPORTS_WITHIN, Statistics, seconds},
    watch::{Confirmation, LONGEST_PAUSE, Watch},
    waves::some_of,
};

/// Maximum seconds for which a step of a drain waits for a zone to apply the step, or for another blocking problem to clear.
const MAX_WAIT_SECONDS: u64 = 60;
const CONFIRMATION: Confirmation = Confirmation {
    after: 2,
    least_ms: 1000,
    needs_same_group: false,
};
/// Minimum and maximum length, in seconds, of the final sample that must show that the drained zone gets no more calls. Sidecars report
/// every 2 to 30 s.
const LAST_CALLS: (u64, u64) = (4, 30);
/// A caller has left the drained zone if less than this share of its attempts goes there. The share is not zero, because a few retries may
/// use that zone as a last resort.
const LEFT_BELOW: f64 = 0.05;
/// Seconds after the start of a step from which the gates watch its calls, as long as some proxies do not run it.
const GUARDED_AFTER: u64 = 3;
/// Maximum number of zones that a drain's report lists for one period of time.
const REPORTED_ZONES: usize = 8;

/// Watches one drain on the leader and decides its next step. It holds only state that a new leader can rebuild.
#[derive(Debug, Default)]
pub struct DrainSupervisor {
    /// The start time of the drain or undrain for which `baseline` was collected.
    started: String,
    baseline: WaveBaseline,
    /// The revision that stored the watched step.
    revision: u64,
    watch: Watch,
    /// The end of a message that names the zones of which it is not known whether their proxies run the step.
    caveat: String,
}

/// The inputs of one check.
struct Check<'a> {
    drain: &'a ZoneDrain,
    catalog: &'a ResourceCatalog,
    statistics: Statistics<'a>,
    now: Timestamp,
    services: Services,
    /// The calls of the step count from this time.
    since: Timestamp,
}

impl DrainSupervisor {
    /// Checks an active drain, and returns its next state if a step is due. Call it about once a second.
    pub async fn next_step(
        &mut self,
        drain: &ZoneDrain,
        catalog: &ResourceCatalog,
        respondent: &dyn DiagnosticQueryHandler,
        now: Timestamp,
    ) -> Option<DrainRecord> {
        let record = &drain.record;
        if self.started != record.started {
            *self = Self::default();
            self.started.clone_from(&record.started);
        }
        if self.revision != drain.resource.mod_revision {
            (self.revision, self.watch, self.caveat) = (drain.resource.mod_revision, Watch::new(now), String::new());
        }
        let (bake, mut lag) = (record.bake.0.as_secs(), lag(drain, catalog));
        let patience = bake.saturating_mul(4).min(MAX_WAIT_SECONDS);
        if lag.is_none() && self.watch.in_effect_since.is_none() {
            lag = Box::pin(self.lagging_proxies(drain, catalog, respondent, now)).await;
            self.watch.in_effect_since = lag.is_none().then_some(now);
        }
        // Seconds since the step should have ended, or `None` if its end is not due yet.
        let overdue = match (record.phase, record.drill, self.watch.in_effect_since) {
            (DrainPhase::Paused, ..) => None,
            (DrainPhase::Drained, Some(time), _) => seconds(record.step_started(), now).checked_sub(time.0.as_secs()),
            (_, _, Some(since)) => seconds(since, now).checked_sub(bake),
            (_, _, None) => Some(seconds(self.watch.first_check, now)).filter(|waited| *waited >= patience),
        };
        if !self.watch.begin_check(overdue.is_some(), (bake / 30).min(LONGEST_PAUSE), now) {
            return None;
        }
        let statistics = Statistics {
            zones: respondent,
            mesh: None,
        };
        let mut check = Check {
            drain,
            catalog,
            statistics,
            now,
            services: Services::of(&drain.zone, catalog),
            since: self.watch.counts_from(record.step_started(), GUARDED_AFTER),
        };
        self.baseline.fetch(statistics, record.started(), now).await;
        let sample = statistics.since(check.since, now).await;
        let findings = check.findings(&self.baseline, sample.clone());
        if let Some(why) = self.confirm(&check, &findings).await {
            return check.roll_back(self.with_period(&check, &sample).await, &why);
        }
        let overdue = overdue?;
        if record.phase == DrainPhase::Drained {
            let mut record = self.with_period(&check, &sample).await;
            let is_untested = record.report.last().is_some_and(|drained| drained.calls == 0);
            record.problem = is_untested.then(|| "no calls were seen while the zone was drained".to_owned());
            return Some(check.bring_back(record, "the time of the drill is over"));
        }
        let mut obstacle = lag.or_else(|| findings.first().map(|finding| finding.text.clone()));
        obstacle = obstacle.or_else(|| check.missing_numbers(&sample));
        let scope = check.scope();
        let unreported = sample.unreported(overdue, bake.div_ceil(2), |edge| {
            scope.has_changes(edge) && !record.without.contains(&edge.from.zone)
        });
        // Wait longer for reports, and for the later calls that must confirm a finding.
        let patience = if self.watch.confirm_from.is_some() || (obstacle.is_none() && unreported.is_some()) {
            REPORTS_WITHIN
        } else {
            patience
        };
        obstacle = obstacle.or(unreported).or_else(|| self.lacks_calls(&check, &sample));
        if obstacle.is_none() {
            if record.shift.percent == DRAINED {
                check.services.exclude_unreachable(&drain.zone, respondent).await;
            }
            obstacle = check.remaining_calls(&sample).await;
        }
        match obstacle {
            None => Some(check.advance(self.with_period(&check, &sample).await, &self.caveat)),
            Some(_) if overdue < patience => None,
            Some(why) => Some(check.stop(self.with_period(&check, &sample).await, &why)),
        }
    }

    /// Returns a message if connected proxies do not run the step that their zones have stored. A forced drain waits for them only briefly.
    async fn lagging_proxies(
        &mut self,
        drain: &ZoneDrain,
        catalog: &ResourceCatalog,
        respondent: &dyn DiagnosticQueryHandler,
        now: Timestamp,
    ) -> Option<String> {
        let waited = self.watch.note_stored(now);
        // Ask about all changes, because the revision of a step that is watched again changes no proxy.
        let effect = Effect::ask(None, catalog, respondent).await;
        let is_needed = |zone: &str| !drain.record.without.contains(zone);
        self.caveat = effect.caveat(is_needed);
        let lagging = Vec::from_iter(effect.lagging(effect::least_lag(waited)).filter(|(zone, _)| is_needed(zone)));
        let why = effect::describe(&lagging, "the step").or_else(|| effect.gap(is_needed));
        why.filter(|_| !drain.record.forced || waited < BEHIND_AFTER.as_secs())
    }

    /// Returns a message if the step had no call that could show its effect. Such a call could go to the zone, or comes from a gateway. A
    /// forced drain needs no calls, and neither does the way back of a drill that has failed.
    fn lacks_calls(&self, check: &Check<'_>, sample: &TrafficSample) -> Option<String> {
        let ZoneDrain { zone, record, .. } = check.drain;
        // In the last step no call goes to the zone any more, and the calls before the drain may be too recent for its baseline.
        let had_calls = record.report.iter().any(|period| period.zones.get(zone) > Some(&0));
        let is_concerned = |edge: &TrafficEdge, counts: &CallCounts| {
            let mut periods = self.baseline.wave.edges.get(edge).into_iter().chain([counts]);
            let has_left = had_calls && record.shift.percent == DRAINED;
            let could_go_there = has_left || edge.from.zone == *zone || periods.any(|counts| counts.zones.contains_key(zone));
            (could_go_there && check.services.index_of(edge).is_some()) || check.services.gateway_callers.contains(&edge.from)
        };
        let concerned = sample.edges.iter().filter(|(edge, counts)| is_concerned(edge, counts));
        let (calls, failed) = concerned.fold((0, 0), |(calls, failed), (_, counts)| {
            (counts.calls().saturating_add(calls), counts.failed().saturating_add(failed))
        });
        let why = match calls {
            _ if record.forced || record.problem.is_some() => return None,
            0 => "no call that this step could move was reported",
            _ if failed == calls && !record.ignore.contains(&RolloutGate::Failed) => "all calls that this step could move have failed",
            _ => return None,
        };
        Some(format!("{why}, so its effect is not known; --force continues without calls"))
    }

    /// Checks whether newer calls fail the same gate as one of `findings`. If so, returns that finding's text.
    async fn confirm(&mut self, check: &Check<'_>, findings: &[RolloutGateFailure]) -> Option<String> {
        let judge = |later: &TrafficSample| check.findings(&self.baseline, later.clone());
        let confirmed = self.watch.confirm(findings, CONFIRMATION, check.statistics, check.now, judge);
        let (finding, later) = confirmed.await?;
        let tries = later.sum(|edge| check.services.index_of(edge).is_some()).zones;
        let worst = tries
            .iter()
            .filter(|(_, tries)| tries.failed > 0)
            .max_by_key(|(_, tries)| tries.failed);
        Some(match worst.filter(|_| finding.gate == RolloutGate::Failed) {
            Some((zone, _)) => format!("{}; most attempts failed in zone {zone}", finding.text),
            None => finding.text.clone(),
        })
    }

    /// Returns the stored record, with the calls of the current step added to its report.
    async fn with_period(&self, check: &Check<'_>, sample: &TrafficSample) -> DrainRecord {
        let mut record = check.drain.record.clone();
        if record.report.is_empty() {
            record.add_period(check.period("before", record.from, &self.baseline.wave));
        }
        let name = match (record.phase, record.goal) {
            (DrainPhase::Drained, _) => "drained",
            (_, DrainDirection::Drain) => "draining",
            (_, DrainDirection::Undrain) => "undraining",
        };
        let whole = check
            .statistics
            .whole(seconds(check.since, check.now), TrafficQuery::MAX_WINDOW)
            .await;
        record.add_period(check.period(name, record.shift.percent, whole.as_ref().unwrap_or(sample)));
        record
    }
}

/// Returns a message about the zones that have not applied the current step yet. An undrain does not wait for other zones that are offline
/// or do not support drains, because such zones do no harm.
fn lag(drain: &ZoneDrain, catalog: &ResourceCatalog) -> Option<String> {
    let matters = |(zone, lag): &(&str, Lag)| match (lag, drain.record.goal) {
        (Lag::Behind, _) => true,
        _ if drain.record.without.contains(*zone) => false,
        (_, DrainDirection::Drain) => true,
        (_, DrainDirection::Undrain) => *lag == Lag::Offline && *zone == drain.zone,
    };
    let lagging = zones::lagging(catalog, drain.resource.mod_revision).filter(matters);
    let texts: Vec<String> = lagging.map(|(zone, lag)| lag.describe(zone)).collect();
    (!texts.is_empty()).then(|| some_of(texts.iter().map(String::as_str)))
}

impl Check<'_> {
    /// Runs the health checks (gates) on the calls in `sample`, and returns the problems found. Failures inside the draining zone are
    /// ignored, because such failures are often the reason for the drain. So are the calls that a denial refuses.
    fn findings(&self, before: &WaveBaseline, mut sample: TrafficSample) -> Vec<RolloutGateFailure> {
        let ZoneDrain { zone, record, .. } = self.drain;
        let is_fault_of_zone = |edge: &TrafficEdge, counts: &CallCounts| {
            let failed_in_zone = counts.zones.get(zone).map_or(0, |tries| tries.failed);
            let all_failed: u64 = counts.zones.values().map(|tries| tries.failed).fold(0, u64::saturating_add);
            failed_in_zone > all_failed / 2 || (edge.to.zone == *zone && self.services.index_of(edge).is_none())
        };
        if record.goal == DrainDirection::Drain {
            sample.edges.retain(|edge, counts| !is_fault_of_zone(edge, counts));
        }
        let refusals = crate::refusals::DenialClassifier::new(self.catalog);
        sample.edges.retain(|edge, counts| !refusals.is_denied(edge, counts));
        let gates = [RolloutGate::Failed, RolloutGate::Refused, RolloutGate::Slow].into_iter();
        let gates: BTreeSet<RolloutGate> = gates.filter(|gate| !record.ignore.contains(gate)).collect();
        let comparison = RolloutGateInput {
            scope: &self.scope(),
            before,
            now: &sample,
        };
        comparison.findings_with_allowance(&gates, record.extra_latency.0)
    }

    fn scope(&self) -> RolloutScope {
        RolloutScope::of_calls(self.services.gateway_callers.iter(), self.services.callees())
    }

    fn period(&self, name: &str, percent: u8, sample: &TrafficSample) -> DrainPeriodStats {
        let scope = self.scope();
        let sum = sample.sum(|edge| scope.has_changes(edge));
        let mut zones: Vec<(String, u64)> = sum.zones.iter().map(|(zone, tries)| (zone.clone(), tries.calls)).collect();
        zones.sort_by_key(|(zone, calls)| (*zone != self.drain.zone, std::cmp::Reverse(*calls)));
        let reported = sample.reported.iter().filter(|(edge, _)| scope.has_changes(edge));
        let reported = reported.map(|(_, reported)| reported.seconds);
        DrainPeriodStats {
            name: name.to_owned(),
            percent,
            seconds: reported.max().or(sample.seconds.values().copied().max()).unwrap_or(0),
            calls: sum.calls(),
            failed: sum.failed(),
            p99: sum.latency.quantile(0.99).map(f64::ceil),
            zones: zones.into_iter().take(REPORTED_ZONES).collect(),
        }
    }

    fn missing_numbers(&self, sample: &TrafficSample) -> Option<String> {
        let record = &self.drain.record;
        sample.missing_zone(|zone| !record.without.contains(zone) && (record.goal == DrainDirection::Drain || zone == self.drain.zone))
    }

    /// In the last step of a drain, returns a message if calls still go to the drained zone. Callers use a drained zone as their last
    /// resort. Without this check, a drain could end although no other zone serves those calls.
    async fn remaining_calls(&self, of_step: &TrafficSample) -> Option<String> {
        let ZoneDrain { zone, record, .. } = self.drain;
        if record.goal != DrainDirection::Drain || record.shift.percent < DRAINED {
            return None;
        }
        // The window must hold a report of every caller, or their silence would look as if their calls had left.
        let late = of_step.late(|edge| self.services.index_of(edge).is_some()) + 2;
        let window = (record.bake.0.as_secs() / 2).clamp(LAST_CALLS.0, LAST_CALLS.1);
        let sample = self.statistics.last(window.max(late).min(RECENT_SECONDS)).await;
        let remaining = sample.edges.iter().filter_map(|(edge, counts)| {
            let service = self.services.spanning.get(self.services.index_of(edge)?)?;
            let is_accepted = record.without.contains(&edge.from.zone) || (record.forced && service.takers.is_empty());
            let all: f64 = counts.zones.values().map(|tries| float(tries.calls)).sum();
            let in_zone = counts.zones.get(zone)?.calls;
            (!is_accepted && in_zone > 0 && float(in_zone) >= all * LEFT_BELOW).then_some((in_zone, &edge.from, &service.name))
        });
        let (_, from, service) = remaining.max_by_key(|(calls, ..)| *calls)?;
        Some(format!(
            "calls from {from} in {} to {service} still go to {zone}: the other zones fail or cannot be reached, or a MeshLoadBalancingStrategy \
             allows none of them",
            from.zone
        ))
    }

    fn is_zone_online(&self) -> bool {
        zones::is_online(self.catalog, &self.drain.zone)
    }

    fn advance(&self, mut record: DrainRecord, caveat: &str) -> DrainRecord {
        let passed = record.report.last().cloned().unwrap_or_default();
        if record.goal == DrainDirection::Drain {
            record.shift.gateways = self.services.leaving_gateways();
        }
        let mut why = format!(
            "the last step passed with {} calls, of which {} failed{caveat}",
            passed.calls, passed.failed
        );
        let stranded = self
            .services
            .spanning
            .iter()
            .filter(|service| service.instances > 0 && service.takers.is_empty());
        let alone = self.services.alone.iter().map(|service| display_name(service));
        let staying: Vec<String> = stranded.map(|service| service.name.clone()).chain(alone).collect();
        if record.shift.percent == DRAINED && !staying.is_empty() {
            why += &format!("; still only in this zone: {}", some_of(staying.iter().map(String::as_str)));
        }
        if let Some(warning) = self.services.relay_warning().filter(|_| record.shift.percent == DRAINED) {
            why += &format!("; {warning}");
        }
        record.advance(&why, self.now);
        record
    }

    /// Rolls back after a failed gate. Calls never go back to a zone that is offline, so the drain then pauses instead.
    fn roll_back(&self, mut record: DrainRecord, why: &str) -> Option<DrainRecord> {
        match record.phase {
            _ if record.goal == DrainDirection::Undrain || self.is_zone_online() => record.roll_back(why),
            DrainPhase::Paused => return None,
            _ => record.pause(&format!("{why}; the calls do not go back, because the zone is offline")),
        }
        Some(record)
    }

    /// Pauses the drain because it cannot continue. A drill (a temporary drain) is not paused: it fails, and traffic moves back to the
    /// zone.
    fn stop(&self, mut record: DrainRecord, why: &str) -> DrainRecord {
        if record.drill.is_some() && record.goal == DrainDirection::Drain {
            record.problem = Some(why.to_owned());
            return self.bring_back(record, &format!("the drill ends early, because {why}"));
        }
        record.pause(why);
        record
    }

    /// Ends a drill (a temporary drain): starts moving traffic back to the zone in steps.
    fn bring_back(&self, mut record: DrainRecord, why: &str) -> DrainRecord {
        if self.is_zone_online() {
            record.turn(DrainDirection::Undrain, self.now);
            record.advance(why, self.now);
        } else {
            record.pause(&format!("{why}; the calls do not go back, because the zone is offline"));
        }
        record
    }
}
