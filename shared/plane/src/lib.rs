//! The common part of both control planes: one process with a data folder, a store, the observed tier, TLS, diagnostics and the REST API.
//! The programs add what differs: the KDS server or client, and everything about proxies.
//!
//! This crate makes no decisions about resources; it connects the crates that do.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

mod admin_token;
mod backup;
mod capabilities;
mod cluster;
pub mod commands;
pub mod config;
mod encryption;
mod events;
pub mod group;
mod host;
mod members;
mod metrics;
mod migrations;
mod owner;
mod pending_deletions;
mod plane;
mod questions;
mod quotas;
mod requests;
mod restricted_metrics;
mod retention;
mod rollouts;
mod shutdown;
mod status;
mod tokens;

// Fail the build if the store's deliberate bugs are compiled in. Only the simulation may use them.
const _: () = assert!(
    !ursa_store::defects::COMPILED,
    "no program is built with the feature `defects` of ursa-store: leave out --all-features"
);

pub use host::{ControlPlaneProcess, ProcessConfig, hostname};
pub use plane::{ControlPlane, SecondaryResourceStore};
pub use restricted_metrics::{MetricsReaders, RestrictedMetrics};
pub use shutdown::exit_code;
