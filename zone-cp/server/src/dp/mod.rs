//! The data-plane server (port 5678): bootstrap, names, questions, reports of calls and drain over HTTP and delta ADS, health discovery and load reports
//! over gRPC, on one TLS port, as kuma-dp expects them.

mod admission;
pub mod ads;
pub mod auth;
pub mod bootstrap;
pub(crate) mod clocks;
pub mod drain;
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
mod succession;
pub mod traffic;
pub mod zone_acks;
