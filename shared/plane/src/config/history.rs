//! Configuration of how many old revisions are kept.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use ursa_runtime::config::ConfigProblems;
use ursa_state::{HistoryRetention, MAX_REVISIONS};

/// How many old revisions the store keeps for reads and rollbacks. Only the Raft leader's configuration applies, so set the same values on
/// all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HistoryConfig {
    /// The number of revisions to keep, from 100 to 1,000,000. Compaction may lag by up to 1 % of this number. Default 100,000.
    ///
    /// With policies of 0.5 KiB, the default takes about 10 MiB in memory and in each snapshot, plus 30 MiB for the newest 10,000 revisions.
    pub max_revisions: u64,
    /// Revisions older than this are dropped, except that the newest 1,000 are always kept. The value must be at least a minute. Default
    /// 30days.
    #[serde(with = "humantime_serde")]
    pub max_age: Duration,
}

impl Default for HistoryConfig {
    fn default() -> Self {
        Self {
            max_revisions: 100_000,
            max_age: Duration::from_secs(30 * 24 * 3600),
        }
    }
}

impl HistoryConfig {
    pub fn validate(&self, problems: &mut ConfigProblems) {
        problems.check((100..=MAX_REVISIONS).contains(&self.max_revisions), || {
            format!("history.max_revisions must be 100 to {MAX_REVISIONS}")
        });
        problems.check(self.max_age >= Duration::from_secs(60), || {
            "history.max_age must be a minute or longer".into()
        });
    }

    pub(crate) fn retention(&self) -> HistoryRetention {
        HistoryRetention {
            revisions: self.max_revisions,
            age: self.max_age,
        }
    }
}
