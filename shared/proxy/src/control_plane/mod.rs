//! The proxy's client of the zone control plane.
//!
//! The client fetches Envoy's bootstrap with Kuma's `POST /bootstrap`, as kuma-dp does. It uses Ursa's own routes to get a Pod's token,
//! watch the mesh's DNS names, answer admin queries, report traffic, and take the proxy out of load balancing when it shuts down.
mod account;
mod admin_queries;
mod answer;
mod client;
mod exchange;
mod faults;
mod names;
mod request;
mod sockets;
mod traffic;
mod transparent;
mod upgrades;
mod withdraw;

pub use admin_queries::AdminRelay;
pub use answer::{Bootstrap, InvalidAnswer};
pub use client::{Client, ControlPlane, Error, Failure, InvalidAddress, Retry};
pub(crate) use faults::Faults;
pub(crate) use names::METRICS;
pub use names::{NameRecord, Names, NamesFeed};
pub use request::{BootstrapRequest, EnvoyVersion, KumaDpVersion, MetricsResources, ProxyResources, SpireResources, Version};
pub use traffic::Traffic;
pub use transparent::{DNS_PORT, Flow, IpFamilyMode, Redirect, TransparentProxy, VirtualNetworks};
pub use withdraw::{DrainRequest, Withdrawn};
