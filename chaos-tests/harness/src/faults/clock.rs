//! Fault `clock`: the time of day of one process jumps; its monotonic clock does not, as when the time of a machine is set.
use super::shim::{Effect, Shim};

/// Sets the process's clock off by this many seconds.
///
/// # Errors
/// If the process runs without the shim.
pub fn begin(shim: &Shim, process: &str, seconds: i64) -> anyhow::Result<()> {
    shim.set(process, Effect::ClockOffset, seconds.saturating_mul(1000))
}

/// Sets the clock right again.
///
/// # Errors
/// As [`begin`].
pub fn end(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::ClockOffset, 0)
}
