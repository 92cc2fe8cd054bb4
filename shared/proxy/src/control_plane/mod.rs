//! The proxy's client of the zone control plane.
//!
//! The client fetches Envoy's bootstrap with Kuma's `POST /bootstrap`, as kuma-dp does. It uses Ursa's own routes to get a Pod's token,
//! watch the mesh's DNS names, answer admin queries, report traffic, and take the proxy out of load balancing when it shuts down.
mod account;
mod address;
mod admin_queries;
mod admission;
mod ads;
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

pub use address::{ControlPlaneAddress, InvalidAddress};
pub use admin_queries::AdminRelay;
pub(crate) use ads::{AdsConnection, AdsConnector};
pub use answer::{FetchedBootstrap, InvalidBootstrap};
pub use client::{ControlPlaneClient, Error, RetrySchedule, RetryableFailure};
pub(crate) use faults::{ApplicationWatcher, Faults};
pub(crate) use names::METRICS;
pub use names::{DnsRecord, DnsTable, DnsTableWatcher};
pub use request::{BootstrapRequest, EnvoyBuild, MetricsResources, ProxyResourceLimits, ProxyVersion, SidecarBuild, SpireResources};
pub use traffic::TrafficReporter;
pub use transparent::{DNS_PORT, IpFamilyMode, RedirectPorts, RedirectedFlow, TransparentProxy, VirtualNetworks};
pub use withdraw::{WithdrawOutcome, WithdrawRequest};
