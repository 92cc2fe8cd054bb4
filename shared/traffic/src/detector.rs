//! Detects that an edge has more failed, refused or slow calls than usual.
//!
//! Input: the counts of every 10 s. Output: [`EdgeAnomaly`]s with their start times. The test is a sequential likelihood ratio (CUSUM): each step is
//! evidence for either the usual share of bad calls or a raised share. Evidence is summed, never below zero, until it passes a threshold.
//!
//! ```text
//! every 10 s, per edge:     watch.count(now, 10, &counts, &usual)
//! every 5 min, per mesh:    usual = Usual::of(watches)
//! then:                     watch.troubles()
//! ```
//!
//! Memory per edge: 1.2 KiB, and 16 to 32 bytes for each bucket of latency that had calls in the last five minutes. Time: 1 µs a step.
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::counts::CallCounts;

mod latency_baseline;

use latency_baseline::LatencyBaseline;

/// The evidence score at which the detector raises a notice. A notice is a weaker form of alarm that only the GUI shows.
const NOTICE: f64 = 25.0;
/// The evidence score at which the detector raises an alarm, which is sent to operators.
const ALARM: f64 = 60.0;
/// Minimum number of bad calls for a notice or an alarm.
const MIN_BAD_CALLS: u32 = 5;
/// The detector compares an edge's usual share of bad calls with a higher, hypothetical share. It raises an alarm only if the observed
/// share reaches this fraction of the higher share. So a small increase never causes an alarm, however long it lasts.
const NEAR: f64 = 0.8;
/// Maximum evidence that one 10 s step can add. With this limit, a problem that lasts less than 50 s raises no notice or alarm.
const MAX_STEP_EVIDENCE: f64 = 5.0;
/// The amount by which the evidence score decreases at each 10 s step. This makes old bad calls fade, so that they are not mistaken for the
/// start of a later problem.
const DECAY: f64 = 0.4;
/// Maximum number of calls that the detector weighs in one 10 s step. Further calls at the same moment add little information.
const MAX_STEP_CALLS: f64 = 25.0;
/// Upper limit of the summed evidence.
const MAX_EVIDENCE: f64 = 75.0;
/// The detector skips a reporting interval (a step) that is longer than this many seconds, because such an interval would make a brief
/// problem look like a lasting one.
const LONGEST_STEP: u64 = 20;

/// The detector stores an edge's past calls as sums over periods of this many seconds. Each period is called a part.
const PART: u64 = 300;
/// Length of the first part of an edge's history, in seconds. It is shorter than the others, so that a new edge is tested after two minutes.
const FIRST_PART: u64 = 120;
/// Number of five-minute periods from which an edge's baseline is computed. They add up to one hour.
const PARTS: usize = 12;
/// The baseline excludes this many of the newest five-minute periods, because a problem may have grown slowly in them.
const TOO_NEW: usize = 2;
/// An edge's usual share of bad calls is averaged with the mean share of its mesh. In that average, the mesh's mean has the weight of this
/// many calls.
const PRIOR: f64 = 100.0;
/// Lower and upper limit of an edge's usual share of bad calls. The lower limit ensures that a single bad call cannot raise a notice or an
/// alarm.
const USUAL: (f64, f64) = (0.0005, 0.5);
/// The detector compares an edge's usual share of bad calls with a higher, hypothetical share. This is the upper limit of the higher share.
/// It ensures that a single good call cannot cancel all evidence of a problem.
const MAX_BAD_SHARE: f64 = 0.95;

/// The evidence score that the recovery test must reach to end a notice or alarm. Chance alone reaches it once in 150 steps.
const RECOVERY_EVIDENCE: f64 = 5.0;
/// How many seconds an edge's calls must be good again before its notice or alarm ends.
const RECOVERY_SECONDS: u64 = 60;
/// An edge's notice ends after this many seconds without any calls. An alarm does not.
const IDLE_SECONDS: u64 = 300;
/// If an edge's share of slow or refused calls stays raised for this many seconds, the detector learns it as usual. It never learns failures so.
const ACCEPTED: u64 = 3600;

/// The share of calls that count as slow on a healthy edge: those above its 95th percentile.
const SLOW: f64 = 0.05;
/// Minimum number of responses for computing a 95th percentile.
const MIN_RESPONSES: u64 = 100;

/// Number of calls that an edge needs after a configuration change, before it can show whether that change did harm.
const SOME_CALLS: u64 = 10;

/// The kind of trouble with an edge's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AlarmKind {
    /// The calls got a server error or no complete response.
    Failed,
    /// The calls got a 4xx status, or a gRPC status that blames the caller.
    Refused,
    /// The calls took longer than 95 % of the edge's calls in the past hour.
    Slow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AnomalyLevel {
    /// A possible problem, which only the GUI shows. Expect three false notices a day per 1,000 edges.
    Notice,
    /// A likely problem, which is sent to people. Expect one false alarm in ten days per 1,000 edges.
    Alarm,
}

/// An edge's counts for about 10 s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DetectorSample {
    /// End of the step, in seconds since 1970.
    pub at: u64,
    /// The length of the step.
    pub seconds: u64,
    pub calls: u64,
    pub failed: u64,
    pub refused: u64,
    /// Calls with a known duration.
    pub answered: u64,
    /// Number of calls that took longer than the 95th percentile of the edge's latency in the past hour.
    pub slow: u64,
}

/// The mean shares of bad calls in a mesh. Edges with few calls are compared with them.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MeanBadCallRatios {
    pub failed: f64,
    pub refused: f64,
    pub slow: f64,
}

/// A detected problem: an edge has more failed, refused or slow calls than usual.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EdgeAnomaly {
    pub kind: AlarmKind,
    pub level: AnomalyLevel,
    /// The start of the step with the first bad calls, in seconds since 1970.
    pub since: u64,
    /// The share of bad calls that the tests expect, from 0 to 1. It is an estimate, which also depends on the rest of the mesh.
    pub usual: f64,
    /// The share of bad calls that was counted before the trouble. `None` if no call was counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measured: Option<f64>,
    /// Share of bad calls since the trouble began.
    pub share: f64,
    /// Number of bad calls since the trouble began.
    pub bad: u64,
    /// Seconds since the last bad call, if good calls have followed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovering: Option<u64>,
}

/// The facts about an edge that [`crate::cause`] needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EdgeHealth {
    /// The highest evidence score among the edge's tests for failed, refused and slow calls.
    pub evidence: f64,
    /// The start of the period with the edge's last ten calls, in seconds since 1970. `None` if it had fewer calls.
    pub called_since: Option<u64>,
    /// The start times of the step with the last good call and of the step with the first bad call. `None` unless the edge is degraded.
    pub worse_since: Option<(u64, u64)>,
    /// Whether the edge has an [`crate::outage`], whose start is known to a few seconds.
    #[serde(default)]
    pub is_sudden: bool,
}

impl EdgeHealth {
    /// Returns the health of an edge whose outage began at `since` and reached its full extent at `worst_since`. A change near either time may be the cause.
    pub fn of_outage(since: u64, worst_since: u64, now: u64) -> Self {
        Self {
            evidence: MAX_EVIDENCE,
            called_since: Some(now),
            worse_since: Some((since, worst_since)),
            is_sudden: true,
        }
    }
}

/// Tests one edge for failed, refused and slow calls. The zone control plane keeps one per edge.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AnomalyDetector {
    tests: [Test; 3],
    latency: LatencyBaseline,
    /// The usual 95th percentile of the latency, as it was before the calls began to get slow.
    p95_before: Option<f64>,
    /// The fewest recent steps that together contain at least ten calls. Each entry has the step's start time and its number of calls.
    newest: VecDeque<(u64, u64)>,
}

/// The number of bad calls and of all calls.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Tally {
    bad: u32,
    calls: u32,
}

/// The state of the statistical test for one kind of bad calls (failed, refused or slow) on one edge.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Test {
    kind: AlarmKind,
    /// The completed parts of the edge's history, newest last.
    past: VecDeque<Tally>,
    part: Tally,
    part_seconds: u64,
    /// The usual share of bad calls. `None` until the first part of the history is complete.
    usual: Option<f64>,
    /// The value of `usual` when the bad calls began. It is saved because `usual` keeps changing during trouble if the history is short.
    usual_before: f64,
    /// The counted share of bad calls when the bad calls began.
    #[serde(default)]
    measured_before: Option<f64>,
    evidence: f64,
    /// Start time of the last step that had calls, and no evidence of trouble.
    last_good: Option<u64>,
    /// Start time of the first step with evidence of trouble. `counted` sums the calls since then.
    since: u64,
    counted: Tally,
    level: Option<AnomalyLevel>,
    /// Evidence of recovery. `well_since` is when that evidence began.
    well: f64,
    well_since: u64,
    /// The share of bad calls before the recovery.
    worse: f64,
    last_call: u64,
}

impl Default for AnomalyDetector {
    fn default() -> Self {
        Self {
            tests: [AlarmKind::Failed, AlarmKind::Refused, AlarmKind::Slow].map(Test::new),
            latency: LatencyBaseline::default(),
            p95_before: None,
            newest: VecDeque::new(),
        }
    }
}

impl AnomalyDetector {
    /// Whether the edge has no baseline yet.
    pub fn is_new(&self) -> bool {
        self.tests.iter().all(|test| test.usual.is_none())
    }

    /// The 95th percentile of the edge's latency in the past hour, in milliseconds. While calls are slow, returns the value from before the slowdown.
    pub fn usual_p95(&self) -> Option<f64> {
        self.p95_before.or_else(|| self.latency.usual())
    }

    /// The usual share of bad calls of one kind, if the edge has a history.
    pub fn usual(&self, kind: AlarmKind) -> Option<f64> {
        self.tests.iter().find(|test| test.kind == kind)?.usual
    }

    /// The counted share of bad calls of one kind, if the edge has a history.
    pub(crate) fn measured(&self, kind: AlarmKind) -> Option<f64> {
        self.tests.iter().find(|test| test.kind == kind)?.measured()
    }

    /// Adds the counts of the `seconds` before `now`. Call it even without calls: a notice ends after five idle minutes.
    pub fn count(&mut self, now: u64, seconds: u64, counts: &CallCounts, usual: &MeanBadCallRatios) {
        if self.tests.iter().all(|test| test.kind != AlarmKind::Slow || test.evidence <= 0.0) {
            self.p95_before = self.latency.usual();
        }
        self.take(&self.step(now, seconds, counts), usual);
        if self.tests.iter().all(|test| test.learns(now)) {
            self.latency.take(seconds, &counts.latency);
        }
    }

    /// Discards the detected problems and the newest calls, because they belong to an [`crate::outage`] of this kind. They must not become
    /// part of the baseline. An alarm about failed calls outlasts an outage of another kind.
    pub(crate) fn forget_newest(&mut self, kind: AlarmKind) {
        for test in self.tests.iter_mut().filter(|test| test.kind == kind || !test.is_failing()) {
            test.end();
            (test.part, test.part_seconds) = (Tally::default(), 0);
        }
        self.latency.forget_newest();
    }

    /// Learns the baseline from counts recorded before this process started. They raise no alarm. Pass the oldest first.
    pub fn recall(&mut self, seconds: u64, counts: &CallCounts) {
        // Leave out total outages, as the monitor does while it runs.
        if counts.failed() * 5 > counts.calls() * 4 {
            return;
        }
        let step = self.step(0, seconds, counts);
        for test in &mut self.tests {
            let (tally, mean) = test.kind.tally(&step, &MeanBadCallRatios::default());
            if tally.calls > 0 {
                test.learn(seconds, tally, mean);
            }
        }
        self.latency.take(seconds, &counts.latency);
    }

    /// Creates a watch for which calls like these are usual.
    pub(crate) fn used_to(counts: &CallCounts) -> Self {
        let (mut watch, mut many) = (Self::default(), CallCounts::default());
        // A few calls would not outweigh `PRIOR`.
        (0..MIN_RESPONSES).for_each(|_| many.add(counts));
        watch.recall(FIRST_PART, &many);
        watch
    }

    fn step(&self, now: u64, seconds: u64, counts: &CallCounts) -> DetectorSample {
        let limit = self.latency.limit();
        // Add the timeouts, because calls that timed out are not in the histogram.
        let slow = limit.map_or(0, |limit| counts.latency.slower(limit).saturating_add(counts.timeouts));
        let answered = limit.map_or(0, |_| counts.latency.calls().saturating_add(counts.timeouts));
        DetectorSample {
            at: now,
            seconds,
            calls: counts.calls(),
            failed: counts.failed(),
            refused: counts.refused(),
            answered,
            slow,
        }
    }

    /// Like [`AnomalyDetector::count`], for a caller that has already classified the slow calls.
    pub fn take(&mut self, step: &DetectorSample, usual: &MeanBadCallRatios) {
        if step.seconds > LONGEST_STEP {
            return;
        }
        let begin = step.at.saturating_sub(step.seconds);
        if step.calls > 0 {
            self.newest.push_back((begin, step.calls));
            let mut calls = self.newest.iter().fold(0_u64, |sum, (_, calls)| sum.saturating_add(*calls));
            while let Some((_, oldest)) = self.newest.front().filter(|(_, oldest)| calls - oldest >= SOME_CALLS) {
                calls -= oldest;
                self.newest.pop_front();
            }
        }
        for test in &mut self.tests {
            let (tally, mean) = test.kind.tally(step, usual);
            test.take(begin, step.seconds, tally, mean);
        }
    }

    /// The current troubles, at most one of each kind.
    pub fn troubles(&self) -> impl Iterator<Item = EdgeAnomaly> {
        self.tests.iter().filter_map(Test::trouble)
    }

    /// Returns the edge's health, for [`crate::cause::find`].
    pub fn health(&self) -> EdgeHealth {
        let enough = self.newest.iter().fold(0_u64, |sum, (_, calls)| sum.saturating_add(*calls)) >= SOME_CALLS;
        let worse = || self.tests.iter().filter(|test| test.level.is_some());
        let since = worse().map(|test| test.since).min();
        let good = worse().map(|test| test.last_good.unwrap_or(test.since)).min();
        EdgeHealth {
            evidence: self.tests.iter().map(|test| test.evidence).fold(0.0, f64::max),
            called_since: self.newest.front().filter(|_| enough).map(|(begin, _)| *begin),
            worse_since: good.zip(since),
            is_sudden: false,
        }
    }
}

impl MeanBadCallRatios {
    /// Computes the mean shares of bad calls over the history of these edges. Recompute them every few minutes.
    pub fn of<'a>(watches: impl IntoIterator<Item = &'a AnomalyDetector>) -> Self {
        let start = Self::default();
        let mut sums = [start.failed, start.refused, start.slow].map(|share| (share * PRIOR, PRIOR));
        for watch in watches {
            for (test, (bad, calls)) in watch.tests.iter().zip(&mut sums) {
                for part in &test.past {
                    *bad += f64::from(part.bad);
                    *calls += f64::from(part.calls);
                }
            }
        }
        let [failed, refused, slow] = sums.map(|(bad, calls)| bad / calls);
        Self { failed, refused, slow }
    }
}

/// The shares assumed for a mesh without history.
impl Default for MeanBadCallRatios {
    fn default() -> Self {
        Self {
            failed: 0.005,
            refused: 0.02,
            slow: SLOW,
        }
    }
}

impl Tally {
    fn new(bad: u64, calls: u64) -> Self {
        let count = |number| u32::try_from(number).unwrap_or(u32::MAX);
        Self {
            bad: count(bad.min(calls)),
            calls: count(calls),
        }
    }

    fn add(&mut self, other: Self) {
        self.bad = self.bad.saturating_add(other.bad);
        self.calls = self.calls.saturating_add(other.calls);
    }

    /// Returns the share of bad calls, smoothed toward `usual`. It is computed as if there were `calls` more calls, of which the share
    /// `usual` were bad.
    fn share(self, usual: f64, calls: f64) -> f64 {
        (f64::from(self.bad) + usual * calls) / (f64::from(self.calls) + calls)
    }

    /// Returns the log-likelihood ratio of two hypotheses, given this tally: that the true share of bad calls is `a`, and that it is `b`.
    fn evidence(self, a: f64, b: f64) -> f64 {
        let (bad, calls) = (f64::from(self.bad), f64::from(self.calls));
        let weight = (MAX_STEP_CALLS / calls).min(1.0);
        weight * (bad * (a / b).ln() + (calls - bad) * ((1.0 - a) / (1.0 - b)).ln())
    }
}

impl AlarmKind {
    /// Returns the step's tally for this kind of trouble, and the mesh's mean share of such bad calls.
    fn tally(self, step: &DetectorSample, usual: &MeanBadCallRatios) -> (Tally, f64) {
        match self {
            Self::Failed => (Tally::new(step.failed, step.calls), usual.failed),
            Self::Refused => (Tally::new(step.refused, step.calls), usual.refused),
            Self::Slow => (Tally::new(step.slow, step.answered), usual.slow),
        }
    }

    /// Returns the higher, hypothetical share of bad calls that the detector compares with the usual share. It is the larger of two shares:
    /// one multiplies the usual odds by a factor, and the other adds a minimum increase to the usual share.
    fn bad(self, usual: f64) -> f64 {
        let (worse, more) = match self {
            Self::Failed => (6.0, 0.06),
            Self::Refused => (6.0, 0.25),
            Self::Slow => (5.0, 0.25),
        };
        let odds = worse * usual / (1.0 - usual);
        (odds / (1.0 + odds)).max(usual + more).min(MAX_BAD_SHARE)
    }
}

impl Test {
    fn new(kind: AlarmKind) -> Self {
        Self {
            kind,
            past: VecDeque::new(),
            part: Tally::default(),
            part_seconds: 0,
            usual: None,
            usual_before: 0.0,
            measured_before: None,
            evidence: 0.0,
            last_good: None,
            since: 0,
            counted: Tally::default(),
            level: None,
            well: 0.0,
            well_since: 0,
            worse: 0.0,
            last_call: 0,
        }
    }

    fn take(&mut self, begin: u64, seconds: u64, step: Tally, mean: f64) {
        if step.calls == 0 {
            if begin.saturating_sub(self.last_call) >= IDLE_SECONDS && self.level < Some(AnomalyLevel::Alarm) {
                self.end();
            }
            return;
        }
        self.last_call = begin;
        if let Some(usual) = self.usual {
            self.test(begin, seconds, step, if self.is_failing() { self.usual_before } else { usual });
        }
        if self.learns(begin) {
            self.learn(seconds, step, mean);
        }
    }

    fn test(&mut self, begin: u64, seconds: u64, step: Tally, usual: f64) {
        if self.level.is_some() && self.is_well(begin, seconds, step, usual) {
            self.last_good = Some(begin);
            return self.end();
        }
        if self.evidence <= 0.0 {
            self.since = begin;
            (self.usual_before, self.measured_before) = (usual, self.measured());
            self.counted = Tally::default();
        }
        let bad = self.kind.bad(usual);
        let more = step.evidence(bad, usual).clamp(-MAX_STEP_EVIDENCE, MAX_STEP_EVIDENCE);
        self.evidence = (self.evidence + more - DECAY).clamp(0.0, MAX_EVIDENCE);
        self.counted.add(step);
        if self.evidence <= 0.0 {
            self.last_good = Some(begin);
            return self.end();
        }
        let level = match self.evidence {
            _ if self.counted.bad < MIN_BAD_CALLS => None,
            evidence if evidence > ALARM && self.counted.share(0.0, 0.0) >= NEAR * bad => Some(AnomalyLevel::Alarm),
            evidence if evidence > NOTICE => Some(AnomalyLevel::Notice),
            _ => None,
        };
        self.level = self.level.max(level);
    }

    /// Whether the trouble is over. This is a separate test, because the evidence of trouble would take many minutes to fall back to zero.
    fn is_well(&mut self, begin: u64, seconds: u64, step: Tally, usual: f64) -> bool {
        if self.well <= 0.0 {
            self.well_since = begin;
            self.worse = self.counted.share(0.0, 0.0).clamp(usual, MAX_BAD_SHARE);
        }
        self.well = (self.well + step.evidence(usual, self.worse)).max(0.0);
        self.well >= RECOVERY_EVIDENCE && begin + seconds >= self.well_since + RECOVERY_SECONDS
    }

    fn end(&mut self) {
        self.evidence = 0.0;
        self.well = 0.0;
        self.level = None;
    }

    fn is_failing(&self) -> bool {
        self.kind == AlarmKind::Failed && self.level == Some(AnomalyLevel::Alarm)
    }

    /// Whether the baseline may learn now. It pauses during an alarm. For slow and refused calls, it goes on if the alarm lasts long or
    /// the history is too short to trust.
    fn learns(&self, now: u64) -> bool {
        !self.is_failing() && (self.level < Some(AnomalyLevel::Alarm) || now >= self.since + ACCEPTED || self.past.len() < PARTS)
    }

    fn learn(&mut self, seconds: u64, step: Tally, mean: f64) {
        self.part.add(step);
        self.part_seconds += seconds;
        if self.part_seconds < if self.past.is_empty() { FIRST_PART } else { PART } {
            return;
        }
        self.part_seconds = 0;
        self.past.push_back(std::mem::take(&mut self.part));
        if self.past.len() > PARTS + TOO_NEW {
            self.past.pop_front();
        }
        let own = self.baseline_sum().share(mean, PRIOR);
        let mut shares: Vec<f64> = self.baseline().map(|part| part.share(own, PRIOR)).collect();
        shares.sort_by(f64::total_cmp);
        let second_worst = shares.iter().rev().nth(1).or(shares.last());
        self.usual = second_worst.map(|share| share.clamp(USUAL.0, USUAL.1));
    }

    /// The parts of the history that make the baseline. With less than an hour of history, these are the oldest parts.
    fn baseline(&self) -> impl Iterator<Item = &Tally> {
        self.past.iter().take(self.past.len().saturating_sub(TOO_NEW).max(TOO_NEW))
    }

    fn baseline_sum(&self) -> Tally {
        let mut sum = Tally::default();
        self.baseline().for_each(|part| sum.add(*part));
        sum
    }

    fn measured(&self) -> Option<f64> {
        Some(self.baseline_sum()).filter(|sum| sum.calls > 0).map(|sum| sum.share(0.0, 0.0))
    }

    fn trouble(&self) -> Option<EdgeAnomaly> {
        Some(EdgeAnomaly {
            kind: self.kind,
            level: self.level?,
            since: self.since,
            usual: self.usual_before,
            measured: self.measured_before,
            share: self.counted.share(0.0, 0.0),
            bad: self.counted.bad.into(),
            recovering: None,
        })
    }
}
