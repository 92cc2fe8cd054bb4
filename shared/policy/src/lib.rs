//! Selects and merges the policies that apply to a proxy, and resolves its destinations. Pure: no I/O, no clock, no Envoy types.
//!
//! The input is a mesh's [`PolicyIndex`] and [`DestinationIndex`], and a proxy's Dataplane. The result is [`ProxyPolicies`]: the merged rules of each kind, for
//! each inbound and each destination. It does not depend on the order of the policies. The effect of each kind of policy on Envoy's
//! configuration is implemented in `zone-cp/envoy/src/policy`.
//! Source: Kuma, `pkg/plugins/policies/core/{matchers,rules}`.
//!
//! ```text
//! let destinations = Destinations::new(services, multi_zone);        // rebuild when a service changes
//! let matched = match_proxy(&policies, &destinations, &dataplane, "default");
//! let timeouts = &matched.inbound["http"][&Kind::MeshTimeout];
//! timeouts.for_all::<mesh_timeout::Conf>();                          // the configuration for all traffic, merged
//! let timeouts = &matched.outbound[&Kind::MeshTimeout];
//! timeouts.get(&destination)?.conf::<mesh_timeout::Conf>();          // the configuration for one port, by its KRI
//! matched.proxy[&Kind::MeshPassthrough].conf::<mesh_passthrough::Conf>();    // the configuration for the whole proxy
//! ```
//! [`http_route`], [`tcp_route`], [`paths`] and [`zones`] decide where a call goes. Both the proxies' configuration and `ursactl why` use them.
//! [`access`] decides who gets into a port.
//! The crate also defines the default policies of a new Mesh ([`defaults`]) and selects a proxy's MeshIdentity ([`identity`]).
#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests may wait and measure")
)]

pub mod access;
pub mod defaults;
pub mod destinations;
pub mod http_route;
pub mod identity;
pub mod inbound;
pub mod matching;
pub mod merge;
pub mod order;
pub mod outbound;
pub mod parsed;
pub mod paths;
pub mod permitted;
pub mod policy;
pub mod proxy;
pub mod select;
pub mod shared;
pub mod splits;
pub mod tcp_route;
mod text;
mod typed;
pub mod zones;

#[cfg(test)]
mod testing;
// The file `testing.rs` is also compiled into another crate, so it imports this crate as `ursa_policy`. This alias makes that name work
// here too.
#[cfg(test)]
extern crate self as ursa_policy;

pub use destinations::{
    DestinationIndex, DestinationPort, ServiceDestination, UnresolvedAuthService, callable, guard_service, labels_of_backend,
    name_of_outbound, names_of_callable, reachable, resolve_backend, resolve_backend_near, resolve_guard, resolve_outbound,
    unmatched_backends,
};
pub use inbound::{CallerRules, InboundRule, InboundRules, callers};
pub use matching::{PolicyMatchingContext, ProxyPolicies, ShadowPolicyMode, match_proxy, match_proxy_with};
pub use outbound::{OutboundResourceRule, OutboundResourceRules, RuleOrigin};
pub use parsed::ParsedResource;
pub use policy::{ParsedPolicy, PolicyIndex};
pub use proxy::ProxyWideRule;
pub use select::{SelectedProxySections, selects};
pub use shared::MergedRuleCache;
pub use typed::TypedPolicyConf;
