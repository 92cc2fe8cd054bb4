//! Ensures that Envoy exits when this program does, even if this program gets SIGKILL. The subcommand `<program> envoy-guard <pid> <envoy>
//! <arguments…>` sets a parent-death signal and then replaces itself with Envoy.
//!
//! Without the guard, an orphaned Envoy would keep serving, nothing would drain it, and it would share its ports with the next Envoy
//! (SO_REUSEPORT). The child process must set the signal (PR_SET_PDEATHSIG) between fork and exec. A separate subcommand can do that
//! without `unsafe` code.
//!
//! The kernel watches the *thread* that forked, so that thread must run as long as Envoy; [`super::EnvoyProcess`] ensures it.
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, getppid};

/// Name of the hidden subcommand that sets the parent-death signal and then executes Envoy.
pub const GUARD_COMMAND: &str = "envoy-guard";

/// Arguments of the hidden command.
#[derive(Clone, Debug, clap::Args)]
pub struct EnvoyGuardArgs {
    /// Keep SIGTERM from Envoy.
    #[arg(long)]
    block_sigterm: bool,
    /// Process that Envoy belongs to.
    parent: i32,
    /// Envoy and its arguments.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// Replaces this process with Envoy. Returns only if that fails. Call it from `main` before any thread is started.
pub fn run_guarded(guarded: &EnvoyGuardArgs) -> std::io::Error {
    let Some((envoy, arguments)) = guarded.command.split_first() else {
        return std::io::Error::other("no command");
    };
    if let Err(error) = prctl::set_pdeathsig(Signal::SIGKILL) {
        return error.into();
    }
    // Check that the parent is still alive. If it died before the parent-death signal was set, the kernel never sends that signal.
    if getppid() != Pid::from_raw(guarded.parent) {
        return std::io::Error::other("the process that Envoy belongs to is gone");
    }
    // A blocked signal stays blocked in the new program, and in all its threads: see sigprocmask(2).
    if guarded.block_sigterm
        && let Err(error) = SigSet::from(Signal::SIGTERM).thread_block()
    {
        return error.into();
    }
    Command::new(envoy).args(arguments).exec()
}
