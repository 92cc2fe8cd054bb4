//! Runs four rules on all edges of a mesh, for comparison: this crate's notices, its alarms, fixed limits, and three standard deviations.
use ursa_traffic::detector::{AlarmKind, AnomalyDetector, AnomalyLevel, DetectorSample, MeanBadCallRatios};

use crate::mesh::SimulatedCounts;
use crate::plain::ThresholdRules;

pub const RULES: [&str; 4] = ["notice", "alarm", "fixed limits", "3 sigma"];
pub const SECONDS: u64 = 10;
/// When the first step begins, in seconds since 1970.
pub const BEGIN: u64 = 1_800_000_000;
/// Kinds of trouble, and the share of calls that the fixed limit allows: 5 % failed, 25 % refused, 5 % over 500 ms.
const KINDS: [(AlarmKind, f64); 3] = [(AlarmKind::Failed, 0.05), (AlarmKind::Refused, 0.25), (AlarmKind::Slow, 0.05)];

/// For each rule and kind of trouble, whether the rule reports it.
pub type RuleDetections = [[bool; 3]; 4];

pub struct DetectionRules {
    pub watches: Vec<AnomalyDetector>,
    plain: Vec<[ThresholdRules; 3]>,
    usual: MeanBadCallRatios,
    steps: u64,
}

impl DetectionRules {
    pub fn new(edges: usize) -> Self {
        Self {
            watches: vec![AnomalyDetector::default(); edges],
            plain: (0..edges).map(|_| Default::default()).collect(),
            usual: MeanBadCallRatios::default(),
            steps: 0,
        }
    }

    /// Adds the next step of all edges, and calls `tell` with the rules' verdicts for each edge.
    pub fn step(&mut self, counts: &[SimulatedCounts], mut tell: impl FnMut(usize, RuleDetections)) {
        self.steps += 1;
        if self.steps.is_multiple_of(30) {
            self.usual = MeanBadCallRatios::of(&self.watches);
        }
        for (index, count) in counts.iter().enumerate() {
            let step = DetectorSample {
                at: BEGIN + self.steps * SECONDS,
                seconds: SECONDS,
                calls: count.calls,
                failed: count.failed,
                refused: count.refused,
                answered: count.answered,
                slow: count.slow,
            };
            let watch = &mut self.watches[index];
            watch.take(&step, &self.usual);
            let mut verdict = RuleDetections::default();
            for trouble in watch.troubles() {
                let kind = KINDS.iter().position(|(kind, _)| *kind == trouble.kind).expect("it has all kinds");
                verdict[0][kind] = true;
                verdict[1][kind] = trouble.level == AnomalyLevel::Alarm;
            }
            for (at, (kind, limit)) in KINDS.into_iter().enumerate() {
                let (bad, over, calls) = match kind {
                    AlarmKind::Failed => (count.failed, count.failed, count.calls),
                    AlarmKind::Refused => (count.refused, count.refused, count.calls),
                    AlarmKind::Slow => (count.slow, count.over, count.answered),
                };
                [verdict[2][at], verdict[3][at]] = self.plain[index][at].step(bad, over, calls, limit);
            }
            tell(index, verdict);
        }
    }
}
