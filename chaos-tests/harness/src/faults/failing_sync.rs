//! Fault `failing sync`: fsync and fdatasync fail with EIO. Data that was written before may or may not be on the disk.
use nix::errno::Errno;

use super::shim::{Effect, Shim};

/// Starts the fault: the process's `fsync` and `fdatasync` calls fail with EIO.
///
/// # Errors
/// If the process was started without `Shim`, the preloaded library that injects faults.
pub fn begin(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::SyncError, Errno::EIO as i64)
}

/// Ends the fault: syncs succeed again.
///
/// # Errors
/// If the process was started without `Shim`, the preloaded library that injects faults.
pub fn end(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::SyncError, 0)
}
