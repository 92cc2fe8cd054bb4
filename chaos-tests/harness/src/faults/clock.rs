//! Fault `clock`: the wall clock of one process jumps, as when a machine's time is set. Its monotonic clock is not affected.
use super::shim::{Effect, Shim};

/// Shifts the process's wall clock by this many seconds.
///
/// # Errors
/// If the process runs without the shim.
pub fn begin(shim: &Shim, process: &str, seconds: i64) -> anyhow::Result<()> {
    shim.set(process, Effect::ClockOffset, seconds.saturating_mul(1000))
}

/// Sets the clock right again.
///
/// # Errors
/// If the process runs without the shim.
pub fn end(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::ClockOffset, 0)
}
