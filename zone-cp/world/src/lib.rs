//! An immutable snapshot ([`World`]) of everything that a zone's proxies are configured from, at each revision of the store, and its differences from
//! the previous one. Pure: no clock, no I/O, no connections.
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
pub mod proxy;
pub mod reads;
pub mod services;
pub mod trusted;
pub mod world;
