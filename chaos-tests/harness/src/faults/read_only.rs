//! Fault `read-only disk`: every write to a file fails with EROFS, as when the system has remounted it after an error; reads still work.
use nix::errno::Errno;

use super::shim::{FaultShim, ShimFault};

/// Starts the fault: the process's file writes fail with EROFS.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn begin(shim: &FaultShim, process: &str) -> anyhow::Result<()> {
    shim.set(process, ShimFault::WriteError, Errno::EROFS as i64)
}

/// Ends the fault: files can be written again.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn end(shim: &FaultShim, process: &str) -> anyhow::Result<()> {
    shim.set(process, ShimFault::WriteError, 0)
}
