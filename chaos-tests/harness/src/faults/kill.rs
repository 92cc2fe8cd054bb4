//! Fault `kill`: SIGKILL ends a process at once. The kernel keeps its buffers, so everything that the process wrote survives,
//! whether it was synced or not.
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::processes::ProcessFleet;

/// Kills the process and waits until it is gone.
///
/// # Errors
/// If there is no such process, or it does not end.
pub async fn begin(fleet: &ProcessFleet, process: &str, deadline: Duration) -> anyhow::Result<()> {
    fleet.signal(process, Signal::SIGKILL)?;
    fleet.wait_gone(process, deadline).await?;
    Ok(())
}

/// Restarts the killed process with its original command.
///
/// # Errors
/// If the process is still running, or cannot be started.
pub fn end(fleet: &ProcessFleet, process: &str) -> anyhow::Result<()> {
    fleet.restart(process)
}
