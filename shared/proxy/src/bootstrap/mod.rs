//! What the zone control plane answers to a proxy's program: Envoy's bootstrap configuration, by Kuma's `POST /bootstrap`, as kuma-dp asks for it; and
//! by routes of Ursa a token for a Pod, the names of the mesh, questions about Envoy, reports of its calls and the withdrawal of a proxy that ends.
mod account;
mod answer;
mod client;
mod exchange;
mod names;
mod questions;
mod request;
mod traffic;
mod transparent;
mod withdraw;

pub use answer::{Bootstrap, InvalidAnswer};
pub use client::{Client, ControlPlane, Error, Failure, InvalidAddress, Retry};
pub(crate) use names::METRICS;
pub use names::{NameRecord, Names, NamesFeed};
pub use questions::Questions;
pub use request::{BootstrapRequest, EnvoyVersion, KumaDpVersion, MetricsResources, ProxyResources, SpireResources, Version};
pub use traffic::Traffic;
pub use transparent::{DNS_PORT, Flow, IpFamilyMode, Redirect, TransparentProxy, VirtualNetworks};
pub use withdraw::{DrainRequest, Withdrawn};
