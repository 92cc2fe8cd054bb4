//! Fault `clock`: the wall clock of one process jumps, as when a machine's time is set. Its monotonic clock is not affected.
use super::shim::{FaultShim, ShimFault};

/// Shifts the process's wall clock by this many seconds.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn begin(shim: &FaultShim, process: &str, seconds: i64) -> anyhow::Result<()> {
    shim.set(process, ShimFault::ClockOffset, seconds.saturating_mul(1000))
}

/// Ends the fault: the process's wall clock shows the real time again.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn end(shim: &FaultShim, process: &str) -> anyhow::Result<()> {
    shim.set(process, ShimFault::ClockOffset, 0)
}
