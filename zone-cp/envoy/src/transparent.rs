//! Transparent proxying: the kernel redirects connections to the proxy, and applications need no
//! change. This module builds one listener for redirected outgoing connections, and one for
//! incoming connections.
//!
//! The listeners at virtual IPs are in [`crate::outbound`], and names and addresses are in
//! [`ursa_zone_world::directory`]. `dataplane transparent-proxy` (`dataplane/redirect`) sets up the
//! redirection. Source: Kuma, `pkg/xds/generator/transparent_proxy_generator.go`; Envoy, "Original
//! destination".

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ursa_model::{
    Kind,
    kind::{
        dataplane::Dataplane,
        mesh_passthrough::{PassthroughConf, PassthroughMode},
    },
    service_labels::is_pod,
};
use ursa_zone_world::demand::OnDemandServices;

use super::{
    Builder, names, on_demand,
    plan::{
        ClusterPlan, IpAndPort, ListenerPlan, ProxyConfigPlan,
        cluster::ClusterDiscovery,
        listener::{
            CidrPrefix, ConnectionHandler, ConnectionSource, FilterChain, FilterChainCondition, ListenerDirection, PortFilter, TcpProxy,
        },
    },
    policy::{
        self,
        passthrough::{self, CONNECT_TIMEOUT},
    },
    tls::Security,
};

/// Source IPs for the proxy's connections to its own application. The redirection rules recognise these connections by their source IP.
/// Ursa's rules also translate the IPv4 one, so that the application does not take a caller for a local one (`ursa.nft`). Source: Kuma.
const TO_APPLICATION: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, 6)),
    IpAddr::V6(Ipv6Addr::new(0, 0, 0, 0, 0, 0, 0, 6)),
];

/// The proxy's ports to which the machine redirects connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Redirected {
    pub(super) inbound: Option<u16>,
    pub(super) outbound: Option<u16>,
    /// Whether IPv6 connections are redirected too.
    pub(super) ipv6: bool,
}

impl Redirected {
    pub(super) fn of(dataplane: &Dataplane) -> Self {
        let Some(settings) = &dataplane.networking.transparent_proxying else {
            return Self::default();
        };
        let port = |port: u32| u16::try_from(port).ok().filter(|port| *port != 0);
        Self {
            inbound: port(settings.redirect_port_inbound),
            outbound: port(settings.redirect_port_outbound),
            ipv6: matches!(settings.ip_family_mode.as_str(), "DualStack" | "IPv6"),
        }
    }

    /// Returns how calls to virtual IPs reach Envoy. If `binds` is set, the proxy listens on the virtual IPs itself, and nothing is
    /// redirected.
    pub(super) fn outbounds(self, binds: bool) -> Option<ConnectionSource> {
        match binds {
            true => Some(ConnectionSource::OwnSocket),
            false => self.outbound.map(|_| ConnectionSource::HandedOver),
        }
    }

    /// Returns the source address for the proxy's calls to an application at `application`.
    pub(super) fn to_application(self, application: IpAddr) -> Option<IpAddr> {
        let source = TO_APPLICATION.into_iter().find(|ip| ip.is_ipv4() == application.is_ipv4());
        source.filter(|_| self.inbound.is_some() && !application.is_loopback())
    }
}

/// Builds the listeners that receive redirected connections. `chosen` is set if the proxy loads services on demand, and has the services
/// that it currently gets.
pub(super) fn build(builder: &mut Builder<'_>, chosen: Option<&OnDemandServices>) {
    let Redirected { inbound, outbound, .. } = builder.redirected;
    if let Some(port) = inbound {
        let anywhere = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
        let is_closed = is_closed(builder);
        redirected(builder, ListenerDirection::Inbound, port, anywhere, None, |plan, family, name| {
            if is_closed {
                return vec![to(names::NO_DESTINATION)].into();
            }
            let passed_on = ClusterPlan {
                source: TO_APPLICATION.into_iter().find(|ip| ip.is_ipv6() == (family == Family::V6)),
                ..ClusterPlan::new(ClusterDiscovery::OriginalDestination, CONNECT_TIMEOUT)
            };
            plan.clusters.insert(name.into(), passed_on);
            vec![to(name)].into()
        });
    }
    if let Some(port) = outbound.filter(|_| builder.outbounds == Some(ConnectionSource::HandedOver)) {
        // Listen only on loopback. Redirected outgoing connections of this machine arrive there, and other machines cannot connect to it.
        let loopback = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
        let said = passthrough::of(builder.matched, builder.mesh.is_closed);
        let virtual_ips = builder.mesh.directory.virtual_ips.all().map(CidrPrefix::from);
        redirected(
            builder,
            ListenerDirection::Outbound,
            port,
            loopback,
            chosen,
            |plan, family, name| way_out(plan, &said, virtual_ips, family, name),
        );
    } else if builder.matched.proxy.contains_key(&Kind::MeshPassthrough) && builder.dataplane.spec.networking.listeners.is_empty() {
        builder
            .plan
            .warn("MeshPassthrough has no effect: the Dataplane has no transparentProxying.redirectPortOutbound".into());
    }
    if inbound.or(outbound).is_some() {
        let nobody = ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT);
        builder.plan.clusters.insert(names::NO_DESTINATION.into(), nobody);
    }
}

/// Whether incoming connections that match no inbound are refused. Such connections could bypass
/// TLS and permissions through another address or port.
///
/// They are allowed if the inbounds accept plaintext. Refusing would then protect nothing, and
/// would lock out SSH, which is redirected too.
///
/// They are also allowed if the proxy has no inbounds. A gateway does its own access control, and a
/// pure client has nothing to protect. Source: Kuma, `useStrictInboundPorts` in
/// `pkg/plugins/policies/meshtls/plugin`.
fn is_closed(builder: &Builder<'_>) -> bool {
    let takes_all = match &builder.security {
        Security::Broken(_) => false,
        security => ursa_policy::access::are_other_ports_open(builder.matched, builder.dataplane, security.certificate(builder.mesh)),
    };
    !takes_all && !builder.dataplane.spec.networking.inbound.is_empty()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    V4,
    V6,
}

fn families(ipv6: bool) -> impl Iterator<Item = Family> {
    [Family::V4].into_iter().chain(ipv6.then_some(Family::V6))
}

/// The filter chains for connections that no other listener takes.
struct Chains {
    chains: Vec<FilterChain>,
    first_bytes: Option<PortFilter>,
}

impl From<Vec<FilterChain>> for Chains {
    fn from(chains: Vec<FilterChain>) -> Self {
        Self { chains, first_bytes: None }
    }
}

fn redirected(
    builder: &mut Builder<'_>,
    direction: ListenerDirection,
    port: u16,
    addresses: [IpAddr; 2],
    chosen: Option<&OnDemandServices>,
    chains: impl Fn(&mut ProxyConfigPlan, Family, &str) -> Chains,
) {
    for (family, ip) in families(builder.redirected.ipv6).zip(addresses) {
        let name = names::passthrough(direction, family == Family::V6);
        let Chains { mut chains, first_bytes } = chains(&mut builder.plan, family, &name);
        if direction == ListenerDirection::Outbound {
            builder.count_calls(ursa_traffic::outcome::PASSTHROUGH, &mut chains);
        }
        chains.insert(0, to_itself(port, chains.iter().any(|chain| chain.takes.is_some())));
        if direction == ListenerDirection::Outbound {
            chains.iter_mut().for_each(|chain| policy::passthrough(builder.matched, chain));
        }
        let mut listener = ListenerPlan {
            pipe: None,
            crosses_zones: direction == ListenerDirection::Inbound,
            has_short_queue: false,
            closes_stalled_readers: false,
            logs_outside: direction == ListenerDirection::Outbound && builder.has_call_log,
            socket: IpAndPort { ip, port },
            source: ConnectionSource::Redirected,
            direction,
            tls_inspector: false,
            first_bytes,
            public: None,
            chains,
            tags: names::unified(&name),
        };
        // Only a cluster gives destinations IPv6 addresses.
        if direction == ListenerDirection::Outbound && (family == Family::V4 || is_pod(&builder.dataplane.resource)) {
            on_demand::add_to(builder, &mut listener, chosen);
        }
        builder.listen(&name, listener);
    }
}

/// Builds a chain that closes connections which were made directly to the listener's own port. If they were forwarded to their original
/// destination, they would loop until Envoy has no connections left. `by_traffic` says that the listener chooses chains by [`FilterChainCondition`].
fn to_itself(port: u16, by_traffic: bool) -> FilterChain {
    FilterChain {
        name: Some("own-port".into()),
        port: (!by_traffic).then_some(port),
        takes: by_traffic.then(|| FilterChainCondition {
            port: Some(port),
            ..FilterChainCondition::default()
        }),
        ..to(names::NO_DESTINATION)
    }
}

/// Builds the chains for connections to addresses outside of the mesh.
fn way_out(plan: &mut ProxyConfigPlan, said: &PassthroughConf, virtual_ips: [CidrPrefix; 3], family: Family, name: &str) -> Chains {
    // Immediately close a connection to a virtual IP that has no listener, which happens when its service is new or was deleted. If Envoy
    // forwarded such a connection, it would hang.
    let nobody = FilterChain {
        name: Some("virtual-ips".into()),
        ..to(names::NO_DESTINATION)
    };
    match said.mode() {
        PassthroughMode::All => {
            let cluster = ClusterPlan::new(ClusterDiscovery::OriginalDestination, CONNECT_TIMEOUT);
            plan.clusters.insert(name.into(), cluster);
            let nobody = FilterChain {
                addresses: virtual_ips.into(),
                ..nobody
            };
            let passed_on = FilterChain {
                name: Some("passthrough".into()),
                ..to(name)
            };
            vec![nobody, passed_on].into()
        }
        PassthroughMode::None => vec![to(names::NO_DESTINATION)].into(),
        PassthroughMode::Matched => {
            let ways = passthrough::matched(said.append_match.as_deref().unwrap_or_default(), family == Family::V6);
            plan.clusters.extend(ways.clusters);
            plan.routes.extend(ways.routes);
            let nobody = FilterChain {
                takes: Some(FilterChainCondition {
                    to: virtual_ips.into(),
                    ..FilterChainCondition::default()
                }),
                ..nobody
            };
            Chains {
                chains: [nobody].into_iter().chain(ways.chains).collect(),
                first_bytes: ways.first_bytes,
            }
        }
    }
}

fn to(cluster: &str) -> FilterChain {
    FilterChain::new(ConnectionHandler::Tcp(TcpProxy::to(cluster)))
}
