//! How a configuration reaches an Envoy: delta ADS as a pure [`machine`], its messages on the wire, and the messages of Envoy's other services.
//! In: a [`snapshot::ProxySnapshot`], made by a [`Generator`]. Not here: what is in a configuration (`zone-cp/envoy`).

mod fallbacks;
mod generator;
pub mod hds;
pub mod holds;
pub mod load;
pub mod machine;
pub mod names;
pub mod quotas;
pub mod rate_limits;
mod relative;
pub mod response;
pub mod server;
pub mod snapshot;

pub use generator::Generator;
