//! The global control plane: a node of the replicated store, the REST API, and the KDS server that zones connect to.
#![warn(unreachable_pub)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod alarms;
pub mod app;
pub mod cli;
pub mod config;
pub mod encryption;
pub mod kubernetes;
pub mod member;
mod multi_zone;
pub mod pending_deletions;
pub mod pki;
pub mod recover;
