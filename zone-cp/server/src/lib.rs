//! The zone control plane: keeps a durable replica of what the global sends, derives services and identities, and configures
//! the zone's Envoys over delta ADS.
#![warn(unreachable_pub)]
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

mod absences;
pub mod aging;
pub mod app;
pub mod ca_metrics;
pub mod cli;
pub mod config;
pub mod connections;
pub mod derive;
pub mod dp;
pub mod hold;
pub mod id_tokens;
pub mod ingresses;
pub mod inspection;
pub mod issuer;
pub mod key_sets;
pub mod leases;
pub mod metrics;
pub mod monitoring;
mod overlaps;
mod own_keys;
pub mod proxy_metrics;
pub mod quotas;
pub mod reconcile;
pub mod recovery;
pub mod resolve;
pub mod scale_from_zero;
pub mod signing;
pub mod standby;
pub mod to_store;
pub mod traffic;
