//! The section `traffic` of the zone's configuration.

use serde::{Deserialize, Serialize};
use ursa_runtime::config::Problems;

/// Smallest useful history: a week of a few edges.
const LEAST: u64 = 1 << 20;

/// What the zone does with the calls that its proxies count.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// `false`: proxies report no calls.
    pub enabled: bool,
    /// Bytes of the history on disk. Beyond them the oldest minutes are deleted, then the oldest hours. 0: the last hour is kept, in memory.
    pub max_bytes: u64,
    /// Whether `/metrics` has the calls: 26 series for each edge.
    pub prometheus: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            enabled: true,
            max_bytes: 128 << 20,
            prometheus: true,
        }
    }
}

impl Settings {
    pub fn validate(&self, problems: &mut Problems) {
        problems.check(self.max_bytes == 0 || self.max_bytes >= LEAST, || {
            format!("traffic.max_bytes must be {LEAST} or more, or 0 to keep no history on disk")
        });
    }
}
