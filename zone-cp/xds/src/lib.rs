//! Delivers configurations to Envoy. The crate contains delta ADS as a state [`machine`] without I/O, the ADS wire messages, and the
//! messages of Envoy's other services. A [`ProxyConfigGenerator`] builds each [`snapshot::ProxySnapshot`]. The crate `zone-cp/envoy` decides what a
//! snapshot contains.

pub mod admission;
mod fallbacks;
mod generator;
pub mod guards;
pub mod hds;
pub mod holds;
pub mod ingress;
pub mod load;
pub mod machine;
mod message;
pub mod names;
pub mod quotas;
pub mod rate_limits;
mod relative;
pub mod response;
pub mod server;
pub mod snapshot;

pub use generator::ProxyConfigGenerator;
