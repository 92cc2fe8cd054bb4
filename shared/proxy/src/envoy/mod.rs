//! The Envoy binary: finds it, asks for its version, runs it.
//!
//! Envoy is started directly, in its own process group, and is killed when this program exits. If the kernel cannot guarantee that, the
//! next start of this program stops the orphaned Envoy.
mod guard;
pub(crate) mod leftover;
mod log;
pub(crate) mod log_limits;
mod log_relay;
pub mod module;
mod process;
pub(crate) mod refusal;
mod version;

pub use guard::{EnvoyGuardArgs, GUARD_COMMAND, run_guarded};
pub use log::{EnvoyLogTarget, LogFile};
pub use log_relay::LogRelay;
pub use process::{EnvoyCommandLine, EnvoyExit, EnvoyProcess, HotRestartEpoch, KillSwitch, StartError};
pub use version::{VersionError, counts_its_cpus, find, hot_restart_version, version};
