//! Fault `pause`: a process is stopped with SIGSTOP and later resumed with SIGCONT. Its connections stay open, and data that
//! others send waits for it. In practice this happens when a virtual machine is migrated, or when a machine swaps.
use nix::sys::signal::Signal;

use crate::processes::ProcessFleet;

/// Pauses the process.
///
/// # Errors
/// If there is no such process.
pub fn begin(fleet: &ProcessFleet, process: &str) -> anyhow::Result<()> {
    fleet.signal(process, Signal::SIGSTOP)
}

/// Resumes the process.
///
/// # Errors
/// If there is no such process.
pub fn end(fleet: &ProcessFleet, process: &str) -> anyhow::Result<()> {
    fleet.signal(process, Signal::SIGCONT)
}
