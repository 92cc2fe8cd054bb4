//! MeshPassthrough decides which connections to addresses outside of the mesh are allowed. It
//! builds the filter chains of the listener for redirected connections ([`crate::transparent`]), so
//! it is not among [`super::EFFECTS`].
//!
//! A connection is allowed if any match applies to it. Kuma differs here: it uses Envoy's
//! `filter_chain_match`, which never falls back to a less specific match.
//!
//! Invariant: a match for a name never reaches the address that the application has called, because the application could send that name
//! to any server ([`named_hosts`]).
//!
//! Source: Kuma, `pkg/plugins/policies/meshpassthrough/plugin`. Clusters have Kuma's names.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use ursa_model::{
    Kind,
    kind::{
        mesh_http_route::{HeaderMatch, HeaderMatchType},
        mesh_passthrough::{PassthroughConf, PassthroughMatch, PassthroughMatchType, PassthroughMode, PassthroughProtocol, parse_network},
    },
};
use ursa_policy::ProxyPolicies;

use crate::encode::named_hosts;
use crate::plan::{
    ClusterPlan, FilterExtension, RouteConfig, WeightedTarget,
    cluster::{ClusterDiscovery, HttpVersion, UpstreamHttp},
    listener::{
        CidrPrefix, ConnectionHandler, FilterChain, FilterChainCondition, HttpConnectionManagerPlan, PortFilter, SniffedProtocol, TcpProxy,
    },
    route::{ForwardAction, HeaderEdits, PathMatchPlan, RouteActionPlan, RouteMatch, RoutePlan},
};

/// Connect timeout for connections that pass through to their original destination.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Body of the 503 response for a host that no match names.
const NO_MATCH: &str = "This response comes from the sidecar. No MeshPassthrough lets requests to this host through.\n";

/// Returns the proxy's merged MeshPassthrough. Without a policy, an open mesh allows all
/// connections and a closed mesh allows none.
pub(crate) fn of(matched: &ProxyPolicies, is_closed: bool) -> PassthroughConf {
    let said = matched.proxy.get(&Kind::MeshPassthrough).and_then(|rule| rule.conf());
    said.unwrap_or(PassthroughConf {
        passthrough_mode: Some(if is_closed { PassthroughMode::None } else { PassthroughMode::All }),
        append_match: None,
    })
}

/// The chains, clusters and routes that pass connections of one address family.
#[derive(Debug, Default)]
pub(crate) struct Ways {
    /// The filter chains in order. The first one that matches gets the connection.
    pub(crate) chains: Vec<FilterChain>,
    pub(crate) clusters: BTreeMap<String, ClusterPlan>,
    pub(crate) routes: BTreeMap<String, RouteConfig>,
    pub(crate) first_bytes: Option<PortFilter>,
}

/// One match of a MeshPassthrough (an allowed destination), in parsed form.
struct ParsedMatch<'a> {
    of: &'a PassthroughMatch,
    port: Option<u16>,
    /// The matched network. Absent if the match is for a host name.
    network: Option<CidrPrefix>,
    /// Name of the Envoy cluster for the connections that this match allows.
    name: String,
}

impl<'a> ParsedMatch<'a> {
    /// Parses a match. Returns `None` for one that validation would reject.
    fn read(of: &'a PassthroughMatch) -> Option<Self> {
        let network = match of.kind {
            PassthroughMatchType::Domain => None,
            PassthroughMatchType::IP => {
                let ip: IpAddr = of.value.parse().ok()?;
                let bits = if ip.is_ipv4() { 32 } else { 128 };
                Some(CidrPrefix { ip, bits })
            }
            PassthroughMatchType::CIDR => Some(parse_network(&of.value).map(|(ip, bits)| CidrPrefix { ip, bits })?),
        };
        let protocol = match of.protocol {
            PassthroughProtocol::Mysql => PassthroughProtocol::Tcp,
            other => other,
        };
        Some(Self {
            of,
            port: of.port.map(u16::try_from).transpose().ok()?,
            network,
            name: name(protocol.as_str(), Some(&of.value), of.port),
        })
    }

    fn is_in(&self, ipv6: bool) -> bool {
        self.network.is_none_or(|network| network.ip.is_ipv6() == ipv6)
    }

    fn traffic(&self, speaks: Option<SniffedProtocol>) -> FilterChainCondition {
        FilterChainCondition {
            except: Vec::new(),
            except_ports: Vec::new(),
            unless: None,
            to: self.network.into_iter().collect(),
            port: self.port,
            speaks,
        }
    }

    /// Returns the host name that callers must request, or `None` if any name matches.
    fn host(&self) -> Option<&str> {
        let is_any = self.network.is_some() || self.of.value == "*";
        (!is_any).then(|| self.of.value.trim_end_matches('.'))
    }

    fn cluster(&self) -> ClusterPlan {
        let version = match self.of.protocol {
            PassthroughProtocol::Http => Some(HttpVersion::Http1),
            PassthroughProtocol::Http2 | PassthroughProtocol::Grpc => Some(HttpVersion::Http2),
            PassthroughProtocol::Tcp | PassthroughProtocol::Tls | PassthroughProtocol::Mysql => None,
        };
        let members = match self.host() {
            Some(_) => ClusterDiscovery::NamedHost,
            None => ClusterDiscovery::OriginalDestination,
        };
        ClusterPlan {
            http: version.map(UpstreamHttp::plain),
            ..ClusterPlan::new(members, CONNECT_TIMEOUT)
        }
    }

    /// Builds the route for requests to this match's host, or to all hosts.
    fn route(&self) -> RoutePlan {
        // Envoy calls the port that the host includes, so that port must be allowed too.
        let port = self.port.map_or_else(|| "[0-9]+".to_owned(), |port| port.to_string());
        let host = self.host().map(|host| HeaderMatch {
            kind: HeaderMatchType::RegularExpression,
            name: ":authority".into(),
            // Host names are case-insensitive.
            value: format!("(?i){}(:{port})?", host.replace('.', r"\.").replace('*', "[^:]+")),
        });
        let forward = ForwardAction {
            targets: vec![WeightedTarget::only(self.name.clone())],
            // The response times of external servers are unknown, so disable the request timeout, and Envoy's idle timeout of 5 minutes.
            timeout: Some(Duration::ZERO),
            idle_timeout: Some(Duration::ZERO),
            ..ForwardAction::default()
        };
        route(&self.name, host.into_iter().collect(), RouteActionPlan::Forward(Box::new(forward)))
    }
}

/// Returns the name that Kuma gives to a passthrough cluster or filter chain.
fn name(protocol: &str, value: Option<&str>, port: Option<u32>) -> String {
    let value = value.map(|value| format!("_{value}")).unwrap_or_default();
    let port = port.map_or_else(|| "*".to_owned(), |port| port.to_string());
    format!("meshpassthrough_{protocol}{value}_{port}")
}

fn route(name: &str, headers: Vec<HeaderMatch>, action: RouteActionPlan) -> RoutePlan {
    RoutePlan {
        name: name.into(),
        matcher: RouteMatch {
            headers,
            ..RouteMatch::all(PathMatchPlan::Prefix("/".into()))
        },
        action,
        request_headers: HeaderEdits::default(),
        response_headers: HeaderEdits::default(),
        permissions: None,
        filters: Vec::new(),
    }
}

fn http(name: &str) -> ConnectionHandler {
    ConnectionHandler::Http(HttpConnectionManagerPlan::new(name))
}

/// Builds the filter chains that allow the connections described by these MeshPassthrough matches. `ipv6` selects the address family.
pub(crate) fn matched(matches: &[PassthroughMatch], ipv6: bool) -> Ways {
    let mut ways: Vec<ParsedMatch<'_>> = matches.iter().filter_map(ParsedMatch::read).filter(|way| way.is_in(ipv6)).collect();
    // Sort exact host names before wildcards. Two policies may have the same match, and sorting puts such duplicates next to each other.
    ways.sort_by_key(|way| (way.of.value.starts_with('*'), std::cmp::Reverse(way.of.value.len()), way.of));
    let mut out = Ways {
        first_bytes: first_bytes(&ways),
        ..Ways::default()
    };
    let (requests, connections): (Vec<_>, Vec<_>) = ways.iter().partition(|way| way.of.protocol.is_http());
    for way in connections {
        let speaks = (way.of.protocol == PassthroughProtocol::Tls).then(|| SniffedProtocol::Tls(way.host().map(str::to_owned)));
        let filters = way.host().map(|_| vec![named_hosts::keep_port(), named_hosts::resolve_sni()]);
        out.add(
            &way.name,
            way.traffic(speaks),
            filters.unwrap_or_default(),
            ConnectionHandler::Tcp(TcpProxy::to(&way.name)),
        );
        out.clusters.insert(way.name.clone(), way.cluster());
    }
    let (to_networks, to_hosts): (Vec<&ParsedMatch<'_>>, Vec<&ParsedMatch<'_>>) =
        requests.into_iter().partition(|way| way.network.is_some());
    for way in to_networks {
        out.add(&way.name, way.traffic(Some(SniffedProtocol::Http)), Vec::new(), http(&way.name));
        out.requests(&way.name, &[way]);
    }
    // Build one filter chain for each port, in which routes tell the hosts apart. Matches without a port get a last chain that accepts any
    // port. Their hosts are also added to every port's chain, because a connection uses only the first chain that matches.
    let ports: BTreeSet<Option<u16>> = to_hosts.iter().map(|way| way.port).collect();
    for port in ports.into_iter().rev() {
        let name = name("http", None, port.map(u32::from));
        let about: Vec<&ParsedMatch<'_>> = to_hosts
            .iter()
            .filter(|way| way.port.is_none_or(|own| Some(own) == port))
            .copied()
            .collect();
        let traffic = FilterChainCondition {
            except: Vec::new(),
            except_ports: Vec::new(),
            unless: None,
            to: Vec::new(),
            port,
            speaks: Some(SniffedProtocol::Http),
        };
        out.add(&name, traffic, vec![named_hosts::keep_port()], http(&name));
        out.requests(&name, &about);
    }
    out
}

impl Ways {
    fn add(&mut self, name: &str, traffic: FilterChainCondition, filters: Vec<FilterExtension>, handler: ConnectionHandler) {
        if self.chains.iter().any(|chain| chain.name.as_deref() == Some(name)) {
            return;
        }
        self.chains.push(FilterChain {
            name: Some(name.into()),
            takes: Some(traffic),
            filters,
            ..FilterChain::new(handler)
        });
    }

    /// Builds the routes of a chain, and their clusters.
    fn requests(&mut self, chain: &str, to: &[&ParsedMatch<'_>]) {
        let mut routes: Vec<RoutePlan> = to.iter().map(|way| way.route()).collect();
        routes.dedup();
        if to.iter().all(|way| way.host().is_some()) {
            let refused = RouteActionPlan::Respond {
                status: 503,
                body: NO_MATCH,
            };
            routes.push(route("no_match", Vec::new(), refused));
        }
        let config = RouteConfig {
            routes,
            ..RouteConfig::default()
        };
        self.routes.insert(chain.into(), config);
        self.clusters.extend(to.iter().map(|way| (way.name.clone(), way.cluster())));
    }
}

/// Returns the ports on which Envoy inspects a connection's first bytes before it chooses a filter chain. MySQL ports are excluded, because
/// there the server sends first, and Envoy would wait in vain.
fn first_bytes(ways: &[ParsedMatch<'_>]) -> Option<PortFilter> {
    let is_silent = |way: &&ParsedMatch<'_>| way.of.protocol == PassthroughProtocol::Mysql;
    let silent: BTreeSet<u16> = ways.iter().filter(is_silent).filter_map(|way| way.port).collect();
    let asked = ways
        .iter()
        .filter(|way| way.of.protocol == PassthroughProtocol::Tls || way.of.protocol.is_http());
    let ports: BTreeSet<Option<u16>> = asked.map(|way| way.port).collect();
    if ports.contains(&None) {
        return Some(PortFilter::AllBut(silent));
    }
    let ports: BTreeSet<u16> = ports.into_iter().flatten().filter(|port| !silent.contains(port)).collect();
    (!ports.is_empty()).then_some(PortFilter::Only(ports))
}

#[cfg(test)]
mod tests;
