//! Fault `read-only disk`: every write to a file fails with EROFS, as when the system has remounted it after an error; reads still work.
use nix::errno::Errno;

use super::shim::{Effect, Shim};

/// Starts the fault: the process's file writes fail with EROFS.
///
/// # Errors
/// If the process was started without `Shim`, the preloaded library that injects faults.
pub fn begin(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::WriteError, Errno::EROFS as i64)
}

/// Ends the fault: files can be written again.
///
/// # Errors
/// If the process was started without `Shim`, the preloaded library that injects faults.
pub fn end(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::WriteError, 0)
}
