//! Runs the programs of a scenario as real processes and watches them: each [`ProcessSpec`] becomes a member of a [`ProcessFleet`], with a log file of its own.
//!
//! Dropping the fleet kills every process that it started, and their children. The scenarios that use a fleet are in
//! [`crate::mesh`] and `ursa_chaos::scenarios`.
pub mod fleet;
pub mod logs;
pub mod metrics;
pub mod ports;
pub mod process;
pub mod procfs;
pub mod stages;
pub mod wait;

pub use fleet::ProcessFleet;
pub use process::{ChildProcess, ProcessSpec};
pub use wait::{POLL, PollOutcome, wait_through, wait_until};
