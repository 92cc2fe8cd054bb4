//! Fault `kill`: a process is ended at once by SIGKILL, without finishing anything. The kernel's buffers are kept, so everything that it
//! wrote is still there, synced or not.
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::processes::Fleet;

/// Kills the process and waits until it is gone.
///
/// # Errors
/// If there is no such process, or it does not end.
pub async fn begin(fleet: &Fleet, process: &str, deadline: Duration) -> anyhow::Result<()> {
    fleet.signal(process, Signal::SIGKILL)?;
    fleet.wait_gone(process, deadline).await?;
    Ok(())
}

/// Starts the process again as before.
///
/// # Errors
/// If it runs, or cannot be started.
pub fn end(fleet: &Fleet, process: &str) -> anyhow::Result<()> {
    fleet.restart(process)
}
