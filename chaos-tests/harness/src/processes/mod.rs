//! Runs the programs of a scenario as real processes and watches them: each [`Spec`] becomes a member of a [`Fleet`], with a log file of its own.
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

pub use fleet::Fleet;
pub use process::{Process, Spec};
pub use wait::{POLL, Poll, wait_through, wait_until};
