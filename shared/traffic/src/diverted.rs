//! The calls that adaptive round robin has kept away from an instance.
//!
//! A diverted call usually succeeds at another instance. So these counts are the only lasting sign of the bad instance.
use serde::{Deserialize, Serialize};

/// The part of a counter's name between its cluster and `CAUSE.HOST`. `zone-cp/envoy/src/encode/adaptive.lua` writes these counters.
const COUNTER_INFIX: &str = ".lua.diverted.";

/// Why a caller avoids an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AvoidanceCause {
    /// The instance fails more often than the others.
    Failing,
    /// The instance is slower than the others.
    Slow,
}

/// The calls that round robin would have sent to an instance, and that went to others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DivertedCalls {
    pub failing: u64,
    pub slow: u64,
}

impl DivertedCalls {
    pub fn new(cause: AvoidanceCause, calls: u64) -> Self {
        match cause {
            AvoidanceCause::Failing => Self { failing: calls, slow: 0 },
            AvoidanceCause::Slow => Self { failing: 0, slow: calls },
        }
    }

    pub fn add(&mut self, more: Self) {
        (self.failing, self.slow) = (self.failing.saturating_add(more.failing), self.slow.saturating_add(more.slow));
    }

    pub fn total(self) -> u64 {
        self.failing.saturating_add(self.slow)
    }

    /// Returns the cause of most of the calls.
    pub fn cause(self) -> AvoidanceCause {
        if self.failing >= self.slow {
            AvoidanceCause::Failing
        } else {
            AvoidanceCause::Slow
        }
    }
}

/// Parses the name of a counter of diverted calls into its cluster, its host and its cause.
pub(crate) fn parse_counter(name: &str) -> Option<(&str, &str, AvoidanceCause)> {
    let (cluster, rest) = name.strip_prefix("cluster.")?.split_once(COUNTER_INFIX)?;
    match rest.split_once('.')? {
        ("failing", host) => Some((cluster, host, AvoidanceCause::Failing)),
        ("slow", host) => Some((cluster, host, AvoidanceCause::Slow)),
        _ => None,
    }
}
