//! Builds an immutable snapshot ([`ZoneSnapshot`]) for each revision of the store, and computes how it differs from the previous snapshot. A
//! snapshot holds everything that the configuration of a zone's proxies depends on. This crate uses no clock, I/O or connections.
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod addresses;
pub mod authority;
pub mod called;
pub mod changes;
pub mod demand;
pub mod directory;
pub mod drains;
pub mod external_sources;
pub mod identity;
pub mod instances;
pub mod phase;
pub mod pods;
pub mod proxy;
pub mod ranges;
pub mod reads;
pub mod revoked;
pub mod services;
pub mod trusted;
pub mod world;
