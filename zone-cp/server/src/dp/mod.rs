//! The data-plane server, on one TLS port (5678) as kuma-dp expects. Over HTTP it serves bootstrap, names, questions, traffic reports and drain.
//! Over gRPC it serves delta ADS, health discovery and load reports.

mod admission;
pub mod ads;
pub mod auth;
pub mod binding;
pub mod bootstrap;
pub(crate) mod clocks;
pub mod drain;
pub mod faults;
pub mod hds;
pub mod insight;
pub mod load;
mod long_poll;
pub mod lookup;
pub mod metadata;
pub mod names;
mod progress;
pub mod questions;
mod registrar;
mod side_stream;
pub mod stored_config;
mod succession;
pub mod token_uses;
pub mod traffic;
pub mod zone_acks;
