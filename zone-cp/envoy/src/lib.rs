//! Builds the Envoy configuration of one proxy from the [`ZoneSnapshot`]. The result is a [`ProxySnapshot`]: all resources for its Envoy, encoded, with
//! versions. The build is pure: no clock, no I/O, no randomness. Equal worlds give equal versions, and a change that a proxy does not depend on
//! leaves its versions alone. A snapshot contains every resource that it refers to ([`plan::check`]).
//!
//! ```text
//! World ── match policies ──> Plan (our model, hashed) ── encode ──> ProxySnapshot (Envoy's messages)
//! ```
//! Routes and HTTP guards travel over RDS, and network filters over ECDS, so a change of them closes no connection. Kuma inlines them in the
//! listener. Each policy kind has one file in [`policy`]. [`ursa_zone_xds`] delivers snapshots to Envoy.
//!
//! Modules depend on each other in one direction: `encoder`, the builders of listeners (`inbound`, `outbound`, `gateway` and others), `guard`,
//! `policy`, `encode`, [`plan`].

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use ursa_model::kind::{
    dataplane::{Dataplane, DataplaneInbound},
    dataplane_insight::{MODULE, has_ability},
    mesh_gateway::MeshGateway,
};
use ursa_policy::{DestinationIndex, ParsedResource, PolicyMatchingContext, ProxyPolicies, ShadowPolicyMode};
use ursa_zone_world::{
    demand::OnDemandDiscoveryState,
    proxy::{ProxyId, SidecarFiles},
    reads::ConfigDependencies,
    world::{MeshSnapshot, ZoneSnapshot},
};
use ursa_zone_xds::{ProxyConfigGenerator, quotas};

mod capacity;
mod closed;
mod denied_pods;
mod encode;
mod encoder;
mod endpoints;
mod function;
mod gateway;
mod guard;
mod inbound;
mod module;
pub mod names;
mod on_demand;
mod outbound;
mod outside;
pub mod plan;
mod policy;
mod routes;
mod tls;
mod transparent;
mod zone_egress;
mod zone_ingress;

pub use encoder::{ProxyConfigEncoder, add_dynamic_config_listener};
use outbound::MeshCache;
pub use outbound::{OutboundPortPlan, SharedProxyConfig};
pub use plan::ProxyConfigPlan;
use plan::{
    IpAndPort, ListenerPlan,
    listener::{ConnectionHandler, ConnectionSource, FilterChain},
};
use policy::{collectors, trace::Tracer};
use snapshot::{ProxyEndpointBuilder, ProxySnapshot};
use transparent::Redirected;
pub use ursa_zone_xds::snapshot;

/// Default connect timeout of a cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds the configuration of a proxy, or `None` if the world has no such proxy. `encoder` is only a cache.
///
/// It reads the zone's name, the proxy's mesh, certificate and node metadata, and copies the world's revisions into the snapshot.
pub fn build(world: &ZoneSnapshot, proxy: &ProxyId, encoder: &ProxyConfigEncoder) -> Option<ProxySnapshot> {
    build_tracked(world, proxy, encoder).map(|(snapshot, _)| snapshot)
}

/// Like [`build`], and also returns the parts of the mesh that it read.
pub fn build_tracked(world: &ZoneSnapshot, proxy: &ProxyId, encoder: &ProxyConfigEncoder) -> Option<(ProxySnapshot, ConfigDependencies)> {
    encoder.generate(world, proxy, None, None)
}

impl ProxyConfigGenerator for ProxyConfigEncoder {
    fn generate(
        &self,
        world: &ZoneSnapshot,
        proxy: &ProxyId,
        demand: Option<&OnDemandDiscoveryState>,
        before: Option<&ProxySnapshot>,
    ) -> Option<(ProxySnapshot, ConfigDependencies)> {
        let planned = plan_with(world, proxy, demand, ShadowPolicyMode::Ignored, self)?;
        let snapshot = ProxySnapshot {
            endpoint_source: planned.endpoint_source,
            ..self.snapshot(world, planned.plan.own, &planned.plan.shared, before)
        };
        Some((snapshot, planned.reads))
    }

    fn preview(&self, world: &ZoneSnapshot, proxy: &ProxyId, shadow: ShadowPolicyMode) -> Option<ProxySnapshot> {
        let encoder = Self::default();
        plan_with(world, proxy, None, shadow, &encoder).map(|planned| encoder.snapshot(world, planned.plan.own, &planned.plan.shared, None))
    }

    fn scratch(&self) -> Box<dyn ProxyConfigGenerator> {
        Box::new(Self::default())
    }

    fn add_dynamic_config_listener(&self, snapshot: &mut ProxySnapshot, workdir: &str) {
        add_dynamic_config_listener(self, snapshot, workdir);
    }

    fn add_bootstrap_defaults(&self, bootstrap: &mut serde_json::Value, counts_early_resets: bool) {
        encode::defaults::runtime(&mut bootstrap["layered_runtime"]["layers"][0]["static_layer"], counts_early_resets);
        if has_ability(&bootstrap["node"]["metadata"], MODULE) {
            bootstrap["layered_runtime"]["layers"][0]["static_layer"][encode::module::RUNTIME_KEY] = true.into();
        }
        if let Some(clusters) = bootstrap["static_resources"]["clusters"].as_array_mut() {
            clusters.push(encode::lingering::timer_cluster());
        }
    }

    fn inbound_warnings(&self, dataplane: &Dataplane) -> Vec<String> {
        inbound::without_application(dataplane)
    }
}

/// Returns the plan that [`build`] would encode, for tests, dry runs and diffs.
pub fn plan(world: &ZoneSnapshot, proxy: &ProxyId) -> Option<ProxyConfigPlan> {
    plan_tracked(world, proxy, &ProxyConfigEncoder::default()).map(|(plan, _)| plan.whole())
}

/// Like [`plan`], and also returns the parts of the mesh that it read. `encoder` is only a cache.
pub fn plan_tracked(
    world: &ZoneSnapshot,
    proxy: &ProxyId,
    encoder: &ProxyConfigEncoder,
) -> Option<(SplitProxyConfigPlan, ConfigDependencies)> {
    plan_with(world, proxy, None, ShadowPolicyMode::Ignored, encoder).map(|planned| (planned.plan, planned.reads))
}

/// A proxy's plan, with the parts that it shares with other proxies kept apart.
#[derive(Clone, Debug)]
pub struct SplitProxyConfigPlan {
    pub own: ProxyConfigPlan,
    pub shared: SharedProxyConfig,
}

impl SplitProxyConfigPlan {
    /// Returns the plan with the shared parts copied into it.
    pub fn whole(mut self) -> ProxyConfigPlan {
        self.shared.copy_into(&mut self.own);
        self.own
    }
}

struct Planned {
    plan: SplitProxyConfigPlan,
    reads: ConfigDependencies,
    endpoint_source: Option<Arc<dyn ProxyEndpointBuilder>>,
}

fn plan_with(
    world: &ZoneSnapshot,
    proxy: &ProxyId,
    demand: Option<&OnDemandDiscoveryState>,
    shadow: ShadowPolicyMode,
    encoder: &ProxyConfigEncoder,
) -> Option<Planned> {
    let mesh = world.mesh(&proxy.mesh)?;
    let dataplane = mesh.dataplanes.get(&proxy.name)?;
    let rules = PolicyMatchingContext {
        name: &mesh.mesh,
        policies: &mesh.policies,
        destinations: &mesh.destinations,
        shared: &mesh.rules,
    };
    let matched = rules.matched(dataplane, shadow);
    let mut plan = ProxyConfigPlan {
        has_endpoint_labels: matched.reads_endpoint_labels,
        ..ProxyConfigPlan::default()
    };
    let stream = world.stream(proxy).map(|stream| &*stream.new);
    let security = tls::security(world, mesh, dataplane, &matched, world.svids.get(proxy), stream, &mut plan);
    let tracer = Tracer::of(&matched, mesh, dataplane).unwrap_or_else(|why| {
        plan.warn(why);
        None
    });
    let redirected = Redirected::of(&dataplane.spec);
    let mut builder = Builder {
        mesh,
        for_all: &encoder.for_all(world, &mesh.mesh),
        dataplane,
        destinations: &mesh.destinations,
        matched: &matched,
        security,
        plan,
        shared: SharedProxyConfig::default(),
        reads: ConfigDependencies::of(&dataplane.resource),
        used: BTreeMap::new(),
        eds_clusters: Vec::new(),
        followed: outbound::Followed::default(),
        ports: None,
        outbounds: redirected.outbounds(stream.is_some_and(|stream| stream.binds_outbounds)),
        capacity: stream.and_then(|stream| stream.capacity),
        has_peer_defaults: stream.is_some_and(|stream| stream.has_peer_defaults),
        has_socket_options: stream.is_some_and(|stream| stream.has_socket_options),
        has_edge_socket_options: stream.is_some_and(|stream| stream.has_edge_socket_options),
        delays_tcp_routes: stream.is_some_and(|stream| stream.delays_tcp_routes),
        lacks_route_filters: stream.is_some_and(|stream| stream.lacks_route_filters),
        counts_outcomes: stream.is_some_and(|stream| stream.counts_outcomes),
        has_call_log: stream.is_some_and(|stream| stream.has_call_log),
        refuses_calls: stream.is_some_and(|stream| stream.refuses_calls),
        counts_outside: stream.is_some_and(|stream| stream.counts_outside),
        has_module: stream.is_some_and(|stream| stream.has_module),
        takes_calls_over_tcp: stream.is_some_and(|stream| stream.takes_calls_over_tcp),
        has_ipv6: stream.is_some_and(|stream| stream.has_ipv6),
        demand,
        redirected,
        tracer,
        token_workload: stream.and_then(|stream| stream.workload.as_deref()),
        system_ca: stream.and_then(|stream| stream.system_ca.clone()),
        files: stream.and_then(|stream| stream.files.clone()),
    };
    let chosen = on_demand::choose(&mut builder, world);
    transparent::build(&mut builder, chosen.as_ref());
    inbound::build(&mut builder);
    zone_ingress::build(&mut builder, stream.and_then(|stream| stream.peer.instance.as_deref()));
    zone_egress::build(&mut builder);
    gateway::build(&mut builder);
    outbound::build(&mut builder, chosen);
    builder.observe();
    if let Some(revoked) = &mesh.revoked {
        let has_route_filters = builder.updates_filters_in_place();
        encode::revocation::refuse(revoked, &mut builder.plan, has_route_filters);
    }
    module::add(&mut builder);
    builder.plan.patches = policy::proxy_patch::of(&matched);
    let patched = policy::proxy_patch::listeners(&builder.plan);
    builder.plan.whole_listeners.extend(patched);
    for warning in &matched.warnings {
        builder.plan.warn(warning.clone());
    }
    Some(Planned {
        endpoint_source: builder.take_endpoint_source(),
        plan: SplitProxyConfigPlan {
            own: builder.plan,
            shared: builder.shared,
        },
        reads: builder.reads,
    })
}

/// A plan under construction, with its inputs.
struct Builder<'a> {
    mesh: &'a MeshSnapshot,
    for_all: &'a Arc<MeshCache>,
    dataplane: &'a ParsedResource<Dataplane>,
    destinations: &'a DestinationIndex,
    matched: &'a ProxyPolicies,
    security: tls::Security,
    plan: ProxyConfigPlan,
    shared: SharedProxyConfig,
    reads: ConfigDependencies,
    /// The addresses that already have a listener, by port. Envoy rejects a second listener on the same socket.
    used: BTreeMap<u16, Vec<IpAddr>>,
    /// The clusters of outbounds, each with the services that provide its endpoints.
    eds_clusters: Vec<Arc<outbound::EdsCluster>>,
    followed: outbound::Followed,
    /// The cache of outbounds shared with other proxies. If it is `None`, the outbounds are built
    /// into this proxy's own plan.
    ports: Option<Arc<outbound::Ports>>,
    /// The addresses and services that this Envoy has requested. It is `None` if the proxy is not in on-demand mode.
    demand: Option<&'a OnDemandDiscoveryState>,
    redirected: Redirected,
    /// How calls to virtual IPs reach Envoy. It is `None` if the proxy has no outbounds at virtual IPs.
    outbounds: Option<ConnectionSource>,
    /// The memory and open files with which the proxy's Envoy started.
    capacity: Option<ursa_zone_world::proxy::ProxyCapacity>,
    /// Whether the proxy's listeners get the defaults for their kind of peer.
    has_peer_defaults: bool,
    /// Whether the proxy's listeners may get socket options.
    has_socket_options: bool,
    /// Whether the listeners of a gateway or an egress get socket options too.
    has_edge_socket_options: bool,
    /// Whether the proxy's listeners count the outcome of each call that it makes.
    counts_outcomes: bool,
    /// Whether the sidecar process reads a log of the calls.
    has_call_log: bool,
    /// Whether the proxy's inbounds refuse the calls that they cannot deliver.
    refuses_calls: bool,
    /// Whether the sidecar reports the calls of callers without a sidecar.
    counts_outside: bool,
    /// Whether the proxy's Envoy can choose the cluster of a TCP connection after the TLS handshake.
    delays_tcp_routes: bool,
    /// Whether the proxy's Envoy is too old to run HTTP filters that a route configuration brings.
    lacks_route_filters: bool,
    /// Whether the proxy's Envoy has loaded Ursa's dynamic module.
    has_module: bool,
    /// Whether the program of an ingress takes the calls for its tunnels over TCP.
    takes_calls_over_tcp: bool,
    /// Whether the proxy's machine is known to have IPv6.
    has_ipv6: bool,
    /// Tracing settings, if the proxy's requests are traced.
    tracer: Option<Tracer>,
    /// The workload that the proxy's token is bound to.
    token_workload: Option<&'a str>,
    /// Path of the system CA bundle on the proxy's machine.
    system_ca: Option<Arc<str>>,
    /// Files that Envoy shares with the sidecar process.
    files: Option<Arc<SidecarFiles>>,
}

impl Builder<'_> {
    /// Adds the clusters and settings for access logs and traces.
    fn observe(&mut self) {
        collectors::for_logs(self);
        if let Some(tracer) = self.tracer.clone() {
            tracer.connect(self);
            tracer.trace(&mut self.plan);
        }
        policy::metric::build(self);
    }

    /// Adds the cluster of a collector that is a service of the mesh, and speaks this HTTP `version`.
    fn call_collector(&mut self, service: &ursa_policy::DestinationPort<'_>, name: &str, version: plan::cluster::HttpVersion) {
        outbound::build_system_cluster(self, service, name);
        // At a TCP port the collector's sidecar only forwards bytes, so the collector gets the protocol that this proxy sends.
        let http = self.plan.clusters.get_mut(name).and_then(|cluster| cluster.http.as_mut());
        if let Some(http) = http.filter(|_| !service.port.is_http_like()) {
            (http.version, http.pings) = (version, None);
        }
    }

    /// Checks that the proxy's token allows it to have the gateway's secrets. Labels prove nothing, because a proxy sets its own.
    fn check_token(&self, gateway: &ParsedResource<MeshGateway>) -> Result<(), String> {
        let workload = gateway.spec.workload().unwrap_or_default();
        match self.token_workload == Some(workload) {
            true => Ok(()),
            false => Err(format!(
                "the proxy is not connected with a token for workload {workload}: make its token with --workload {workload}"
            )),
        }
    }

    /// Makes these chains count the outcome of each call, if the proxy reads such counters. `listener` names the destination of the calls.
    fn count_calls(&self, listener: &str, chains: &mut [FilterChain]) {
        if self.counts_outcomes {
            chains
                .iter_mut()
                .for_each(|chain| chain.handler.count_as(listener, self.has_call_log));
        }
    }

    /// Makes the TCP chains check their permissions right after the TLS handshake, before the
    /// server can send anything. It does nothing if this Envoy lacks support.
    fn decide_at_handshake(&mut self, name: &str, listener: &mut ListenerPlan) {
        for chain in listener.chains.iter_mut().filter(|_| self.delays_tcp_routes) {
            if let ConnectionHandler::Tcp(tcp) = &mut chain.handler
                && let (Some(permissions), [target]) = (&tcp.permissions, &tcp.targets[..])
            {
                tcp.decides_at_handshake =
                    encode::handshake::expression(permissions, &target.cluster).len() <= encode::handshake::MAX_LENGTH;
                if !tcp.decides_at_handshake {
                    let limit = "its permissions name too many callers, so they apply only at a caller's first byte; use prefixes";
                    self.plan.warn(format!("{name}: {limit}"));
                }
            }
        }
    }

    /// Adds a listener. Returns `false` if another listener has its name or socket.
    fn listen(&mut self, name: &str, mut listener: ListenerPlan) -> bool {
        listener.crosses_zones &= self.has_socket_options;
        self.decide_at_handshake(name, &mut listener);
        if let Some(capacity) = self.capacity {
            capacity::fit_listener(capacity, &mut listener);
        }
        if self.has_peer_defaults {
            listener.set_peers();
        }
        if self.plan.listeners.contains_key(name) {
            self.plan.warn(format!("{name} is left out: another listener has this name"));
            return false;
        }
        let is_free = self.take(name, &listener.socket, listener.source);
        if is_free {
            self.plan.listeners.insert(name.into(), listener);
            self.plan.whole_listeners.extend(self.lacks_route_filters.then(|| name.to_owned()));
        }
        is_free
    }

    /// Like [`Self::listen`], and also adds a copy of the listener at the address `second`. One listener with both addresses would lose its
    /// connections when the second one comes or goes.
    fn listen_twice(&mut self, name: &str, listener: ListenerPlan, second: Option<IpAddr>) -> bool {
        let copy = second
            .filter(|_| self.redirected.ipv6 && listener.source == ConnectionSource::HandedOver)
            .map(|ip| ListenerPlan {
                socket: IpAndPort { ip, ..listener.socket },
                ..listener.clone()
            });
        let listens = self.listen(name, listener);
        if let Some(copy) = copy.filter(|_| listens) {
            self.listen(&format!("{name}{}", names::SECOND_ADDRESS), copy);
        }
        listens
    }

    /// Whether the settings of the proxy's TCP proxies can change without closing their connections (`encode/apart.rs`).
    fn updates_filters_in_place(&self) -> bool {
        !self.lacks_route_filters && !self.matched.proxy.contains_key(&ursa_model::Kind::MeshProxyPatch)
    }

    /// Whether an inbound is a port that the proxy's Pod declares, and that no Service lists.
    fn is_unlisted(&self, inbound: &DataplaneInbound) -> bool {
        inbound.is_ignored() && ursa_model::service_labels::is_pod(&self.dataplane.resource)
    }

    fn has_listener_at(&self, ip: IpAddr, port: u16) -> bool {
        self.used.get(&port).is_some_and(|ips| ips.contains(&ip))
    }

    /// Reserves a socket for a listener. Returns `false` if another listener has it.
    fn take(&mut self, name: &str, socket: &IpAndPort, source: ConnectionSource) -> bool {
        let IpAndPort { ip, port } = *socket;
        let others = self.used.entry(port).or_default();
        // A wildcard address conflicts only with addresses of its own IP family, because Envoy's
        // `[::]` accepts no IPv4 (`ipv4_compat` in its `core/v3/address.proto`). A listener that
        // opens no socket conflicts only with the same address.
        let is_any = |other: &IpAddr| {
            source != ConnectionSource::HandedOver && other.is_ipv4() == ip.is_ipv4() && (other.is_unspecified() || ip.is_unspecified())
        };
        if others.iter().any(|other| *other == ip || is_any(other)) {
            self.plan.warn(format!("{name} does not listen at {socket}: another listener does"));
            return false;
        }
        others.push(ip);
        true
    }
}
