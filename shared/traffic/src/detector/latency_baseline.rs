//! The usual latency of an edge, with which the detector compares its calls.
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{FIRST_PART, MIN_RESPONSES, PART, PARTS, SLOW, TOO_NEW};
use crate::latency::LatencyHistogram;

/// Learns the 95th percentile of an edge's latency.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct LatencyBaseline {
    past: VecDeque<f64>,
    part: LatencyHistogram,
    part_seconds: u64,
}

impl LatencyBaseline {
    /// Returns the usual 95th percentile of the edge's latency, in milliseconds. It is the median of the values of past periods.
    pub(super) fn usual(&self) -> Option<f64> {
        let old = self.past.len().saturating_sub(TOO_NEW).max(TOO_NEW);
        let mut old: Vec<f64> = self.past.iter().take(old).copied().collect();
        old.sort_by(f64::total_cmp);
        old.get(old.len() / 2).copied()
    }

    /// Returns the latency above which a response counts as slow, in milliseconds. It lies above the histogram bucket of the 95th
    /// percentile, because that bucket may hold most of the calls.
    pub(super) fn limit(&self) -> Option<f64> {
        self.usual().map(|usual| (usual * 1.1).max(usual + 1.0))
    }

    /// Discards the calls that are not yet part of the baseline.
    pub(super) fn forget_newest(&mut self) {
        (self.part, self.part_seconds) = (LatencyHistogram::default(), 0);
    }

    pub(super) fn take(&mut self, seconds: u64, latency: &LatencyHistogram) {
        self.part.add(latency);
        self.part_seconds += seconds;
        if self.part_seconds < if self.past.is_empty() { FIRST_PART } else { PART } || self.part.calls() < MIN_RESPONSES {
            return;
        }
        self.part_seconds = 0;
        self.past.extend(std::mem::take(&mut self.part).quantile(1.0 - SLOW));
        if self.past.len() > PARTS + TOO_NEW {
            self.past.pop_front();
        }
    }
}
