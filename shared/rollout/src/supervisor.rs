//! Decides the next step of one rollout. Only the leader has a supervisor.
//!
//! It reads the stored rollout, the catalog, the zones' traffic and the time, and returns a [`RolloutStep`] if one is due. Invariants: a wave
//! passes only after its proxies have run it for the whole bake time, one supervisor has watched that time, and the callers have reported
//! it, with enough calls. A rollout pauses if traffic statistics are
//! missing, or if they cannot show the effect of the changes. A wave that changes no proxy is skipped.

use std::collections::BTreeSet;

use ursa_model::{
    Timestamp,
    kind::rollout::{RolloutGate, RolloutPhase},
};
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_state::ResourceCatalog;
use ursa_traffic::ledger::RECENT_SECONDS;

use crate::{
    ActiveRollout, RolloutScope, RolloutStep, TrafficSample, WaveBaseline, blind_spots,
    effect::{self, Effect, Lag, STAYS_BEHIND},
    float,
    gates::{RolloutGateFailure, RolloutGateInput},
    proxies::Proxies,
    sample::{REPORTS_WITHIN, Statistics, seconds},
    upgrade::{Orders, stop_if_undone},
    watch::{Confirmation, LONGEST_PAUSE, Watch},
    waves::some_of,
};

/// How long a rollout waits for the zones of a wave to receive the changes, in seconds.
const DELIVERY: u64 = 60;
/// If the proxies of a wave do not all run the changes after this many seconds, the gates begin to watch the calls anyway.
const GUARDED_AFTER: u64 = 10;
/// Seconds to wait before a wave without proxies is skipped. The proxies of a zone that has just connected may still be unknown.
const PROXIES_KNOWN: u64 = 2;
/// When a proxy freezes briefly, all the resulting slow calls are assumed to be reported within this many seconds of the first one.
const STALL: u64 = 2;
/// Seconds of later calls that decide a finding: whether they confirm it, or slow calls become quick again. The bake time is extended for them.
const DECIDED_AFTER: u64 = 8;
/// Seconds after the start of a wave before the volume gate (the check for a drop in the number of calls) applies. A sidecar with many
/// services may report only every 30 s.
const VOLUME_AFTER: u64 = 45;
/// Seconds after the start of a wave at which the check for a drop in call volume stops. A bad change reduces the number of calls at once.
/// A later drop is more likely normal daily variation.
const VOLUME_UNTIL: u64 = 600;
/// Maximum length in seconds of the traffic sample for the final health check of a wave.
const LONGEST_SAMPLE: u64 = 3600;

/// Seconds between two checks: one sixtieth of the bake time, at most `LONGEST_PAUSE`. It is zero if the bake time is shorter than one
/// minute.
fn pause(rollout: &ActiveRollout) -> u64 {
    (rollout.spec.bake.0.as_secs() / 60).min(LONGEST_PAUSE)
}

/// Returns the health checks (gates) that apply to the calls of the last `age` seconds.
pub(crate) fn gates(rollout: &ActiveRollout, sample: &TrafficSample, age: u64) -> BTreeSet<RolloutGate> {
    let least = VOLUME_AFTER.min(rollout.spec.bake.0.as_secs());
    // Check for a drop in call volume only if every zone has reported a long enough period. A zone control plane that has just started sees
    // few calls, because its proxies are still connecting.
    let has_volume = (least..=VOLUME_UNTIL).contains(&age) && sample.seconds.values().all(|seconds| *seconds >= least);
    let all = [RolloutGate::Failed, RolloutGate::Refused, RolloutGate::Slow]
        .into_iter()
        .chain(has_volume.then_some(RolloutGate::Volume));
    all.filter(|gate| !rollout.spec.ignore.contains(gate)).collect()
}

/// Watches one rollout on the leader and decides its next step. It holds only state that a new leader can rebuild.
#[derive(Debug, Default)]
pub struct RolloutSupervisor {
    /// The watched wave: the revision that created the rollout, and the wave's number.
    wave: (u64, usize),
    /// The version of the stored rollout at the last look.
    version: u64,
    /// The revision that began the wave. A new leader knows it only for the first wave.
    revision: Option<u64>,
    watch: Watch,
    baseline: WaveBaseline,
    /// When the current wave's bake time (monitoring period) began. `None` if this supervisor has not started it, for example after a
    /// leader change.
    watched_since: Option<Timestamp>,
    /// The time by which a brief latency spike should be over: [`STALL`] seconds after slow calls were first seen.
    stall_end: Option<Timestamp>,
    /// In an upgrade of proxies: how far the machines and workloads of the wave have come.
    orders: Orders,
}

/// The inputs of one check.
struct Check<'a> {
    rollout: &'a ActiveRollout,
    catalog: &'a ResourceCatalog,
    zones: &'a dyn DiagnosticQueryHandler,
    now: Timestamp,
    proxies: Proxies,
    /// Empty unless this check needs it.
    effect: Effect,
}

impl Check<'_> {
    fn applies(&self, gate: RolloutGate) -> bool {
        !self.rollout.spec.ignore.contains(&gate)
    }

    /// The changed proxies that hold up the wave, if their zones have had it for `waited` seconds.
    fn lagging(&self, scope: &RolloutScope, waited: u64) -> Vec<Lag<'_>> {
        let lagging = self.effect.lagging(effect::least_lag(waited));
        let counts = self.applies(RolloutGate::Config) || waited < GUARDED_AFTER;
        lagging
            .filter(|(zone, lag)| counts && scope.of_proxy(zone, lag).has_changes())
            .collect()
    }

    /// Returns the pause that is due if one of these proxies stays behind.
    fn pause_for(&self, mut lagging: Vec<Lag<'_>>) -> Option<RolloutStep> {
        lagging.retain(|(_, lag)| lag.seconds >= STAYS_BEHIND && self.applies(RolloutGate::Config));
        effect::describe(&lagging, "the changes").map(RolloutStep::Pause)
    }
}

impl RolloutSupervisor {
    /// Checks a rollout, and returns the step that is due. Call it about once a second.
    pub async fn next_step(
        &mut self,
        rollout: &ActiveRollout,
        catalog: &ResourceCatalog,
        zones: &dyn DiagnosticQueryHandler,
        now: Timestamp,
    ) -> Option<RolloutStep> {
        let wave = (rollout.resource.create_revision, rollout.status.wave);
        if self.wave != wave {
            let baseline = std::mem::take(&mut self.baseline);
            let baseline = (self.wave.0 == wave.0).then_some(baseline);
            let has_just_begun = baseline.is_some() && rollout.resource.version == self.version + 1;
            let revision = match rollout.status.wave {
                ..=1 => Some(rollout.resource.create_revision),
                _ => has_just_begun.then_some(rollout.resource.mod_revision),
            };
            *self = Self {
                wave,
                baseline: baseline.map(WaveBaseline::next_wave).unwrap_or_default(),
                revision,
                watch: Watch::new(now),
                ..Self::default()
            };
        }
        self.version = rollout.resource.version;
        if let Some(why) = rollout.conflict_reason(&catalog.durable) {
            return Some(RolloutStep::RollBack(why));
        }
        let is_running = rollout.status.phase == RolloutPhase::Running;
        let watched_since = rollout.status.watched_since().filter(|since| Some(*since) == self.watched_since);
        let is_delivering = is_running && watched_since.is_none();
        // Seconds since the end of the bake time.
        let overdue = watched_since.and_then(|since| seconds(since, now).checked_sub(rollout.spec.bake.0.as_secs()));
        let overdue = overdue.filter(|_| is_running);
        if !self.watch.begin_check(is_delivering || overdue.is_some(), pause(rollout), now) {
            return None;
        }
        let mut scope = RolloutScope::of(rollout, catalog);
        scope.note_baked(self.watch.in_effect_since.map_or(0, |since| seconds(since, now)));
        let proxies = Proxies::of(&scope, catalog);
        let is_upgrade = rollout.spec.is_upgrade();
        let waiting = if is_delivering && !is_upgrade {
            rollout.waiting_for(catalog)
        } else {
            Vec::new()
        };
        let has_refusals = proxies.newly_refusing(&rollout.status).next().is_some();
        // An upgrade changes no resource, so every new refusal counts against it.
        let mut effect = match !is_upgrade && ((is_delivering && waiting.is_empty()) || overdue.is_some() || has_refusals) {
            true => Box::pin(Effect::ask(self.revision, catalog, zones)).await,
            false => Effect::default(),
        };
        // Once the proxies have run the wave, a refusal has another cause.
        if self.revision.is_none() || self.watch.in_effect_since.is_some() {
            effect.doubt_causes();
        }
        let check = Check {
            rollout,
            catalog,
            zones,
            now,
            proxies,
            effect,
        };
        let refused = check.proxies.step_for_refusals(&rollout.status, &scope, &check.effect);
        if let Some(step) = refused.filter(|_| check.applies(RolloutGate::Config)) {
            return Some(step);
        }
        if is_delivering && is_upgrade {
            return Box::pin(self.upgrade(&check, &mut scope)).await;
        }
        if is_delivering && let Some(step) = self.deliver(&check, &scope, &waiting) {
            return Some(step);
        }
        let step = self.judge(&check, &mut scope, overdue).await?;
        if is_upgrade && matches!(step, RolloutStep::Advance(_) | RolloutStep::Commit(_)) {
            return Box::pin(stop_if_undone(rollout, zones)).await.or(Some(step));
        }
        Some(step)
    }

    /// Upgrades more proxies of the wave, unless calls have got worse. Begins the bake time once all run the new version.
    async fn upgrade(&mut self, check: &Check<'_>, scope: &mut RolloutScope) -> Option<RolloutStep> {
        if let Some(step) = self.judge(check, scope, None).await {
            return Some(step);
        }
        let step = self.orders.upgrade(check.rollout, check.zones, check.now).await?;
        if step == RolloutStep::Watch {
            self.watch.in_effect_since.get_or_insert(check.now);
            self.watched_since = Some(check.now);
        }
        Some(step)
    }

    /// Begins the bake time once the proxies of the wave run the changes. `waiting` names the zones that have not stored them yet. A new
    /// leader restarts the bake time.
    fn deliver(&mut self, check: &Check<'_>, scope: &RolloutScope, waiting: &[String]) -> Option<RolloutStep> {
        let Check { rollout, now, .. } = *check;
        let is_late = seconds(rollout.resource.modified.max(self.watch.first_check), now) >= DELIVERY;
        if !waiting.is_empty() {
            let zones = some_of(waiting.iter().map(String::as_str));
            let why = format!("the changes have not reached {zones} within {DELIVERY} s; see `ursactl zone list`");
            return is_late.then_some(RolloutStep::Pause(why));
        }
        let lagging = check.lagging(scope, self.watch.note_stored(now));
        if !lagging.is_empty() {
            return check.pause_for(lagging);
        }
        if let Some(why) = check
            .effect
            .gap(|zone| scope.has_reached(zone) && check.applies(RolloutGate::Config))
        {
            return is_late.then_some(RolloutStep::Pause(why));
        }
        self.watch.in_effect_since.get_or_insert(now);
        self.watched_since = Some(now);
        Some(RolloutStep::Watch)
    }

    /// Checks the calls. `overdue` is set once the bake time is over.
    async fn judge(&mut self, check: &Check<'_>, scope: &mut RolloutScope, overdue: Option<u64>) -> Option<RolloutStep> {
        let Check {
            rollout,
            catalog,
            zones,
            now,
            ..
        } = *check;
        self.baseline.complete(rollout, catalog, zones, now).await;
        let statistics = Statistics::of(rollout, zones);
        let since = self.watch.counts_from(self.watch.first_check, GUARDED_AFTER);
        let (mut sample, age) = (statistics.since(since, now).await, seconds(since, now));
        scope.follow(&self.baseline.wave);
        scope.follow(&sample);
        let mut findings = self.findings(scope, &sample, &gates(rollout, &sample, age));
        if pause(rollout) == 0 {
            Box::pin(self.excuse_stall(rollout, scope, &mut findings, zones, now)).await;
        }
        if let Some(why) = self.confirm(check, scope, &findings).await {
            return Some(RolloutStep::RollBack(why));
        }
        let watched_since = rollout
            .status
            .watched_since()
            .filter(|_| rollout.status.phase == RolloutPhase::Running);
        let is_empty = scope.is_empty_wave() && !rollout.spec.is_upgrade();
        if is_empty && findings.is_empty() && watched_since.is_some_and(|since| seconds(since, now) >= PROXIES_KNOWN) {
            return Some(RolloutStep::Advance(format!("wave {} changes no proxy", rollout.status.wave)));
        }
        let (overdue, bake) = (overdue?, rollout.spec.bake.0.as_secs());
        // Later calls must confirm a finding, or show that it was a stall. Wait until enough of them are reported.
        let is_slow = findings.iter().any(|finding| finding.gate == RolloutGate::Slow);
        let undecided_from = self.stall_end.filter(|_| is_slow).or(self.watch.confirm_from);
        let late = sample.late(|edge| scope.has_changes(edge));
        if overdue < REPORTS_WITHIN && undecided_from.is_some_and(|from| seconds(from, now) < DECIDED_AFTER + late) {
            return None;
        }
        if let Some(zone) = self.restarted_zone(rollout, scope, &sample) {
            let is_named = rollout.wave().is_some_and(|wave| wave.zones.contains(zone));
            if overdue < REPORTS_WITHIN {
                return None;
            }
            if let Some(why) = sample.missing_zone(|missing| is_named && missing == zone) {
                return Some(RolloutStep::Pause(why));
            }
        }
        let lagging = check.lagging(scope, u64::MAX);
        if !lagging.is_empty() {
            return check.pause_for(lagging);
        }
        // Half of the bake time is enough if it shows enough calls, and nothing is in doubt.
        let is_clear = findings.is_empty() && lacks_numbers(rollout, scope, &sample).is_none();
        let least = if is_clear || overdue >= REPORTS_WITHIN {
            bake.div_ceil(2)
        } else {
            bake
        };
        if let Some(why) = sample.unreported(overdue, least, |edge| scope.has_changes(edge)) {
            return (overdue >= REPORTS_WITHIN).then_some(RolloutStep::Pause(why));
        }
        if findings.is_empty()
            && let Some(whole) = statistics.whole(bake, LONGEST_SAMPLE).await
        {
            sample = whole;
            scope.follow(&sample);
            findings = self.findings(scope, &sample, &gates(rollout, &sample, age));
        }
        Some(match findings.first() {
            Some(finding) => RolloutStep::Pause(finding.text.clone()),
            None => last_step(check, scope, &sample),
        })
    }

    /// Returns a zone with changed proxies whose control plane has stopped during the wave, and has not yet counted calls for half of the
    /// bake time again. Without its calls, a wave that needs no minimum of calls would pass unwatched.
    fn restarted_zone(&self, rollout: &ActiveRollout, scope: &RolloutScope, sample: &TrafficSample) -> Option<&str> {
        let least = (rollout.spec.bake.0.as_secs() / 2).min(RECENT_SECONDS / 2);
        let is_missing = |zone: &str| rollout.spec.min_calls == 0 && sample.missing.iter().any(|missing| missing.zone == zone);
        let is_short = |zone: &str| sample.seconds.get(zone).is_some_and(|seconds| *seconds < least);
        let mut zones = self.baseline.wave.seconds.keys().map(String::as_str);
        zones.find(|zone| scope.has_reached(zone) && (is_missing(zone) || is_short(zone)))
    }

    fn findings(&self, scope: &RolloutScope, now: &TrafficSample, gates: &BTreeSet<RolloutGate>) -> Vec<RolloutGateFailure> {
        let before = &self.baseline;
        RolloutGateInput { scope, before, now }.findings(gates)
    }

    /// Removes findings of slow calls if a brief stall caused them. A busy machine may stop a proxy for a second, which is a large part of
    /// a short bake time.
    ///
    /// If later calls are fast, the finding is removed. The finding is attributed to the rollout only if later calls are slow too.
    async fn excuse_stall(
        &mut self,
        rollout: &ActiveRollout,
        scope: &RolloutScope,
        findings: &mut Vec<RolloutGateFailure>,
        zones: &dyn DiagnosticQueryHandler,
        now: Timestamp,
    ) {
        let is_slow = |finding: &RolloutGateFailure| finding.gate == RolloutGate::Slow;
        if !findings.iter().any(is_slow) {
            self.stall_end = None;
            return;
        }
        let since = seconds(*self.stall_end.get_or_insert(Timestamp(now.0 + STALL * 1000)), now);
        let later = match since {
            0 => TrafficSample::default(),
            _ => Statistics::of(rollout, zones).last(since.min(RECENT_SECONDS)).await,
        };
        let (before, now) = (&self.baseline, &later);
        let later = RolloutGateInput { scope, before, now };
        let again = later.findings(&[RolloutGate::Slow].into());
        findings.retain(|finding| !is_slow(finding) || !later.is_quick(&finding.group));
        for finding in findings.iter_mut().filter(|finding| is_slow(finding)) {
            finding.blames_rollout &= again.iter().any(|again| again.group == finding.group);
        }
    }

    /// Returns the reason for a rollback, once later calls confirm a finding. A bake time below one minute needs no confirmation.
    async fn confirm(&mut self, check: &Check<'_>, scope: &RolloutScope, findings: &[RolloutGateFailure]) -> Option<String> {
        let rules = Confirmation {
            after: pause(check.rollout),
            least_ms: 1,
            needs_same_group: true,
        };
        let (before, statistics) = (&self.baseline, Statistics::of(check.rollout, check.zones));
        let judge = |now: &TrafficSample| {
            let failed = findings.iter().filter(|one| one.blames_rollout && one.gate != RolloutGate::Volume);
            RolloutGateInput { scope, before, now }.findings(&failed.map(|one| one.gate).collect())
        };
        let (finding, _) = self.watch.confirm(findings, rules, statistics, check.now, judge).await?;
        Some(finding.text.clone())
    }
}

/// Ends a wave in which no call got worse. The wave passes only if the calls could have shown harm.
fn last_step(check: &Check<'_>, scope: &RolloutScope, sample: &TrafficSample) -> RolloutStep {
    let Check { rollout, catalog, .. } = *check;
    let blind_spot = || blind_spots::find(rollout, scope, sample, catalog).filter(|_| rollout.spec.min_calls > 0);
    if let Some(why) = lacks_numbers(rollout, scope, sample).or_else(blind_spot) {
        return RolloutStep::Pause(why);
    }
    let (before, connected) = (rollout.status.proxies, check.proxies.connected);
    if check.applies(RolloutGate::Proxies) && connected * 2 < before {
        return RolloutStep::Pause(format!("only {connected} of {before} proxies with the changes are still connected"));
    }
    let calls = sample.sum(|edge| scope.has_changes(edge));
    if check.applies(RolloutGate::Failed) && rollout.spec.min_calls > 0 && calls.failed() == calls.calls() {
        return RolloutStep::Pause(format!(
            "all {} calls failed, as before the wave, so its effect is not known",
            calls.calls()
        ));
    }
    RolloutStep::Advance(format!(
        "wave {} passed with {} calls, of which {} failed{}",
        rollout.status.wave,
        calls.calls(),
        calls.failed(),
        check.effect.caveat(|zone| scope.has_reached(zone))
    ))
}

/// Returns the reason if a wave has too little traffic data to pass.
fn lacks_numbers(rollout: &ActiveRollout, scope: &RolloutScope, sample: &TrafficSample) -> Option<String> {
    let needed = rollout.spec.min_calls;
    let is_named = |zone: &str| rollout.wave().is_some_and(|wave| wave.zones.contains(zone));
    if let Some(why) = sample.missing_zone(|zone| needed > 0 && is_named(zone)) {
        return Some(why);
    }
    let edges = sample.edges.iter();
    let edges = edges.filter(|(edge, counts)| !scope.may_reach_unready_pods(edge) && !scope.is_denied(edge, counts));
    let calls: f64 = edges.map(|(edge, counts)| float(counts.calls()) * scope.share_of_wave(edge)).sum();
    let calls = calls.floor().abs();
    (calls < float(needed))
        .then(|| format!("only {calls} calls went through the proxies that got the changes in this wave; {needed} are needed"))
}
