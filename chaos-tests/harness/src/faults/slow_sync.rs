//! Fault `slow sync`: every fsync and fdatasync takes longer by a given time, as on a busy disk.
use std::time::Duration;

use super::shim::{FaultShim, ShimFault};

/// Starts the fault: every `fsync` and `fdatasync` call of the process takes `each` longer.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn begin(shim: &FaultShim, process: &str, each: Duration) -> anyhow::Result<()> {
    shim.set(process, ShimFault::SyncDelay, i64::try_from(each.as_micros())?)
}

/// Ends the fault: syncs take their normal time.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn end(shim: &FaultShim, process: &str) -> anyhow::Result<()> {
    shim.set(process, ShimFault::SyncDelay, 0)
}
