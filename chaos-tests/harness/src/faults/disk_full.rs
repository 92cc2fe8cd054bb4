//! Fault `disk full`: writes that need more space fail with ENOSPC; writes to existing space and reads still work.
use nix::errno::Errno;

use super::shim::{Effect, Shim};

/// Starts the fault.
///
/// # Errors
/// If the process runs without the shim.
pub fn begin(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::WriteError, Errno::ENOSPC as i64)
}

/// Ends the fault: there is space again.
///
/// # Errors
/// If the process runs without the shim.
pub fn end(shim: &Shim, process: &str) -> anyhow::Result<()> {
    shim.set(process, Effect::WriteError, 0)
}
