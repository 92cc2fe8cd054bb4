//! Shared code of the commands for clusters. They run the user's `kubectl` and `helm`, and keep no state of their own: each reads what
//! exists, and does what is missing. So a user can repeat them after an interruption.
pub(crate) mod helm;
pub(crate) mod kubectl;
pub(crate) mod login;
pub(crate) mod monitors;
pub(crate) mod namespaces;
pub(crate) mod pods;
pub(crate) mod protocols;
pub(crate) mod restarts;
pub(crate) mod secrets;
pub(crate) mod unlocked;
pub(crate) mod waiting;
pub(crate) mod workload;
pub(crate) mod zone;
