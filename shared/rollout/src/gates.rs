//! The gates of a rollout. They compare the calls through changed proxies with the same calls before the wave, and with calls through
//! unchanged proxies.
//!
//! Calls are worse if the difference is both large and unlikely to be chance. The test is the likelihood ratio of two shares (a G-test). It runs for
//! each edge, each service and all calls together; the more tests there are, the more evidence each one needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use ursa_model::kind::rollout::RolloutGate;
use ursa_traffic::{CallCounts, CallingWorkload, Reason, TrafficEdge};

use crate::{RolloutScope, TrafficSample, WaveBaseline, float, sample::MIN_BASELINE_CALLS};

/// Evidence threshold of a single statistical test, as the natural logarithm of the likelihood ratio. If calls are independent, fewer than
/// 1 in 100,000 tests reach the threshold by chance.
const EVIDENCE: f64 = 10.0;
/// A rollout pauses as possibly harmful when both of these thresholds are reached. The first is the rise in the share of failed or refused
/// calls. The second is the log-likelihood ratio of that rise. It is lower than `EVIDENCE`, because a baseline with few calls cannot give a
/// higher ratio.
const SUSPICION: (f64, f64) = (0.10, 3.0);
/// Minimum number of bad (for example failed or slow) calls before a health check reports a problem.
const MIN_BAD_CALLS: f64 = 5.0;
/// Minimum number of fast calls needed to conclude that earlier slow calls were only a brief stall.
const MIN_FAST_CALLS: f64 = 20.0;
/// If there are no statistics from before the rollout, the checks assume that this many calls were made then, and that all succeeded. A pool
/// of connections that worked counts as that many calls too.
const ASSUMED_CALLS: u64 = 100;
/// Milliseconds that calls may take longer if a drain or a failover has moved them to another zone: a round trip between two continents.
const FURTHER_AWAY: f64 = 200.0;
/// A call is slow if it takes much longer than nearly all earlier calls.
const SLOW_TAIL: Slow = Slow {
    quantile: 0.95,
    factor: 1.5,
    milliseconds: 10.0,
};
/// A second test for slow calls: a call takes far longer than the median of earlier calls. Without it, a few long downloads would hide a slowdown of
/// all short calls.
const SLOW_TYPICAL: Slow = Slow {
    quantile: 0.5,
    factor: 3.0,
    milliseconds: 100.0,
};
/// If the share of slow calls rises by this much, the gate fails even if calls through unchanged proxies are slow too.
const MOSTLY_SLOW: f64 = 0.5;
/// The assumed reporting delay, in seconds, of a zone that does not say how far its proxies have reported.
const UNREPORTED: u64 = 4;
/// The time that proxies have reported may be too long by this many seconds, because zones sum reports in steps.
const IMPRECISION: u64 = 2;

/// The definition of a slow call. Let `q` be the latency of earlier calls at `quantile`. A call is slow if its latency is at least `q *
/// factor` and at least `q + milliseconds`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Slow {
    quantile: f64,
    factor: f64,
    milliseconds: f64,
}

impl Slow {
    /// The latency in milliseconds from which a call is slow.
    fn limit(self, baseline: &CallCounts) -> Option<f64> {
        let usual = baseline.latency.quantile(self.quantile)?;
        Some((usual * self.factor).max(usual + self.milliseconds).ceil())
    }
}

/// The kind of call that a test counts as bad.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Measure {
    Failed,
    Refused,
    Slow(Slow),
    /// Calls that may have been cut short: [`CallCounts::inconclusive`]. A rise in these calls pauses a rollout.
    Inconclusive,
}

impl Measure {
    fn gate(self) -> RolloutGate {
        match self {
            Self::Failed | Self::Inconclusive => RolloutGate::Failed,
            Self::Refused => RolloutGate::Refused,
            Self::Slow(_) => RolloutGate::Slow,
        }
    }

    /// Returns the number of bad calls that ended as they do when a permission or strict mutual TLS refuses the caller: with status 403 for
    /// HTTP, and without an answer for TCP.
    fn denials(self, counts: &CallCounts) -> u64 {
        match self {
            Self::Refused => counts.calls_with(|reason| matches!(reason, Reason::Status(403) | Reason::GrpcStatus(7))),
            Self::Failed if counts.requests == 0 => counts.calls_with(|reason| reason == Reason::Closed),
            _ => 0,
        }
    }

    /// Returns the number of calls that would have gone to a bad instance, had their callers not avoided it.
    fn diverted(self, counts: &CallCounts) -> u64 {
        match self {
            Self::Failed => counts.all_diverted().failing,
            Self::Slow(_) => counts.all_diverted().slow,
            Self::Refused | Self::Inconclusive => 0,
        }
    }

    /// Returns the smallest rise in the share of bad calls that can fail a gate. `share` is the fraction of calls that go through changed
    /// proxies.
    ///
    /// The result is higher for refused calls, which clients can cause themselves. It is also higher for slow calls, which a busy machine
    /// can cause.
    fn least_rise(self, share: f64) -> f64 {
        match self {
            Self::Failed => 0.01 * share.max(0.1),
            Self::Refused => 0.05 * share.max(0.1),
            Self::Slow(_) => 0.10 * share.max(0.5),
            Self::Inconclusive => 0.20 * share.max(0.25),
        }
    }
}

/// A set of calls that one statistical test covers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RolloutGateCallGroup {
    Edge(Box<TrafficEdge>),
    From(CallingWorkload),
    /// Calls to the service of this name, in all zones.
    To(String),
    All,
}

impl fmt::Display for RolloutGateCallGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Edge(edge) => write!(f, "calls from {} in {} to {}", edge.from, edge.from.zone, edge.to),
            Self::From(caller) => write!(f, "calls from {caller} in {}", caller.zone),
            Self::To(service) => write!(f, "calls to {service}"),
            Self::All => f.write_str("calls with the changes"),
        }
    }
}

/// A gate's report that a group of calls fails more often, is slower or has become rarer than before.
#[derive(Clone, Debug, PartialEq)]
pub struct RolloutGateFailure {
    pub gate: RolloutGate,
    pub group: RolloutGateCallGroup,
    /// A sentence for the user that gives the numbers.
    pub text: String,
    /// Whether the rollout is the likely cause. It is `false` if calls through unchanged proxies show the same problem, or if there is
    /// nothing to compare with and the changes do not explain the problem.
    pub blames_rollout: bool,
    /// Whether later calls must show the problem again, because a restart of one instance can look the same.
    pub(crate) needs_confirmation: bool,
    evidence: f64,
}

/// The number of bad (for example failed or slow) calls in a group, and the number that the group's baseline predicts.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    calls: f64,
    /// The estimated number of calls that went through a changed proxy.
    with_changes: f64,
    bad: f64,
    expected: f64,
    /// The number of baseline calls from which the prediction was made.
    baseline: f64,
    /// The number of bad calls on edges (pairs of caller and callee) that have no statistics from before the rollout.
    unexplained: f64,
    /// The number of [`Measure::denials`] by proxies whose permissions or MeshTLS the rollout has changed.
    denied: f64,
    /// The number of failed calls that may have failed in a zone without the changes.
    elsewhere: f64,
    /// The number of bad calls that are only [diverted](CallCounts::diverted).
    diverted: f64,
    /// Latency in milliseconds from which a call is slow. Set only for a single edge.
    limit: Option<f64>,
}

/// Kullback-Leibler divergence of two shares.
fn divergence(share: f64, from: f64) -> f64 {
    let part = |a: f64, b: f64| if a > 0.0 { a * (a / b).ln() } else { 0.0 };
    part(share, from) + part(1.0 - share, 1.0 - from)
}

/// Returns the log-likelihood ratio that two samples differ by more than chance. Each sample is a size and a share.
fn evidence((n, p): (f64, f64), (m, q): (f64, f64)) -> f64 {
    let pooled = (n * p + m * q) / (n + m);
    n * divergence(p, pooled) + m * divergence(q, pooled)
}

impl Tally {
    /// Counts the bad calls of one edge (a caller and a callee). `share` is the fraction of the edge's calls that go through a changed
    /// proxy. Returns `None` if `measure` does not apply to this edge.
    fn of(measure: Measure, now: &CallCounts, baseline: Option<&CallCounts>, share: f64) -> Option<Self> {
        let limit = match measure {
            // Streams often end without a clear success or failure. So test such calls only if there is a baseline to compare with.
            Measure::Inconclusive if baseline.is_none() => return None,
            // Do not test TCP latency. It is the time of the TLS handshake, which depends on the machine's load and not on any policy.
            Measure::Slow(_) if now.requests == 0 => return None,
            // Skip a baseline with many errors. Errors are often fast, so a change that fixes them would look like a slowdown.
            Measure::Slow(slow) => Some(slow.limit(baseline.filter(|calls| (calls.failed() + calls.refused()) * 3 < calls.calls())?)?),
            _ => None,
        };
        let count = |counts: &CallCounts| match limit {
            Some(limit) => (float(counts.latency.calls()), float(counts.latency.slower(limit))),
            None => {
                let bad = match measure {
                    Measure::Refused => counts.refused(),
                    Measure::Inconclusive => counts.inconclusive,
                    // If the proxy does not classify calls as successful or failed, also use its timeout counter. A timeout after the
                    // response headers has no error status.
                    _ if counts.classified == 0 => counts.failed().max(counts.timeouts),
                    _ => counts.failed(),
                };
                (float(counts.calls()), float(bad.min(counts.calls())))
            }
        };
        let with_diverted = |counts: &CallCounts| {
            let (calls, bad) = count(counts);
            (calls, (bad + float(measure.diverted(counts))).min(calls))
        };
        let (calls, bad) = with_diverted(now);
        let (earlier, earlier_bad) = baseline.map_or((float(ASSUMED_CALLS), 0.0), with_diverted);
        (calls > 0.0).then(|| Self {
            calls,
            with_changes: calls * share,
            bad,
            expected: calls * earlier_bad / earlier,
            baseline: earlier,
            unexplained: if baseline.is_none() { bad } else { 0.0 },
            denied: 0.0,
            elsewhere: 0.0,
            diverted: bad - count(now).1,
            limit,
        })
    }

    fn add(&mut self, other: &Self) {
        self.calls += other.calls;
        self.with_changes += other.with_changes;
        self.bad += other.bad;
        self.expected += other.expected;
        self.baseline += other.baseline;
        self.unexplained += other.unexplained;
        self.denied += other.denied;
        self.elsewhere += other.elsewhere;
        self.diverted += other.diverted;
    }

    /// The share of bad calls now, and before.
    fn shares(&self) -> (f64, f64) {
        (self.bad / self.calls, self.expected / self.calls)
    }

    /// The log-likelihood ratio that the share of bad calls has risen. It is zero if the rise is too small to matter.
    fn evidence(&self, measure: Measure) -> f64 {
        let (now, before) = self.shares();
        let least_rise = measure.least_rise(self.with_changes / self.calls);
        let tolerated = before + before.min((1.0 - before) / 4.0).max(least_rise);
        match self.bad >= MIN_BAD_CALLS && now >= tolerated {
            true => evidence((self.calls, now), (self.baseline, before)),
            false => 0.0,
        }
    }

    /// Returns the log-likelihood ratio that this group has a larger share of bad calls than `others`. Both groups cover the same period.
    fn evidence_against(&self, others: &Self) -> f64 {
        let (now, theirs) = (self.shares().0, others.shares().0);
        match now > theirs {
            true => evidence((self.calls, now), (others.calls, theirs)),
            false => 0.0,
        }
    }

    fn rise(&self) -> f64 {
        (self.bad - self.expected) / self.calls
    }

    fn text(&self, measure: Measure, group: &RolloutGateCallGroup) -> String {
        let what = match (measure, self.limit) {
            (Measure::Slow(_), Some(limit)) => format!("took {limit} ms or longer"),
            (Measure::Slow(_), None) => "were slow".to_owned(),
            (Measure::Refused, _) => "were refused".to_owned(),
            (Measure::Inconclusive, _) => "were ended early or had no answer".to_owned(),
            (Measure::Failed, _) => "failed".to_owned(),
        };
        let (now, before) = self.shares();
        let or_diverted = if self.diverted > 0.0 {
            ", or were diverted from a bad instance"
        } else {
            ""
        };
        let numbers = format!("{} of {} {group} {what}{or_diverted} ({:.1} %)", self.bad, self.calls, now * 100.0);
        match self.lacks_baseline() {
            true if self.is_mostly_denied() => format!("{numbers} after the rollout changed who may call"),
            true => format!("{numbers}, and there are no earlier calls to compare with"),
            false if measure == Measure::Inconclusive => format!(
                "{numbers}, against {:.1} % before; Ursa cannot see whether their callers got what they needed",
                before * 100.0
            ),
            false => format!("{numbers}, against {:.1} % before", before * 100.0),
        }
    }

    fn lacks_baseline(&self) -> bool {
        self.unexplained * 2.0 > self.bad
    }

    fn is_mostly_denied(&self) -> bool {
        self.denied * 2.0 > self.bad
    }

    fn is_mostly_elsewhere(&self) -> bool {
        self.elsewhere * 2.0 > self.bad
    }
}

/// The inputs of a rollout's health checks: the call statistics from before the current wave, and those since the wave began.
#[derive(Clone, Copy, Debug)]
pub struct RolloutGateInput<'a> {
    pub scope: &'a RolloutScope,
    pub before: &'a WaveBaseline,
    pub now: &'a TrafficSample,
}

impl RolloutGateInput<'_> {
    /// Runs the health checks in `gates`, and returns the problems found. Sort order: problems that the rollout probably caused come first,
    /// then problems of a single caller and callee, then problems with stronger statistical evidence.
    pub fn findings(&self, gates: &BTreeSet<RolloutGate>) -> Vec<RolloutGateFailure> {
        self.findings_with_allowance(gates, Duration::ZERO)
    }

    /// Like [`Self::findings`], but a call may take `allowance` longer before it is slow.
    pub(crate) fn findings_with_allowance(&self, gates: &BTreeSet<RolloutGate>, allowance: Duration) -> Vec<RolloutGateFailure> {
        let by_caller = self.baselines_of_callers();
        let mut findings = Vec::new();
        let slow = [SLOW_TAIL, SLOW_TYPICAL].map(|slow| {
            let milliseconds = slow.milliseconds + allowance.as_secs_f64() * 1000.0;
            Measure::Slow(Slow { milliseconds, ..slow })
        });
        for measure in [Measure::Failed, Measure::Refused, Measure::Inconclusive].into_iter().chain(slow) {
            if gates.contains(&measure.gate()) {
                findings.extend(self.bad_calls(measure, &by_caller));
            }
        }
        if gates.contains(&RolloutGate::Refused) {
            findings.extend(self.failed_handshakes());
        }
        if gates.contains(&RolloutGate::Volume) {
            findings.extend(self.lost_calls());
        }
        let rank = |finding: &RolloutGateFailure| (!finding.blames_rollout, !matches!(finding.group, RolloutGateCallGroup::Edge(_)));
        findings.sort_by(|a, b| rank(a).cmp(&rank(b)).then(b.evidence.total_cmp(&a.evidence)));
        let mut slow_groups = BTreeSet::new();
        findings.retain(|finding| finding.gate != RolloutGate::Slow || slow_groups.insert(finding.group.clone()));
        findings
    }

    /// Whether a group has enough fast calls to conclude that its latency is back at the baseline.
    pub(crate) fn is_quick(&self, group: &RolloutGateCallGroup) -> bool {
        let by_caller = self.baselines_of_callers();
        [SLOW_TAIL, SLOW_TYPICAL].map(Measure::Slow).into_iter().all(|measure| {
            let is_quick = |tally: &Tally| tally.calls >= MIN_FAST_CALLS && tally.rise() < measure.least_rise(0.0);
            self.tallies(measure, &by_caller).0.get(group).is_some_and(is_quick)
        })
    }

    /// Sums the baseline calls of each caller. This sum is the baseline when a route sends the caller's calls to a service that got no
    /// calls before.
    fn baselines_of_callers(&self) -> BTreeMap<&CallingWorkload, CallCounts> {
        let mut by_caller: BTreeMap<&CallingWorkload, CallCounts> = BTreeMap::new();
        for (edge, counts) in self
            .before
            .wave
            .edges
            .iter()
            .filter(|(edge, _)| self.scope.of_caller(edge).has_changes())
        {
            by_caller
                .entry(&edge.from)
                .or_default()
                .add_calls(self.before.of(edge).unwrap_or(counts));
        }
        by_caller
    }

    /// Counts the bad calls of each group. Returns two maps: one for calls through changed proxies, and one for the other calls.
    fn tallies(
        &self,
        measure: Measure,
        by_caller: &BTreeMap<&CallingWorkload, CallCounts>,
    ) -> (BTreeMap<RolloutGateCallGroup, Tally>, BTreeMap<RolloutGateCallGroup, Tally>) {
        let (mut with, mut without) = (
            BTreeMap::<RolloutGateCallGroup, Tally>::new(),
            BTreeMap::<RolloutGateCallGroup, Tally>::new(),
        );
        let pool = CallCounts {
            connections: ASSUMED_CALLS,
            ..CallCounts::default()
        };
        for (edge, counts) in &self.now.edges {
            if (measure != Measure::Refused && self.scope.may_reach_unready_pods(edge)) || self.scope.is_denied(edge, counts) {
                continue;
            }
            let has_changes = self.scope.of_edge(edge).has_changes();
            let is_comparable = measure != Measure::Inconclusive && self.scope.of_caller(edge).has_changes();
            let of_caller = by_caller.get(&edge.from).filter(|_| is_comparable);
            let has_pool = measure == Measure::Failed && counts.requests == 0 && self.before.had_pool(edge);
            let mut baselines = has_pool.then_some(&pool).into_iter().chain(self.before.of(edge)).chain(of_caller);
            let baseline = baselines.find(|counts| counts.calls() >= MIN_BASELINE_CALLS);
            let measure = match (measure, baseline) {
                (Measure::Slow(slow), Some(before)) if self.scope.has_moved(edge, before, counts) => Measure::Slow(Slow {
                    milliseconds: slow.milliseconds + FURTHER_AWAY,
                    ..slow
                }),
                _ => measure,
            };
            let Some(mut tally) = Tally::of(measure, counts, baseline, self.scope.share(edge)) else {
                continue;
            };
            if measure == Measure::Failed && has_changes {
                tally.elsewhere = self.scope.failed_elsewhere(edge, counts).min(tally.bad);
            }
            // No permission applies to a caller without a sidecar, so such an answer is the application's.
            if self.scope.has_access_changes(edge) && !edge.from.is_outside() {
                tally.denied = float(measure.denials(counts)).min(tally.bad);
            }
            let tallies = if has_changes { &mut with } else { &mut without };
            for group in [RolloutGateCallGroup::To(edge.to.name.clone()), RolloutGateCallGroup::All] {
                tallies.entry(group).or_default().add(&tally);
            }
            if has_changes {
                with.insert(RolloutGateCallGroup::Edge(Box::new(edge.clone())), tally);
            }
        }
        (with, without)
    }

    fn bad_calls(&self, measure: Measure, by_caller: &BTreeMap<&CallingWorkload, CallCounts>) -> Vec<RolloutGateFailure> {
        let (with, without) = self.tallies(measure, by_caller);
        let needed = EVIDENCE + float(with.len() as u64).ln();
        let mut findings = Vec::new();
        let is_suspicious = |tally: &Tally| {
            let is_large = matches!(measure, Measure::Failed | Measure::Refused) && tally.rise() >= SUSPICION.0;
            is_large && tally.evidence(measure) >= SUSPICION.1 + needed - EVIDENCE
        };
        for (group, tally) in with
            .iter()
            .filter(|(_, tally)| tally.evidence(measure) >= needed || is_suspicious(tally))
        {
            let others = match group {
                RolloutGateCallGroup::Edge(edge) => without.get(&RolloutGateCallGroup::To(edge.to.name.clone())),
                _ => without.get(group),
            };
            // Also compare with the calls through unchanged proxies, because a recent outage may have distorted the baseline.
            let is_certain = tally.evidence(measure) >= needed || others.is_some_and(|others| tally.evidence_against(others) >= needed);
            // For slow calls, also compare with the calls to other services. A busy machine or network slows those too.
            let all_others = without
                .get(&RolloutGateCallGroup::All)
                .filter(|_| measure.gate() == RolloutGate::Slow);
            let mut others = others.into_iter().chain(all_others);
            let others = others.find(|others| others.bad >= MIN_BAD_CALLS && others.rise() >= tally.rise() / 2.0);
            if measure.gate() == RolloutGate::Slow && others.is_some() && tally.rise() < MOSTLY_SLOW {
                continue;
            }
            let mut text = tally.text(measure, group);
            // Name the edge with the worst result, so that the user knows where to look. A group of edges may reach the evidence threshold
            // before any single edge does.
            let edges = with.iter().filter(|(part, _)| match (group, part) {
                (RolloutGateCallGroup::To(service), RolloutGateCallGroup::Edge(edge)) => edge.to.name == *service,
                (RolloutGateCallGroup::All, RolloutGateCallGroup::Edge(_)) => true,
                _ => false,
            });
            if let Some((worst, _)) = edges.max_by(|(_, a), (_, b)| (a.bad - a.expected).total_cmp(&(b.bad - b.expected))) {
                text += &format!("; the worst are the {worst}");
            }
            if let Some(others) = others {
                text += &format!("; without the changes {:.1} % too", others.shares().0 * 100.0);
            }
            if tally.is_mostly_elsewhere() {
                text += "; most may have failed in zones without the changes";
            }
            if !is_certain {
                text += "; these are too few calls to be sure";
            }
            let has_other_cause = others.is_some() || tally.is_mostly_elsewhere();
            let is_explained = !tally.lacks_baseline() || tally.is_mostly_denied();
            findings.push(RolloutGateFailure {
                gate: measure.gate(),
                group: group.clone(),
                text,
                blames_rollout: is_certain && !has_other_cause && is_explained && measure != Measure::Inconclusive,
                // A restart closes connections, but causes no 403.
                needs_confirmation: !(measure == Measure::Refused && tally.is_mostly_denied()),
                evidence: tally.evidence(measure),
            });
        }
        // Prefer findings about single edges. A group of edges may also include edges whose problem has another cause.
        let is_certain_edge =
            |finding: &RolloutGateFailure| matches!(finding.group, RolloutGateCallGroup::Edge(_)) && finding.evidence >= needed;
        if findings.iter().any(is_certain_edge) {
            findings.retain(|finding| matches!(finding.group, RolloutGateCallGroup::Edge(_)));
        }
        findings
    }

    /// Finds the ports at which a changed MeshTLS refuses callers without a sidecar. Such a caller may have been refused before the wave
    /// too, so the failed handshakes must also have doubled.
    fn failed_handshakes(&self) -> impl Iterator<Item = RolloutGateFailure> {
        self.now.failed_handshakes.iter().filter_map(|(edge, failed)| {
            let before = self.before.wave.failed_handshakes.get(edge).copied().unwrap_or(0);
            (self.scope.has_tls_changes(edge) && float(*failed) >= MIN_BAD_CALLS + 2.0 * float(before)).then(|| RolloutGateFailure {
                gate: RolloutGate::Refused,
                group: RolloutGateCallGroup::Edge(Box::new(edge.clone())),
                text: format!(
                    "{failed} connections to {} failed the TLS handshake after the rollout changed its MeshTLS: their callers may have no sidecar",
                    edge.to
                ),
                blames_rollout: true,
                needs_confirmation: false,
                evidence: 0.0,
            })
        })
    }

    /// Finds callers that make fewer than half of their usual calls. A call is missing from the statistics in three cases: its listener was
    /// removed, the call never ends, or a proxy that does not classify call results responds to the call directly. But a drop can also be
    /// harmless: the caller may have finished its work.
    fn lost_calls(&self) -> Vec<RolloutGateFailure> {
        // Three counts for each caller: current calls, calls expected from the baseline, and calls in the baseline period.
        let mut callers: BTreeMap<(&CallingWorkload, bool), [f64; 3]> = BTreeMap::new();
        let touched = |edge: &TrafficEdge| Some(self.scope.of_caller(edge)).filter(|exposure| *exposure > crate::scope::Exposure::Never);
        let WaveBaseline { wave, last_seconds, .. } = self.before;
        let mut with_outcomes = BTreeSet::new();
        for (edge, counts) in wave.edges.iter().filter(|(edge, counts)| !self.scope.is_denied(edge, counts)) {
            if counts.classified > 0 {
                with_outcomes.insert(&edge.from);
                let is_quiet = last_seconds.edges.get(edge).is_none_or(|counts| counts.calls() == 0);
                if is_quiet && last_seconds.seconds.contains_key(&edge.from.zone) {
                    continue;
                }
            }
            // A pool needs no new connections while its open ones work.
            let is_pool = |now: &CallCounts| now.requests == 0 && now.calls() < MIN_BASELINE_CALLS && now.received_bytes > 0;
            if counts.requests == 0 && self.now.open.contains(edge) && self.now.edges.get(edge).is_some_and(is_pool) {
                continue;
            }
            let seconds = self.now.seconds.get(&edge.from.zone).zip(wave.seconds.get(&edge.from.zone));
            if let (Some(exposure), Some((now, before))) = (touched(edge), seconds) {
                let [_, expected, baseline] = callers.entry((&edge.from, exposure.has_changes())).or_default();
                let reported = self.now.reported.get(edge);
                let now = reported.map_or(now.saturating_sub(UNREPORTED), |one| one.seconds.saturating_sub(IMPRECISION));
                *expected += float(counts.calls()) * float(now) / float((*before).max(1));
                *baseline += float(counts.calls());
            }
        }
        for (edge, counts) in self.now.edges.iter().filter(|(edge, counts)| !self.scope.is_denied(edge, counts)) {
            if let Some([calls, ..]) = touched(edge).and_then(|exposure| callers.get_mut(&(&edge.from, exposure.has_changes()))) {
                *calls += float(counts.calls());
            }
        }
        let without = callers.iter().filter(|((_, has_changes), _)| !has_changes);
        let (others, others_expected) = without.fold((0.0, 0.0), |sum, (_, [calls, expected, _])| (sum.0 + calls, sum.1 + expected));
        let blames_rollout = others >= others_expected * 0.75;
        let also = if blames_rollout {
            ""
        } else {
            "; without the changes there are fewer too"
        };
        let mut with = callers.iter().filter(|((_, has_changes), _)| *has_changes);
        let some_go_on = with.any(|(_, [calls, expected, _])| *calls >= expected * 0.75 && *calls > 0.0);
        let needed = EVIDENCE + float(callers.len() as u64).ln();
        let finding = |(&(caller, has_changes), &[calls, expected, baseline]): (&(&CallingWorkload, bool), &[f64; 3])| {
            // Take the current period's share of all calls (current plus baseline). Test whether that share is smaller than expected.
            let evidence = (calls + baseline) * divergence(calls / (calls + baseline), expected / (expected + baseline));
            let group = RolloutGateCallGroup::From(caller.clone());
            (has_changes && calls < expected / 2.0 && evidence >= needed).then(|| RolloutGateFailure {
                gate: RolloutGate::Volume,
                text: format!("{calls} {group} reached a service, against {expected:.0} in the same time before{also}"),
                group,
                blames_rollout: blames_rollout && !(some_go_on && with_outcomes.contains(caller)),
                // This gate already covers a long period.
                needs_confirmation: false,
                evidence,
            })
        };
        callers.iter().filter_map(finding).collect()
    }
}
