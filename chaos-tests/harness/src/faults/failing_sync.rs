//! Fault `failing sync`: fsync and fdatasync fail with EIO. Data that was written before may or may not be on the disk.
use nix::errno::Errno;

use super::shim::{FaultShim, ShimFault};

/// Starts the fault: the process's `fsync` and `fdatasync` calls fail with EIO.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn begin(shim: &FaultShim, process: &str) -> anyhow::Result<()> {
    shim.set(process, ShimFault::SyncError, Errno::EIO as i64)
}

/// Ends the fault: syncs succeed again.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn end(shim: &FaultShim, process: &str) -> anyhow::Result<()> {
    shim.set(process, ShimFault::SyncError, 0)
}
