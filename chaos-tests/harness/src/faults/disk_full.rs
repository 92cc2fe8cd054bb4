//! Fault `disk full`: writes that need more space fail with ENOSPC; writes to existing space and reads still work.
use nix::errno::Errno;

use super::shim::{FaultShim, ShimFault};

/// Starts the fault: the process's writes that need more disk space fail with ENOSPC.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn begin(shim: &FaultShim, process: &str) -> anyhow::Result<()> {
    shim.set(process, ShimFault::WriteError, Errno::ENOSPC as i64)
}

/// Ends the fault: there is space again.
///
/// # Errors
/// If the process was started without `FaultShim`, the preloaded library that injects faults.
pub fn end(shim: &FaultShim, process: &str) -> anyhow::Result<()> {
    shim.set(process, ShimFault::WriteError, 0)
}
