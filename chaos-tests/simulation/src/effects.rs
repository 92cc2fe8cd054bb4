//! Counts what the injected faults really did, over one run or many. Each event is counted where it happens, so a fault without any effect
//! shows up as zero.
use std::fmt;
use std::ops::AddAssign;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Effects on nodes, disks and messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultEffectCounts {
    /// Number of node processes that were killed while their simulated machine kept running.
    pub kills: u64,
    pub power_losses: u64,
    /// Processes that ended in the middle of a disk call.
    pub torn: u64,
    /// Power losses after which data was missing on the disk.
    pub unsynced_lost: u64,
    /// Number of node restarts.
    pub restarts: u64,
    pub failed_syncs: u64,
    /// Number of calls that a full or read-only disk refused.
    pub refused_writes: u64,
    /// Syncs that took longer than they do without a fault.
    pub slow_syncs: u64,
    /// Damaged snapshots that a node found at its start.
    pub damaged_snapshots: u64,
    /// Snapshot files that were completed.
    pub snapshots: u64,
    /// Number of data key rotations.
    pub new_keys: u64,
    /// Messages that were dropped by a cut link.
    pub cut_off: u64,
    /// Messages that were lost, duplicated or delayed by a fault.
    pub lost: u64,
    pub doubled: u64,
    pub late: u64,
    /// Number of calls that failed because their response could no longer arrive, while the caller was still waiting.
    pub broken_calls: u64,
    /// Number of messages, calls and disk syncs that were delayed because a process was paused.
    pub held_up: u64,
    /// Changes of the leader.
    pub new_leaders: u64,
}

impl FaultEffectCounts {
    /// All counters with their names.
    pub fn each(&self) -> [(&'static str, u64); 18] {
        [
            ("processes killed", self.kills),
            ("power losses", self.power_losses),
            ("in the middle of a call", self.torn),
            ("with something lost", self.unsynced_lost),
            ("restarts", self.restarts),
            ("syncs failed", self.failed_syncs),
            ("writes refused", self.refused_writes),
            ("slow syncs", self.slow_syncs),
            ("damaged snapshots met", self.damaged_snapshots),
            ("snapshots", self.snapshots),
            ("new keys", self.new_keys),
            ("messages cut off", self.cut_off),
            ("lost", self.lost),
            ("doubled", self.doubled),
            ("late", self.late),
            ("calls broken off", self.broken_calls),
            ("held up by a pause", self.held_up),
            ("new leaders", self.new_leaders),
        ]
    }
}

impl AddAssign for FaultEffectCounts {
    fn add_assign(&mut self, other: Self) {
        self.kills += other.kills;
        self.power_losses += other.power_losses;
        self.torn += other.torn;
        self.unsynced_lost += other.unsynced_lost;
        self.restarts += other.restarts;
        self.failed_syncs += other.failed_syncs;
        self.refused_writes += other.refused_writes;
        self.slow_syncs += other.slow_syncs;
        self.damaged_snapshots += other.damaged_snapshots;
        self.snapshots += other.snapshots;
        self.new_keys += other.new_keys;
        self.cut_off += other.cut_off;
        self.lost += other.lost;
        self.doubled += other.doubled;
        self.late += other.late;
        self.broken_calls += other.broken_calls;
        self.held_up += other.held_up;
        self.new_leaders += other.new_leaders;
    }
}

impl fmt::Display for FaultEffectCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let each: Vec<String> = self.each().iter().map(|(name, count)| format!("{count} {name}")).collect();
        write!(f, "effects: {}", each.join(", "))
    }
}

/// Counts effects. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub struct FaultEffectCounter(Arc<Mutex<FaultEffectCounts>>);

impl FaultEffectCounter {
    /// Counts one event: the function `of` increments the matching counter.
    pub fn count(&self, of: impl FnOnce(&mut FaultEffectCounts)) {
        of(&mut self.0.lock());
    }

    /// The counters so far.
    pub fn seen(&self) -> FaultEffectCounts {
        *self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a new field of `FaultEffectCounts` is missing from `each` or from the `+=` implementation.
    #[test]
    fn effects_sum_and_list_cover_every_field() {
        let fields = serde_json::to_value(FaultEffectCounts::default()).unwrap();
        let ones = fields.as_object().unwrap().keys().map(|name| (name.clone(), 1.into()));
        let one: FaultEffectCounts = serde_json::from_value(serde_json::Value::Object(ones.collect())).unwrap();
        let mut two = one;
        two += one;
        assert_eq!(two.each().len(), fields.as_object().unwrap().len());
        assert!(two.each().iter().all(|(_, count)| *count == 2), "{two}");
    }
}
