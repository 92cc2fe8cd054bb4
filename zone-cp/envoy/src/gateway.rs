//! Builds the listeners of a gateway, which accept connections from outside of the mesh. All
//! MeshGateway listeners on one port become one Envoy listener. Each TLS listener has its own
//! filter chain, so adding a host name does not close the connections of other hosts.
//!
//! Invariant: private keys and client secrets go only to a proxy whose token is bound to the gateway's workload.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ursa_model::{
    drain, hostname,
    kind::mesh_gateway::{AddressSource, GatewayListener, GatewayProtocol, MeshGateway},
};
use ursa_policy::ParsedResource;
use ursa_zone_world::phase;

use self::backends::Backends;
use super::{
    Builder, CONNECT_TIMEOUT, endpoints,
    inbound::{self, InboundTarget},
    names,
    plan::{
        ClusterPlan, IpAndPort, ListenerPlan, SdsSecret,
        cluster::ClusterDiscovery,
        gateway::{GatewayTlsPlan, ListenerTransport, TlsInnerProtocol},
        listener::{ConnectionHandler, ConnectionSource, FilterChain, ListenerDirection},
        protocol::HttpProtocol,
    },
    policy,
};

mod backends;
mod filters;
mod guarded;
mod http;
mod routes;
mod tls;
mod upgrades;

/// The listeners of one port, the most specific host name first.
struct Port<'a> {
    gateway: &'a ParsedResource<MeshGateway>,
    number: u16,
    listeners: Vec<&'a GatewayListener>,
}

impl Port<'_> {
    /// Whether requests for a host belong to this listener, and not to a more specific one.
    fn belongs_to(&self, host: &str, listener: &GatewayListener) -> bool {
        let first = self.listeners.iter().find(|other| hostname::covers(other.host(), host));
        first.is_some_and(|first| first.name == listener.name)
    }
}

pub(super) fn build(builder: &mut Builder<'_>) {
    let Some(gateway) = &builder.matched.gateway else { return };
    let Some(own) = builder.mesh.ip(&builder.dataplane.spec.networking.address) else {
        let why = endpoints::unresolved(builder.dataplane);
        builder.plan.warn(format!("its gateway does not listen: {why}"));
        return;
    };
    // Use one listener per IP family, because Envoy cannot add an address to a running listener.
    let (ipv4, ipv6) = (Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
    let addresses = match own {
        _ if !gateway.spec.all_addresses => vec![("", own)],
        IpAddr::V4(_) if builder.has_ipv6 => vec![("", ipv4), ("_ipv6", ipv6)],
        IpAddr::V4(_) => vec![("", ipv4)],
        IpAddr::V6(_) => vec![("", ipv6), ("_ipv4", ipv4)],
    };
    let mut ports: BTreeMap<u16, Vec<&GatewayListener>> = BTreeMap::new();
    for listener in &gateway.spec.listeners {
        if let Ok(number) = u16::try_from(listener.port) {
            ports.entry(number).or_default().push(listener);
        }
    }
    let (mesh, workload) = (builder.mesh, gateway.spec.workload().unwrap_or_default());
    if mesh.drains.has_gateway(&mesh.zone, &mesh.mesh, workload) {
        let marker = ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT);
        builder.plan.clusters.insert(drain::NOT_READY_CLUSTER.to_owned(), marker);
    }
    let mut backends = Backends::of(gateway);
    for (number, mut listeners) in ports {
        listeners.sort_by_key(|listener| hostname::precedence(listener.host()));
        listen(
            builder,
            &mut backends,
            &Port {
                gateway,
                number,
                listeners,
            },
            &addresses,
        );
    }
    let clusters = std::mem::take(&mut builder.eds_clusters);
    builder.add_endpoints(clusters);
}

/// Adds the listeners of one port. Each of `addresses` comes with the suffix of its listener's name.
fn listen(builder: &mut Builder<'_>, backends: &mut Backends<'_>, port: &Port<'_>, addresses: &[(&str, IpAddr)]) {
    let name = names::gateway(port.number);
    let is_plain = port.listeners.iter().any(|listener| listener.protocol == GatewayProtocol::Http);
    let (mut chains, mut of_quic) = (Vec::new(), Vec::new());
    if is_plain {
        chains.extend(http::chain(builder, backends, port, &port.listeners, &name));
    }
    for listener in port.listeners.iter().filter(|_| !is_plain) {
        match encrypted(builder, backends, port, listener) {
            Ok(made) => {
                of_quic.extend(made.iter().filter(|_| listener.http3).cloned().map(for_http3));
                chains.extend(made);
            }
            // Skip a listener that has no usable certificate. Otherwise Envoy would block the whole port while it waits for that
            // certificate.
            Err(why) => builder.plan.warn(format!("listener {} is left out: {why}", listener.name)),
        }
    }
    if chains.is_empty() {
        return;
    }
    let has_header = port
        .gateway
        .spec
        .client_address
        .is_some_and(|address| address.from == AddressSource::ProxyProtocol);
    let [mut chains, mut of_quic] = [chains, of_quic];
    for chains in [&mut chains, &mut of_quic] {
        builder.count_calls(ursa_traffic::outcome::NO_LISTENER, chains);
    }
    for &(suffix, ip) in addresses {
        let listener = ListenerPlan {
            socket: IpAndPort { ip, port: port.number },
            source: ConnectionSource::OwnSocket,
            direction: ListenerDirection::Inbound,
            tls_inspector: !is_plain,
            crosses_zones: builder.has_edge_socket_options,
            has_short_queue: false,
            closes_stalled_readers: false,
            logs_outside: false,
            first_bytes: None,
            pipe: None,
            public: Some(if has_header {
                ListenerTransport::ProxyProtocol
            } else {
                ListenerTransport::Tcp
            }),
            chains: chains.clone(),
            tags: phase::shown(&builder.dataplane.resource),
        };
        let quic = (!of_quic.is_empty()).then(|| ListenerPlan {
            tls_inspector: false,
            public: Some(ListenerTransport::Quic),
            chains: of_quic.clone(),
            ..listener.clone()
        });
        if builder.listen(&format!("{name}{suffix}"), listener) {
            builder
                .plan
                .listeners
                .extend(quic.map(|quic| (format!("{name}{suffix}_http3"), quic)));
        }
    }
}

/// Builds the filter chains of an HTTPS or TLS listener.
fn encrypted(
    builder: &mut Builder<'_>,
    backends: &mut Backends<'_>,
    port: &Port<'_>,
    listener: &GatewayListener,
) -> Result<Vec<FilterChain>, String> {
    let certificates = certificates(builder, port.gateway, listener)?;
    let name = format!("{}_{}", names::gateway(port.number), listener.name.replace('.', "_"));
    let (carries, mut chains) = match listener.protocol {
        GatewayProtocol::Tls => (TlsInnerProtocol::Bytes, tls::chains(builder, backends, port, listener, &name)),
        GatewayProtocol::Http | GatewayProtocol::Https => {
            let chain = http::chain(builder, backends, port, &[listener], &name);
            (
                TlsInnerProtocol::Http,
                chain.map(|chain| for_host(chain, &name, listener.host())).into_iter().collect(),
            )
        }
    };
    let tls = (!certificates.is_empty()).then_some(GatewayTlsPlan { certificates, carries });
    chains.iter_mut().for_each(|chain| chain.public_tls.clone_from(&tls));
    Ok(chains)
}

/// Restricts a filter chain to the connections whose SNI matches `host`.
fn for_host(chain: FilterChain, name: &str, host: &str) -> FilterChain {
    FilterChain {
        name: Some(name.to_owned()),
        server_names: (host != hostname::ANY).then(|| host.to_owned()).into_iter().collect(),
        ..chain
    }
}

fn for_http3(mut chain: FilterChain) -> FilterChain {
    // Envoy allows no other network filter in front of HTTP/3.
    chain.filters.clear();
    chain.public_tls.iter_mut().for_each(|tls| tls.carries = TlsInnerProtocol::Http3);
    if let ConnectionHandler::Http(http) = &mut chain.handler {
        http.public.iter_mut().for_each(|public| public.http3 = true);
    }
    chain
}

/// Adds a listener's certificates to the plan, and returns their secret names. An unusable certificate is skipped with a warning. Returns
/// an error if all of them are unusable.
fn certificates(
    builder: &mut Builder<'_>,
    gateway: &ParsedResource<MeshGateway>,
    listener: &GatewayListener,
) -> Result<Vec<String>, String> {
    let (mut names, mut problems) = (Vec::new(), Vec::new());
    for secret in listener.secrets() {
        builder.check_token(gateway)?;
        if let Some(why) = builder.mesh.gateway_secrets.refused_renewal(secret) {
            builder
                .plan
                .warn(format!("listener {} keeps its earlier certificate: {why}", listener.name));
        }
        match builder.mesh.gateway_secrets.certificate(secret) {
            Ok(certificate) => {
                let (chain_pem, key_pem) = (certificate.chain_pem.clone(), certificate.key_pem.clone());
                let name = names::gateway_certificate(secret);
                builder
                    .plan
                    .secrets
                    .insert(name.clone(), SdsSecret::Identity { chain_pem, key_pem });
                if !names.contains(&name) {
                    names.push(name);
                }
            }
            Err(why) => problems.push(why),
        }
    }
    if names.is_empty() && !problems.is_empty() {
        return Err(problems.join("; "));
    }
    for why in problems {
        builder.plan.warn(format!("listener {} lacks a certificate: {why}", listener.name));
    }
    Ok(names)
}

/// Applies the `rules` of policies to a listener. The result has no routes yet.
fn with_policies(builder: &Builder<'_>, listener: &GatewayListener, name: &str) -> policy::Inbound {
    let way = InboundTarget {
        name: name.to_owned(),
        protocol: (listener.protocol != GatewayProtocol::Tls).then_some(HttpProtocol::Http1),
        tls: None,
        accepts: ursa_policy::access::AcceptedCallers::PlainText,
        sni: None,
        cluster: ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT),
    };
    inbound::made_for(builder.matched, &listener.name, way)
}
