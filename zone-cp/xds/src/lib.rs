//! Delivers configurations to Envoy: delta ADS as a pure [`machine`], its wire messages, and the messages of Envoy's other services. A
//! [`Generator`] makes each [`snapshot::ProxySnapshot`]. `zone-cp/envoy` decides its content.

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
