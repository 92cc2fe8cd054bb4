//! Applies policies to a proxy's configuration. Each policy kind has one file, and is registered in [`EFFECTS`].
//!
//! An effect takes the merged rules of its kind, and changes a part of the plan. Invariant: an effect runs even without rules of its kind, so each
//! kind's defaults are in its own file. `docs/develop/adding-a-kind.md` uses MeshRateLimit as an example. `ursa-policy` selects and merges the
//! policies that apply to a proxy.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{Kind, Kri, kind::caller::CallerMatch};
use ursa_policy::{DestinationPort, InboundRules, OutboundResourceRule, OutboundResourceRules, ProxyPolicies};

use super::plan::{
    ClusterPlan, FilterExtension, RouteConfig,
    listener::{ConnectionHandler, FilterChain},
    protocol::HttpProtocol,
    route::{ForwardAction, RouteActionPlan, RoutePlan},
};

pub(super) mod access_log;
pub mod circuit_breaker;
pub(super) mod collectors;
pub(super) mod ejection;
pub(super) mod external_auth;
pub(super) mod failover;
mod fault_injection;
pub(super) mod forged_headers;
mod global_rate_limit;
pub(super) mod guard;
pub mod health_check;
pub(super) mod holds;
pub(super) mod jwt;
pub mod load_balancing;
pub(super) mod matches;
pub mod mesh_tls;
pub(super) mod metric;
pub(super) mod passthrough;
pub mod permission;
pub(super) mod proxy_patch;
mod rate_limit;
pub mod retry;
mod timeout;
pub(super) mod trace;
pub(crate) mod variants;

pub use ursa_policy::{http_route, tcp_route};

#[cfg(test)]
#[path = "../../../../shared/policy/src/testing.rs"]
mod testing;

/// The changes that one policy kind makes to a configuration. The default of each method changes nothing.
pub(super) trait Effect: Sync {
    fn kind(&self) -> Kind;

    /// Returns the HTTP filters that every inbound always has, disabled by default. Routes enable
    /// them ([`RoutePlan::filters`]). Adding a policy then changes no listener, and so closes no
    /// connection.
    fn inbound_filters(&self) -> Vec<FilterExtension> {
        Vec::new()
    }

    /// Applies this policy kind to an inbound. An HTTP inbound already has a separate route for each caller that a policy rule matches.
    fn inbound(&self, _rules: &InboundRules, _inbound: &mut Inbound) {}

    /// Changes a zone ingress' chain and cluster for one SNI.
    fn ingress(&self, _rules: &InboundRules, _sni: &str, _chain: &mut FilterChain, _cluster: &mut ClusterPlan) {}

    /// Changes the handler of an outbound listener.
    fn outbound(&self, _rules: &OutboundResourceRules, _destination: &Kri, _handler: &mut ConnectionHandler) {}

    /// Changes the handler of an outbound listener, given the MeshHTTPRoutes that its requests may take.
    fn outbound_with_routes(
        &self,
        _rules: &OutboundResourceRules,
        _destination: &Kri,
        _routes: &BTreeSet<&Kri>,
        _handler: &mut ConnectionHandler,
    ) {
    }

    /// Changes the handler for connections to addresses outside of the mesh.
    fn passthrough(&self, _rules: &OutboundResourceRules, _handler: &mut ConnectionHandler) {}

    /// Changes the cluster of a destination's port.
    fn cluster(&self, _rules: &OutboundResourceRules, _to: &DestinationPort<'_>, _cluster: &mut ClusterPlan) {}

    /// Changes one route to a destination's port. `over` is its MeshHTTPRoute, or `None` for the default route.
    fn route(&self, _rules: &OutboundResourceRules, _to: &DestinationPort<'_>, _over: Option<&Kri>, _forward: &mut ForwardAction) {}

    /// Changes a zone egress' chain and cluster for an external service.
    fn outside(&self, _rules: &OutboundResourceRules, _to: &DestinationPort<'_>, _way: &mut Inbound) {}
}

/// The effects of all policy kinds, except these nine:
///
/// - MeshGateway builds listeners ([`super::gateway`]).
/// - MeshHTTPRoute and MeshTCPRoute build the routes that effects change ([`http_route`], [`tcp_route`]).
/// - MeshPassthrough handles a machine's other connections ([`passthrough`]).
/// - MeshTLS decides which filter chains an inbound has ([`mesh_tls`]).
/// - MeshTrace changes all listeners ([`trace`]).
/// - MeshMetric builds its own listeners ([`metric`]).
/// - MeshJWT also needs the providers' key sets ([`jwt`]).
/// - MeshProxyPatch changes the encoded result ([`proxy_patch`]).
pub(super) static EFFECTS: &[&dyn Effect] = &[
    &rate_limit::RateLimits,
    &global_rate_limit::GlobalRateLimits,
    &timeout::Timeouts,
    &permission::TrafficPermissions,
    &circuit_breaker::CircuitBreakers,
    &retry::Retries,
    &fault_injection::FaultInjections,
    &health_check::HealthChecks,
    &load_balancing::LoadBalancing,
    &access_log::AccessLogs,
];

/// The filter chain, cluster and routes of an inbound, while policies are being applied to them.
pub(super) struct Inbound {
    /// The inbound's HTTP protocol, or `None` for a TCP inbound.
    pub(super) protocol: Option<HttpProtocol>,
    /// The inbound's only filter chain.
    pub(super) chain: FilterChain,
    /// The cluster of the application.
    pub(super) cluster: ClusterPlan,
    /// The routes of an HTTP inbound: one for each caller that some policy names, and one for all others.
    pub(super) routes: Option<RouteConfig>,
    /// The SNI of all connections, if this is a zone egress' chain for an external service.
    pub(super) sni: Option<String>,
    /// Who gets in.
    pub(super) access: ursa_policy::access::PortAccess,
    /// Whether the inbound is a listener of a gateway.
    pub(super) at_gateway: bool,
}

impl Inbound {
    /// Keeps a login that belongs to a connection from other callers, if the proxy `is_able` to. Only HTTP/1 has such logins.
    pub(super) fn separate_logins(&mut self, is_able: bool) {
        if let ConnectionHandler::Http(http) = &mut self.chain.handler {
            http.separates_logins = is_able && self.protocol == Some(HttpProtocol::Http1);
        }
    }

    /// Takes the routes of an HTTP inbound, with the name under which its handler asks for them.
    pub(super) fn take_routes(&mut self) -> Option<(String, RouteConfig)> {
        let ConnectionHandler::Http(http) = &self.chain.handler else {
            return None;
        };
        Some((http.routes.clone(), self.routes.take()?))
    }

    /// Yields each route with the caller that it matches. The caller is `None` for the default route.
    fn routes(&mut self) -> impl Iterator<Item = (Option<CallerMatch>, &mut RoutePlan)> {
        let routes = self.routes.iter_mut().flat_map(|config| &mut config.routes);
        routes.map(|route| (route.matcher.caller.clone(), route))
    }
}

/// Returns a route's forwarding action, if it forwards.
fn forward(route: &mut RoutePlan) -> Option<&mut ForwardAction> {
    match &mut route.action {
        RouteActionPlan::Forward(forward) => Some(forward),
        RouteActionPlan::Redirect(_) | RouteActionPlan::Respond { .. } => None,
    }
}

/// Returns the disabled HTTP filters of all policy kinds, for the listener of an HTTP inbound.
pub(super) fn inbound_filters() -> Vec<FilterExtension> {
    EFFECTS.iter().flat_map(|effect| effect.inbound_filters()).collect()
}

/// Applies the policies of every kind to an inbound. `kinds` has the inbound's rules, by policy kind.
pub(super) fn inbound(kinds: Option<&BTreeMap<Kind, Arc<InboundRules>>>, inbound: &mut Inbound) {
    let none = InboundRules::default();
    for effect in EFFECTS {
        let rules = kinds.and_then(|kinds| kinds.get(&effect.kind()));
        effect.inbound(rules.map_or(&none, Arc::as_ref), inbound);
    }
}

/// Applies the policies of every kind to a filter chain of a zone ingress, and to the chain's cluster.
pub(super) fn ingress(matched: &ProxyPolicies, section: &str, sni: &str, chain: &mut FilterChain, cluster: &mut ClusterPlan) {
    let none = InboundRules::default();
    let kinds = matched.inbound.get(section);
    for effect in EFFECTS {
        let rules = kinds.and_then(|kinds| kinds.get(&effect.kind())).map_or(&none, Arc::as_ref);
        effect.ingress(rules, sni, chain, cluster);
    }
}

/// Calls `change` with the effect and the `to` rules of each policy kind that has such rules. It applies policies to an outbound.
fn each(matched: &ProxyPolicies, mut change: impl FnMut(&dyn Effect, &OutboundResourceRules)) {
    for effect in EFFECTS {
        if let Some(rules) = matched.outbound.get(&effect.kind()) {
            change(*effect, rules);
        }
    }
}

/// Yields the `to` rules of a kind that may apply to requests in a port's cluster: the port's own rule, and those of the caller's routes,
/// which can lead to any cluster.
fn rules_of_cluster<'a>(
    matched: &'a ProxyPolicies,
    kind: Kind,
    to: &DestinationPort<'_>,
) -> impl Iterator<Item = &'a OutboundResourceRule> + use<'a> {
    let (rules, routes) = (matched.outbound.get(&kind), matched.outbound.get(&Kind::MeshHTTPRoute));
    let is_routed = move |kri: &Kri| kri.kind() == Some(Kind::MeshHTTPRoute) || routes.is_some_and(|routes| routes.get(kri).is_some());
    let all = rules.into_iter().flat_map(|rules| rules.iter());
    let of_routes = all.filter(move |(kri, _)| is_routed(kri)).map(|(_, rule)| rule);
    rules.and_then(|rules| rules.get(&to.kri())).into_iter().chain(of_routes)
}

pub(super) fn outbound(matched: &ProxyPolicies, destination: &Kri, handler: &mut ConnectionHandler) {
    let routes = matched
        .outbound
        .get(&Kind::MeshHTTPRoute)
        .and_then(|rules| rules.exactly(destination));
    let routes: BTreeSet<&Kri> = routes.iter().flat_map(|rule| &rule.of_rules).map(|origin| &origin.policy).collect();
    each(matched, |effect, rules| {
        effect.outbound(rules, destination, handler);
        effect.outbound_with_routes(rules, destination, &routes, handler);
    });
}

pub(super) fn passthrough(matched: &ProxyPolicies, chain: &mut FilterChain) {
    each(matched, |effect, rules| effect.passthrough(rules, &mut chain.handler));
}

pub(super) fn cluster(matched: &ProxyPolicies, to: &DestinationPort<'_>, cluster: &mut ClusterPlan) {
    each(matched, |effect, rules| effect.cluster(rules, to, cluster));
}

pub(super) fn route(matched: &ProxyPolicies, to: &DestinationPort<'_>, over: Option<&Kri>, forward: &mut ForwardAction) {
    each(matched, |effect, rules| effect.route(rules, to, over, forward));
}

pub(super) fn outside(matched: &ProxyPolicies, to: &DestinationPort<'_>, way: &mut Inbound) {
    each(matched, |effect, rules| effect.outside(rules, to, way));
}

/// Test helpers that build parts of the configuration of [`testing::frontend`] with policies applied.
#[cfg(test)]
mod made {
    use ursa_policy::PolicyIndex;

    use super::{
        super::{
            CONNECT_TIMEOUT,
            plan::{
                IpAndPort,
                cluster::{ClusterDiscovery, HttpVersion, UpstreamHttp},
                listener::{DownstreamTls, TcpProxy},
                tls::TlsParams,
            },
        },
        testing::{destinations, matched, west},
        *,
    };

    /// Builds an inbound with mutual TLS.
    pub(super) fn inbound(policies: &PolicyIndex, protocol: Option<HttpProtocol>) -> Inbound {
        let tls = DownstreamTls {
            identity: "identity".into(),
            trust: "trust".into(),
            prefixes: vec!["spiffe://a/".into()],
            terms: TlsParams::default(),
        };
        let application = IpAndPort {
            ip: [127, 0, 0, 1].into(),
            port: 80,
        };
        super::super::inbound::made(
            &matched(policies),
            "http",
            protocol,
            Some(tls),
            ursa_policy::access::AcceptedCallers::Certified,
            application,
        )
    }

    /// Returns the forwarding action of each route of an inbound, with the SPIFFE ID that the route matches.
    pub(super) fn forwards(inbound: &mut Inbound) -> Vec<(String, ForwardAction)> {
        let id = |caller: Option<CallerMatch>| caller.and_then(|c| c.spiffe_id).map_or_else(String::new, |id| id.value);
        let routes = inbound
            .routes()
            .map(|(caller, route)| (id(caller), forward(route).unwrap().clone()));
        routes.collect()
    }

    fn cluster_to(members: ClusterDiscovery) -> ClusterPlan {
        ClusterPlan {
            http: Some(UpstreamHttp::plain(HttpVersion::Http2)),
            ..ClusterPlan::new(members, CONNECT_TIMEOUT)
        }
    }

    /// Returns the cluster of the test backend in the zone `west` and a route's forwarding action to it, with the policies applied.
    pub(super) fn outbound(policies: &PolicyIndex, over: Option<&str>) -> (ClusterPlan, ForwardAction) {
        let (matched, destinations) = (matched(policies), destinations());
        let to = destinations.port(&west()).unwrap();
        let (mut cluster, mut forward) = (cluster_to(ClusterDiscovery::Eds), ForwardAction::default());
        super::cluster(&matched, &to, &mut cluster);
        super::route(&matched, &to, over.map(testing::kri).as_ref(), &mut forward);
        (cluster, forward)
    }

    /// Builds the chain and cluster for this SNI at a zone ingress with the section `http`.
    pub(super) fn ingress(policies: &PolicyIndex, sni: &str) -> (FilterChain, ClusterPlan) {
        let mut chain = FilterChain {
            server_names: vec![sni.into()],
            ..FilterChain::new(ConnectionHandler::Tcp(TcpProxy::to("a")))
        };
        let mut cluster = cluster_to(ClusterDiscovery::Eds);
        super::ingress(&matched(policies), "http", sni, &mut chain, &mut cluster);
        (chain, cluster)
    }
}

#[cfg(test)]
mod tests {
    use ursa_model::kind::ALL;

    use super::*;

    #[test]
    fn every_kind_of_policy_has_an_effect_and_a_page() {
        let kinds: BTreeSet<Kind> = ALL.iter().copied().filter(|kind| kind.descriptor().policy.is_some()).collect();
        let mut effects: BTreeSet<Kind> = EFFECTS.iter().map(|effect| effect.kind()).collect();
        assert_eq!(effects.len(), EFFECTS.len(), "a kind is registered once");
        effects.extend([
            Kind::MeshHTTPRoute,
            Kind::MeshTCPRoute,
            Kind::MeshPassthrough,
            Kind::MeshTrace,
            Kind::MeshMetric,
            Kind::MeshJWT,
            Kind::MeshGateway,
            Kind::MeshProxyPatch,
            Kind::MeshTLS,
        ]);
        assert_eq!(effects, kinds);
        let page = include_str!("../../../../docs/reference/policies.md");
        for kind in kinds {
            assert!(
                page.contains(&format!("\n## {kind}\n")),
                "docs/reference/policies.md says nothing of {kind}"
            );
        }
    }
}
