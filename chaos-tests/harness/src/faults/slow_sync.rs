//! Fault `slow sync`: every fsync and fdatasync takes longer by a given time, as on a busy disk.
use std::time::Duration;

use super::shim::{Effect, Shim};

/// Starts the fault: every `fsync` and `fdatasync` call of the process takes `each` longer.
///
/// # Errors
/// If the process was started without `Shim`, the preloaded library that injects faults.
pub fn begin(shim: &Shim, process: &str, each: Duration) -> anyhow::Result<()> {
    shim.set(process, Effect::SyncDelay, i64::try_from(each.as_micros())?)
}

/// Ends the fault: syncs take their normal time.
///
/// # Errors
/// If the process was started without `Shim`, the preloaded library that injects faults.
pub fn end(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::SyncDelay, 0)
}
