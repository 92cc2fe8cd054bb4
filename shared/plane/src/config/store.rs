//! Limits of the store: total size, entries between snapshots, size of a log file.

use serde::{Deserialize, Serialize};
use ursa_runtime::config::ConfigProblems;

/// Minimum of `max_bytes`. It is a little more than the default resources of an empty control plane need.
const MIN_BYTES: u64 = 1 << 20;

/// Minimum number of log entries between two snapshots. Snapshots are expensive, because each contains the whole state.
const MIN_SNAPSHOT_ENTRIES: u64 = 100;
/// Smallest size of a log file.
const MIN_SEGMENT_BYTES: u64 = 64 << 10;

/// Limits of the store. Set the same values on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreLimits {
    /// Maximum total size of the resources in bytes, as JSON and without history. A write that would exceed it is refused with 507; deletes and
    /// writes that shrink the store are allowed. At least 1 MiB. Default 2 GiB; memory holds a few times as much.
    pub max_bytes: u64,
    /// Number of changes between snapshots. The log before the last snapshot is removed. A lower value speeds up a start and a lagging node's
    /// catch-up, but writes more. At least 100. Default 20,000.
    pub snapshot_every: u64,
    /// Size in bytes at which a new log file is started. Disk space is freed file by file. At least 64 KiB. Default 8 MiB.
    pub segment_bytes: u64,
}

impl Default for StoreLimits {
    fn default() -> Self {
        Self {
            max_bytes: 2 << 30,
            snapshot_every: 20_000,
            segment_bytes: 8 << 20,
        }
    }
}

impl StoreLimits {
    pub fn validate(&self, problems: &mut ConfigProblems) {
        let mut least = |name: &str, value: u64, least: u64| {
            problems.check(value >= least, || format!("store.{name} must be {least} or more"));
        };
        least("max_bytes", self.max_bytes, MIN_BYTES);
        least("snapshot_every", self.snapshot_every, MIN_SNAPSHOT_ENTRIES);
        least("segment_bytes", self.segment_bytes, MIN_SEGMENT_BYTES);
    }
}
