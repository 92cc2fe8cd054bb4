//! Builds Envoy's side of the tunnels between a hidden zone and its relay, and the settings of the `zone-ingress` program, which multiplexes them.
//!
//! | in | a connection | goes to the program as |
//! |---|---|---|
//! | a relay | with the SNI of a hidden zone's tunnel, and that zone's certificate | `tunnel:ZONE` |
//! | a relay | with an SNI that no other chain has | `call:SNI` |
//! | a hidden zone | with the SNI of its probe | `probe:` |
//! | a hidden zone behind an HTTP proxy | to the port of another zone's address | `forward:HOST:PORT` |
//!
//! Calls go over TCP, which passes a reset on, unless the program is too old. All else goes through its Unix socket.
//!
//! A relay has no filter chains for the services of hidden zones, so a change of those services drains no connection. The side of the
//! `zone-ingress` program is in `zone-ingress/src/tunnels`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde_json::json;
use ursa_model::{
    kind::{
        caller::{SpiffeIdMatch, SpiffeIdMatchType},
        mesh_service::{MeshService, ServiceState},
        mesh_traffic_permission::PermissionMatch,
    },
    relay::{self, CALLS_ADDRESS_VARIABLE, CALLS_SECRET_VARIABLE, RELAY},
    sni::sni as sni_of,
};
use ursa_policy::{ParsedResource, ServiceDestination};
use ursa_zone_world::{
    addresses::authority,
    world::{FORWARD_PORTS, egress_zone, uses_proxy},
};
use ursa_zone_xds::snapshot::SidecarSettings;

use crate::{
    Builder, CONNECT_TIMEOUT,
    encode::crossing::address_from_environment,
    names,
    plan::{
        ClusterPlan, FilterExtension, IpAndPort, ListenerPlan,
        cluster::{ClusterDiscovery, CrossZoneHop},
        listener::{ConnectionHandler, ConnectionSource, DownstreamTls, FilterChain, ListenerDirection, TcpProxy},
        permission::{RbacPlan, RbacRule},
    },
    policy,
    tls::{MeshTls, Security},
};

/// Name of the cluster that leads to the Unix socket of the `zone-ingress` program.
const PROGRAM: &str = "self_zoneingress_program";
/// Name of the cluster that leads to the loopback port of that program.
const CALLS: &str = "self_zoneingress_calls";
/// Name of the listener and the cluster that add TLS to the outgoing tunnel connections of a hidden zone (a zone that accepts no incoming
/// connections). The listener accepts these connections from the `zone-ingress` program. The cluster wraps them in TLS, and sends them back
/// to that program.
const DIAL: &str = "self_zoneingress_dial";
/// Envoy's limit of connections to the `zone-ingress` program. The program has its own, lower limit.
const MAX_CONNECTIONS: u32 = 100_000;
/// Maximum number of other ingresses in the same zone that a relay ingress asks when it has no usable tunnel to a hidden zone itself.
const MAX_SIBLINGS: usize = 32;

/// Adds the listeners, clusters and settings for tunnels. Returns the chains for the ingress' listener, which listens at `socket`.
pub(super) fn build(builder: &mut Builder<'_>, section: &str, socket: &IpAndPort) -> Vec<FilterChain> {
    let (mesh, own) = (builder.mesh, &builder.dataplane.resource);
    let files = builder.files.clone().filter(|_| mesh.relays.ingresses.contains_key(own.name()));
    let Some(files) = files.filter(|_| builder.plan.tunnels.is_none()) else {
        return Vec::new();
    };
    let path = |name: &str| format!("{}/{name}.sock", files.workdir.trim_end_matches('/'));
    let chains = match own.label(RELAY) {
        Some(relay) => hidden_zone(builder, relay, socket, path),
        None if mesh.relays.zones_behind(&mesh.zone).next().is_some() => relay_zone(builder, section),
        None => return Vec::new(),
    };
    let mut program = pipe_cluster(path("relay"));
    program.sends_addresses = true;
    if builder.takes_calls_over_tcp {
        let members = ClusterDiscovery::OriginalDestination;
        builder.plan.clusters.insert(
            CALLS.into(),
            ClusterPlan {
                members,
                ..program.clone()
            },
        );
    }
    builder.plan.clusters.insert(PROGRAM.into(), program);
    chains
}

fn pipe_cluster(path: String) -> ClusterPlan {
    let mut cluster = ClusterPlan::new(ClusterDiscovery::Pipe(path), CONNECT_TIMEOUT);
    cluster.leg = Some(CrossZoneHop::ToTunnel);
    cluster.breaker.limits.max_connections = Some(MAX_CONNECTIONS);
    cluster.breaker.limits.max_pending_requests = Some(MAX_CONNECTIONS);
    cluster
}

/// Returns a TCP proxy to the `zone-ingress` program. `name` is the prefix of its statistics. `purpose` is a format string that tells the
/// program what the connection is for.
fn to_program(name: &str, purpose: String) -> TcpProxy {
    TcpProxy {
        stat_prefix: format!("self_zoneingress_{name}"),
        purpose: Some(purpose),
        ..TcpProxy::to(PROGRAM)
    }
}

/// Returns the chain that passes calls to the `zone-ingress` program. See [`to_program`].
fn calls_to_program(builder: &Builder<'_>, name: &str, purpose: String) -> FilterChain {
    if !builder.takes_calls_over_tcp {
        return FilterChain::new(ConnectionHandler::Tcp(to_program(name, purpose)));
    }
    let tcp = TcpProxy {
        targets: TcpProxy::to(CALLS).targets,
        ..to_program(name, format!("%ENVIRONMENT({CALLS_SECRET_VARIABLE})%{purpose}"))
    };
    let address = FilterExtension::new("ursa.program_address", CALLS_ADDRESS_VARIABLE, address_from_environment);
    FilterChain {
        filters: vec![address],
        ..FilterChain::new(ConnectionHandler::Tcp(tcp))
    }
}

fn named_chain(name: String, server_names: Vec<String>, tcp: TcpProxy) -> FilterChain {
    FilterChain {
        name: Some(name),
        server_names,
        ..FilterChain::new(ConnectionHandler::Tcp(tcp))
    }
}

fn listener(socket: IpAndPort, chain: FilterChain) -> ListenerPlan {
    ListenerPlan {
        socket,
        source: ConnectionSource::OwnSocket,
        direction: ListenerDirection::Unspecified,
        tls_inspector: false,
        crosses_zones: true,
        has_short_queue: false,
        closes_stalled_readers: false,
        logs_outside: false,
        first_bytes: None,
        pipe: None,
        public: None,
        chains: vec![chain],
        tags: BTreeMap::new(),
    }
}

/// Returns the ingress' own TLS settings, or why it has none.
fn own_tls<'a>(builder: &'a Builder<'_>) -> Result<&'a MeshTls, String> {
    match &builder.security {
        Security::Mutual(own) => Ok(own),
        Security::None => Err("a tunnel needs a certificate, and no MeshIdentity selects this ingress".into()),
        Security::Broken(why) => Err(format!("a tunnel needs a certificate, and {why}")),
    }
}

fn relay_zone(builder: &mut Builder<'_>, section: &str) -> Vec<FilterChain> {
    let mesh = builder.mesh;
    let zones: BTreeSet<&str> = mesh.relays.zones_behind(&mesh.zone).collect();
    let mut calls = calls_to_program(builder, "relay", "call:%REQUESTED_SERVER_NAME%".into());
    calls.name = Some("relay".into());
    // Apply the policies only to the filter chain, and give them a dummy cluster to modify. The chain's real cluster also carries the
    // tunnel connections, which policies must not affect.
    let mut unused = ClusterPlan::new(ClusterDiscovery::Nobody, CONNECT_TIMEOUT);
    policy::ingress(builder.matched, section, "", &mut calls, &mut unused);
    let mut chains = vec![calls];
    for zone in &zones {
        match tunnel_chain(builder, zone) {
            Ok(chain) => chains.push(chain),
            Err(why) => builder.plan.warn(format!("hidden zone {zone} cannot open a tunnel: {why}")),
        }
    }
    builder.reads.ingresses(&mesh.zone);
    let others = mesh
        .relays
        .ingresses
        .iter()
        .filter(|(name, _)| *name != builder.dataplane.resource.name());
    let siblings = others.filter_map(|(_, ingress)| Some(mesh.ingress_listener(ingress)?.to_string()));
    let siblings: Vec<String> = siblings.take(MAX_SIBLINGS).collect();
    let settings = json!({"hiddenZones": zones, "siblings": siblings, "sharedNames": shared_names(builder, &zones)});
    builder.plan.tunnels = Some(Arc::new(SidecarSettings::new(settings)));
    chains
}

/// Builds the chain that accepts the tunnels of one hidden zone, and only from that zone's ingresses.
fn tunnel_chain(builder: &Builder<'_>, zone: &str) -> Result<FilterChain, String> {
    let (own, ids) = (own_tls(builder)?, builder.mesh.ingress_ids(zone));
    if ids.is_empty() {
        return Err("it has published no identity of its ingress".into());
    }
    let exactly = |id: &String| PermissionMatch {
        spiffe_id: Some(SpiffeIdMatch {
            kind: SpiffeIdMatchType::Exact,
            value: id.clone(),
        }),
        ..PermissionMatch::default()
    };
    let mut tcp = to_program("tunnel", format!("tunnel:{zone}"));
    // The TLS handshake checks only a prefix of the caller's SPIFFE ID, so add a permission that checks the whole ID.
    tcp.permissions = Some(RbacPlan {
        allow: vec![RbacRule {
            policy: "tunnel".into(),
            matches: ids.iter().map(exactly).collect(),
        }],
        ..RbacPlan::default()
    });
    let sni = relay::tunnel_sni(zone);
    Ok(FilterChain {
        tls: Some(DownstreamTls {
            prefixes: ids,
            ..own.downstream()
        }),
        ..named_chain(sni.clone(), vec![sni], tcp)
    })
}

/// Maps each SNI that does not contain a zone name to the hidden zones that serve it. Such SNIs occur in two cases. Kuma and older Ursa
/// zones send them for a MeshMultiZoneService. All zones send them for an external service that must be called through one specific zone's
/// egress.
fn shared_names<'a>(builder: &mut Builder<'a>, hidden: &BTreeSet<&str>) -> BTreeMap<String, BTreeSet<&'a str>> {
    let (mesh, mut names) = (builder.mesh, BTreeMap::new());
    for destination in builder.destinations.iter() {
        let zones: BTreeSet<&str> = match destination {
            ServiceDestination::Service(..) => continue,
            ServiceDestination::External(_) => {
                let pinned = destination.outside().and_then(|service| egress_zone(mesh, service));
                pinned.into_iter().filter(|zone| hidden.contains(zone)).collect()
            }
            ServiceDestination::MultiZone(_) => {
                let members = destination.members().iter();
                let members = members.filter(|member| member.resource.zone().is_some_and(|zone| hidden.contains(zone)));
                let members: Vec<_> = members.map(|member| crate::endpoints::newest(mesh, member)).collect();
                for member in &members {
                    builder.reads.behind(&member.resource);
                    builder.followed.states.insert(member.resource.name().into(), member.spec.state);
                }
                let is_empty = |member: &&Arc<ParsedResource<MeshService>>| member.spec.state == ServiceState::Unavailable;
                // Skip zones in which the service has no ready instance, unless that is true of all zones. The callers' proxies follow the
                // same rule.
                let are_all_empty = members.iter().all(is_empty);
                let usable = members.into_iter().filter(|member| are_all_empty || !is_empty(member));
                usable.filter_map(|member| member.resource.zone()).collect()
            }
        };
        let sections = destination.ports().iter().flat_map(|port| [port.section(), port.port.to_string()]);
        let snis = sections.filter_map(|section| sni_of(destination.resource(), &section));
        names.extend(snis.filter(|_| !zones.is_empty()).map(|sni| (sni, zones.clone())));
    }
    names
}

fn hidden_zone(builder: &mut Builder<'_>, relay: &str, socket: &IpAndPort, path: impl Fn(&str) -> String) -> Vec<FilterChain> {
    let mesh = builder.mesh;
    let settings = match dial_cluster(builder, relay, path("uplink")) {
        Ok(cluster) => {
            builder.plan.clusters.insert(DIAL.into(), cluster);
            // This listener uses a Unix socket. The address with port 0 only distinguishes it from the other listeners in the plan.
            let mut dial = listener(
                IpAndPort { port: 0, ..*socket },
                FilterChain::new(ConnectionHandler::Tcp(TcpProxy::to(DIAL))),
            );
            dial.pipe = Some(path("dial"));
            builder.listen(DIAL, dial);
            let addresses: Vec<String> = mesh.zone_addresses(relay).map(|(host, port)| authority(host, port)).collect();
            json!({"relayAddresses": addresses})
        }
        Err(why) => {
            builder.plan.warn(format!("other zones cannot call this hidden zone: {why}"));
            json!({"problem": why})
        }
    };
    builder.plan.tunnels = Some(Arc::new(SidecarSettings::new(settings)));
    if uses_proxy(builder.dataplane) {
        forward_listeners(builder, socket);
    }
    let sni = relay::probe_sni(&mesh.zone);
    vec![named_chain(sni.clone(), vec![sni], to_program("probe", "probe:".into()))]
}

/// Builds the cluster that adds TLS to a tunnel. It accepts only the relay's ingresses.
fn dial_cluster(builder: &Builder<'_>, relay: &str, uplink: String) -> Result<ClusterPlan, String> {
    let mesh = builder.mesh;
    if let Some(problem) = mesh.relay_problem(relay) {
        return Err(problem);
    }
    let (own, ids) = (own_tls(builder)?, mesh.ingress_ids(relay));
    if ids.is_empty() {
        return Err(format!(
            "its relay {relay} has not published the identity of its ingress yet; if this lasts, `ursactl check` says why"
        ));
    }
    Ok(ClusterPlan {
        tls: Some(own.upstream(relay::tunnel_sni(&mesh.zone), ids)),
        ..pipe_cluster(uplink)
    })
}

/// Adds the listeners for a zone that reaches other zones only through an HTTP proxy. There is one listener for each remote ingress
/// address. This zone's proxies connect to that listener instead of the remote address, and the `zone-ingress` program forwards the
/// connection through the HTTP proxy.
fn forward_listeners(builder: &mut Builder<'_>, socket: &IpAndPort) {
    let ports = &builder.mesh.relays.forward_ports;
    if ports.len() == FORWARD_PORTS.len() {
        let limit = ports.len();
        builder.plan.warn(format!(
            "at most {limit} addresses of other zones can be called through an HTTP proxy"
        ));
    }
    for ((host, remote_port), port) in ports {
        // Remove percent signs, which would begin a command in the format string. A valid host has none.
        let chain = calls_to_program(
            builder,
            "forward",
            format!("forward:{}", authority(host, *remote_port).replace('%', "")),
        );
        builder.listen(&names::forward(*port), listener(IpAndPort { port: *port, ..*socket }, chain));
    }
}
