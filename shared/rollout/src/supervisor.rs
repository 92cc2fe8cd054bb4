//! Decides the next step of one rollout. Only the leader has a supervisor.
//!
//! It reads the stored rollout, the catalog, the zones' traffic and the time, and returns a [`Step`] if one is due. Invariants: a wave
//! passes only after one supervisor has watched it for the whole bake time, with enough calls. A rollout pauses if traffic statistics are
//! missing, or if they cannot show the effect of the changes. A wave that changes no proxy is skipped.

use std::collections::BTreeSet;

use ursa_model::{
    Timestamp,
    kind::rollout::{Gate, Phase},
};
use ursa_state::{Catalog, question::Respondent};
use ursa_traffic::ledger::RECENT;

use crate::{
    Active, Baseline, Sample, Scope, Step, blind_spots,
    gates::{Comparison, Finding, float},
    proxies::Proxies,
    sample::seconds,
    scope::Exposure,
    waves::some_of,
};

/// How long a rollout waits for the zones of a wave to receive the changes, in seconds.
const DELIVERY: u64 = 60;
/// Seconds to wait before a wave without proxies is skipped. The proxies of a zone that has just connected may still be unknown.
const PROXIES_KNOWN: u64 = 2;
/// Retry interval in seconds for fetching the baseline (the traffic statistics from before the wave) from zones that have not sent it.
const BASELINE_AGAIN: u64 = 30;
/// Maximum interval between two health checks of a rollout, in seconds. After a check fails, the supervisor also waits at most this long
/// before it starts to collect the calls that must confirm the failure.
const LONGEST_PAUSE: u64 = 5;
/// When a proxy freezes briefly, all the resulting slow calls are assumed to be reported within this many seconds of the first one.
const STALL: u64 = 2;
/// Maximum seconds by which a short bake time is extended, to see whether slow calls become quick again.
const AFTER_STALL: u64 = 8;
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
fn pause(rollout: &Active) -> u64 {
    (rollout.spec.bake.0.as_secs() / 60).min(LONGEST_PAUSE)
}

/// Returns the health checks (gates) that apply to the rollout's calls at time `now`.
pub(crate) fn gates(rollout: &Active, sample: &Sample, now: Timestamp) -> BTreeSet<Gate> {
    let age = seconds(rollout.status.wave_started(), now);
    let least = VOLUME_AFTER.min(rollout.spec.bake.0.as_secs());
    // Check for a drop in call volume only if every zone has reported a long enough period. A zone control plane that has just started sees
    // few calls, because its proxies are still connecting.
    let has_volume = (least..=VOLUME_UNTIL).contains(&age) && sample.seconds.values().all(|seconds| *seconds >= least);
    let all = [Gate::Failed, Gate::Refused, Gate::Slow]
        .into_iter()
        .chain(has_volume.then_some(Gate::Volume));
    all.filter(|gate| !rollout.spec.ignore.contains(gate)).collect()
}

/// Watches one rollout on the leader and decides its next step. It holds only state that a new leader can rebuild.
#[derive(Debug, Default)]
pub struct Supervisor {
    /// The watched wave: the revision that created the rollout, and the wave's number.
    wave: (u64, usize),
    first_look: Timestamp,
    last_look: Timestamp,
    baseline: Baseline,
    baseline_asked: Option<Timestamp>,
    /// When the current wave's bake time (monitoring period) began. `None` if this supervisor has not started it, for example after a
    /// leader change.
    watched_since: Option<Timestamp>,
    /// Set after a health check (gate) has failed once, to the time of that failure plus the check interval. Calls made after this time
    /// must confirm the failure.
    confirm_from: Option<Timestamp>,
    /// The time by which a brief latency spike should be over: [`STALL`] seconds after slow calls were first seen.
    stall_end: Option<Timestamp>,
}

impl Supervisor {
    /// Checks a rollout, and returns the step that is due. Call it about once a second.
    pub async fn next_step(&mut self, rollout: &Active, catalog: &Catalog, zones: &dyn Respondent, now: Timestamp) -> Option<Step> {
        let wave = (rollout.resource.create_revision, rollout.status.wave);
        if self.wave != wave {
            let baseline = Some(std::mem::take(&mut self.baseline)).filter(|_| self.wave.0 == wave.0);
            *self = Self {
                wave,
                baseline: baseline.map(Baseline::next_wave).unwrap_or_default(),
                first_look: now,
                ..Self::default()
            };
        }
        if let Some(why) = rollout.overtaken(&catalog.durable) {
            return Some(Step::RollBack(why));
        }
        let is_running = rollout.status.phase == Phase::Running;
        let watched_since = rollout.status.watched_since().filter(|since| Some(*since) == self.watched_since);
        if is_running
            && watched_since.is_none()
            && let Some(step) = self.deliver(rollout, catalog, now)
        {
            return Some(step);
        }
        let is_baked = is_running && watched_since.is_some_and(|since| seconds(since, now) >= rollout.spec.bake.0.as_secs());
        if !is_baked && seconds(self.last_look, now) < pause(rollout) {
            return None;
        }
        self.last_look = now;
        self.judge(rollout, catalog, zones, now, is_baked).await
    }

    /// Begins the bake time once the zones of the wave have the changes. A new leader restarts the bake time.
    fn deliver(&mut self, rollout: &Active, catalog: &Catalog, now: Timestamp) -> Option<Step> {
        let waiting = rollout.waiting_for(catalog);
        if waiting.is_empty() {
            self.watched_since = Some(now);
            return Some(Step::Watch);
        }
        (seconds(rollout.resource.modified.max(self.first_look), now) >= DELIVERY).then(|| {
            let zones = some_of(waiting.iter().map(String::as_str));
            Step::Pause(format!(
                "the changes have not reached {zones} within {DELIVERY} s; see `ursactl zones`"
            ))
        })
    }

    async fn judge(&mut self, rollout: &Active, catalog: &Catalog, zones: &dyn Respondent, now: Timestamp, is_baked: bool) -> Option<Step> {
        let scope = Scope::of(rollout, catalog);
        let proxies = Proxies::of(&scope, catalog);
        let applies = |gate| !rollout.spec.ignore.contains(&gate);
        if let Some(step) = proxies.step_for_refusals(&rollout.status).filter(|_| applies(Gate::Config)) {
            return Some(step);
        }
        if self
            .baseline_asked
            .is_none_or(|asked| !self.baseline.wave.missing.is_empty() && seconds(asked, now) >= BASELINE_AGAIN)
        {
            self.baseline_asked = Some(now);
            self.baseline.complete(rollout, catalog, zones, now).await;
        }
        let mut sample = Sample::of_wave(rollout, zones, now).await;
        let mut findings = self.findings(&scope, &sample, &gates(rollout, &sample, now));
        let is_undecided = pause(rollout) == 0 && Box::pin(self.excuse_stall(rollout, &scope, &mut findings, zones, now)).await;
        if let Some(finding) = self.confirm(rollout, &scope, &findings, zones, now).await {
            return Some(Step::RollBack(finding.text.clone()));
        }
        let watched_since = rollout.status.watched_since().filter(|_| rollout.status.phase == Phase::Running);
        if scope.is_empty_wave() && findings.is_empty() && watched_since.is_some_and(|since| seconds(since, now) >= PROXIES_KNOWN) {
            return Some(Step::Advance(format!("wave {} changes no proxy", rollout.status.wave)));
        }
        if !is_baked || is_undecided {
            return None;
        }
        // Older traffic statistics have a resolution of one minute. Shorten the window by one minute to exclude calls from before the wave.
        let whole = rollout.spec.bake.0.as_secs().saturating_sub(60).min(LONGEST_SAMPLE);
        if whole > RECENT && findings.is_empty() {
            sample = Sample::last(whole, rollout, zones).await;
            findings = self.findings(&scope, &sample, &gates(rollout, &sample, now));
        }
        if let Some(why) = findings
            .first()
            .map(|finding| finding.text.clone())
            .or_else(|| lacks_numbers(rollout, &scope, &sample))
            .or_else(|| blind_spots::find(rollout, &scope, &sample, catalog).filter(|_| rollout.spec.min_calls > 0))
        {
            return Some(Step::Pause(why));
        }
        let (before, connected) = (rollout.status.proxies, proxies.connected);
        if applies(Gate::Proxies) && connected * 2 < before {
            return Some(Step::Pause(format!(
                "only {connected} of {before} proxies with the changes are still connected"
            )));
        }
        let calls = sample.sum(|edge| scope.of_edge(edge).has_changes());
        let wave = rollout.status.wave;
        Some(Step::Advance(format!(
            "wave {wave} passed with {} calls, of which {} failed",
            calls.calls(),
            calls.failed()
        )))
    }

    fn findings(&self, scope: &Scope, now: &Sample, gates: &BTreeSet<Gate>) -> Vec<Finding> {
        let before = &self.baseline;
        Comparison { scope, before, now }.findings(gates)
    }

    /// Removes findings of slow calls if a brief stall caused them. A busy machine may stop a proxy for a second, which is a large part of
    /// a short bake time.
    ///
    /// If later calls are fast, the finding is removed. The finding is attributed to the rollout only if later calls are slow too. Returns
    /// `true` if more calls are needed to decide.
    async fn excuse_stall(
        &mut self,
        rollout: &Active,
        scope: &Scope,
        findings: &mut Vec<Finding>,
        zones: &dyn Respondent,
        now: Timestamp,
    ) -> bool {
        let is_slow = |finding: &Finding| finding.gate == Gate::Slow;
        if !findings.iter().any(is_slow) {
            self.stall_end = None;
            return false;
        }
        let since = seconds(*self.stall_end.get_or_insert(Timestamp(now.0 + STALL * 1000)), now);
        let later = match since {
            0 => Sample::default(),
            _ => Sample::last(since.min(RECENT), rollout, zones).await,
        };
        let (before, now) = (&self.baseline, &later);
        let later = Comparison { scope, before, now };
        let again = later.findings(&[Gate::Slow].into());
        findings.retain(|finding| !is_slow(finding) || !later.is_quick(&finding.group));
        for finding in findings.iter_mut().filter(|finding| is_slow(finding)) {
            finding.blames_rollout &= again.iter().any(|again| again.group == finding.group);
        }
        since < AFTER_STALL && findings.iter().any(is_slow)
    }

    /// Returns the finding that causes a rollback. A restart of one instance fails calls briefly, so later calls must confirm the finding. With a
    /// bake time below one minute, no confirmation is needed.
    async fn confirm<'a>(
        &mut self,
        rollout: &Active,
        scope: &Scope,
        findings: &'a [Finding],
        zones: &dyn Respondent,
        now: Timestamp,
    ) -> Option<&'a Finding> {
        let mut blaming = findings.iter().filter(|finding| finding.blames_rollout);
        let Some(first) = blaming.clone().next() else {
            self.confirm_from = None;
            return None;
        };
        // The check for a drop in call volume already covers a long period (45 s, or the whole bake time if that is shorter), so its result
        // needs no confirmation.
        if pause(rollout) == 0 || first.gate == Gate::Volume {
            return Some(first);
        }
        let from = *self.confirm_from.get_or_insert(Timestamp(now.0 + pause(rollout) * 1000));
        if from >= now {
            return None;
        }
        let later = Sample::last(seconds(from, now).min(RECENT), rollout, zones).await;
        let gates = blaming
            .clone()
            .map(|finding| finding.gate)
            .filter(|gate| *gate != Gate::Volume)
            .collect();
        let again = self.findings(scope, &later, &gates);
        blaming.find(|finding| {
            again
                .iter()
                .any(|again| again.blames_rollout && (again.gate, &again.group) == (finding.gate, &finding.group))
        })
    }
}

/// Returns the reason if a wave has too little traffic data to pass.
fn lacks_numbers(rollout: &Active, scope: &Scope, sample: &Sample) -> Option<String> {
    let needed = rollout.spec.min_calls;
    let is_named = |zone: &str| rollout.wave().is_some_and(|wave| wave.zones.contains(zone));
    if let Some(missing) = sample.missing.iter().find(|missing| needed > 0 && is_named(&missing.zone)) {
        return Some(format!("zone {} reported no traffic statistics: {}", missing.zone, missing.reason));
    }
    let edges = sample.edges.iter().filter(|(edge, _)| scope.of_edge(edge) == Exposure::Now);
    let calls: f64 = edges.map(|(edge, counts)| float(counts.calls()) * scope.share(edge)).sum();
    let calls = calls.floor().abs();
    (calls < float(needed))
        .then(|| format!("only {calls} calls went through the proxies that got the changes in this wave; {needed} are needed"))
}
