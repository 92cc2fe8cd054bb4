//! Holds a sidecar's first connection to a service until the zone has sent the configuration of that service.
//!
//! ```text
//! application ─▶ outbound listener ─▶ waits for the cluster `wanted:ADDRESS` ─▶ Unix socket of this Envoy ─▶ the service's new listener
//! ```
//! Envoy requests the cluster `wanted:ADDRESS`, which tells the control plane which address is called. The control plane sends the
//! service's configuration, and then that cluster. Later connections go directly to the service's listener. The *waiting chain* is the
//! filter chain that holds the first connection. It has no policy, log or counter, so a connection is not checked or counted twice.
//!
//! A sidecar in a Pod has a second waiting chain, for the ranges of Pods ([`ursa_zone_world::pods`]). These also hold servers outside of the
//! mesh, so that chain takes no connections during an outage of the zone, and none to an address that the zone has answered. The sidecar of
//! an ingress controller has a third, for the exact addresses of the mesh's Pods, so that it never calls one of them in plain text. Other
//! sidecars lack that list, because each new Pod would change all of them.
//!
//! Invariant: the waiting chain never changes, because Envoy would close the connections that came through it. So the addresses that it
//! accepts are listed in the listener's matcher, which can change without closing connections. Source: Envoy, `filterChainOnlyChange` in
//! `source/common/listener_manager/listener_impl.cc`.

use std::{net::IpAddr, time::Duration};

use ursa_model::Kind;
use ursa_model::on_demand::{FIRST_CALL, SKIP_POD_LOOKUPS, ZONE_UNREACHABLE};
use ursa_zone_world::{
    changes::ConfigDependencyKey,
    demand::{MAX_POD_LOOKUPS, OnDemandDiscoveryState, OnDemandServices},
    ranges::CidrRange,
    world::ZoneSnapshot,
};
use ursa_zone_xds::names::ON_DEMAND_PREFIX;

use crate::{
    Builder, CONNECT_TIMEOUT, denied_pods,
    encode::on_demand::{Limit, name_cluster},
    names,
    outbound::own_addresses,
    plan::{
        ClusterPlan, IpAndPort, ListenerPlan,
        cluster::ClusterDiscovery,
        listener::{CidrPrefix, ConnectionHandler, ConnectionSource, FilterChain, FilterChainCondition, TcpProxy},
    },
};

/// Rate limits for connections that wait for the configuration of their service. Envoy keeps every address that it has requested, so an
/// address scan by the application uses up memory. The control plane cannot stop such a scan while it is unreachable.
///
/// The first limit always applies. The second one is stricter. The sidecar enables it with a runtime value when the control plane is
/// unreachable.
const LIMITS: [Limit; 2] = [
    Limit {
        stat_prefix: names::ON_DEMAND,
        burst: 10_000,
        more: 500,
        interval: Duration::from_secs(1),
        only_while: None,
    },
    Limit {
        stat_prefix: "self_on_demand_without_zone",
        burst: 1_000,
        more: 1,
        interval: Duration::from_secs(3600),
        only_while: Some(ZONE_UNREACHABLE),
    },
];

/// Chooses the services that a sidecar gets on demand. Returns `None` if it gets every service that
/// it may call. A proxy with a MeshProxyPatch always gets all, because a patch may name any
/// cluster.
pub(super) fn choose(builder: &mut Builder<'_>, world: &ZoneSnapshot) -> Option<OnDemandServices> {
    let demand = builder.demand.filter(|demand| !demand.has_all)?;
    let spec = &builder.dataplane.spec;
    let has_list = spec.networking.transparent_proxying.as_ref()?.reachable_backends.is_some() || builder.mesh.is_closed;
    let is_sidecar = !spec.is_zone_proxy() && builder.matched.gateway.is_none() && builder.outbounds == Some(ConnectionSource::HandedOver);
    let is_patched = builder.matched.proxy.contains_key(&Kind::MeshProxyPatch);
    let is_on_demand = builder.mesh.is_on_demand && is_sidecar && builder.files.is_some() && !has_list && !is_patched;
    is_on_demand.then(|| demand.choose(world, builder.mesh, &builder.dataplane.resource, &mut builder.reads))
}

/// Adds the filter chain that holds connections to unconfigured services to an outbound listener. Also adds the listener and clusters
/// through which those connections continue.
pub(super) fn add_to(builder: &mut Builder<'_>, listener: &mut ListenerPlan, chosen: Option<&OnDemandServices>) {
    let (Some(demand), Some(files)) = (builder.demand, &builder.files) else {
        return;
    };
    let family = listener.socket.ip;
    let (name, path) = match family {
        IpAddr::V4(_) => (names::ON_DEMAND.to_owned(), names::socket(&files.workdir, "on-demand")),
        IpAddr::V6(_) => (
            format!("{}_ipv6", names::ON_DEMAND),
            names::socket(&files.workdir, "ipv6-on-demand"),
        ),
    };
    listener.chains.iter_mut().for_each(|chain| choose_by_matcher(chain, family));
    if demand.calls_pods {
        let called = demand.asked.iter().chain(chosen.into_iter().flat_map(|chosen| &chosen.pods));
        let called = called.copied().filter(|address| address.is_ipv4() == family.is_ipv4());
        listener.chains.splice(..0, denied_pods::chains(builder, called.collect()));
    }
    // After a connection has waited for its service's configuration, Envoy passes it to a second listener. That listener has copies of the
    // outbound listener's filter chains. So if the address belongs to no service, the connection is handled like any other outbound
    // connection.
    let second_pass = ListenerPlan {
        socket: IpAndPort {
            port: 0,
            ..listener.socket
        },
        pipe: Some(path.clone()),
        tags: names::unified(names::ON_DEMAND),
        ..listener.clone()
    };
    builder.listen(&name, second_pass);
    let released = demand.released.iter().filter(|address| address.is_ipv4() == family.is_ipv4());
    builder
        .plan
        .clusters
        .extend(released.map(|address| (format!("{ON_DEMAND_PREFIX}{address}"), to_second_pass(&path))));
    if demand.calls_pods {
        if builder.dataplane.spec.networking.gateway.is_some() {
            listener
                .chains
                .insert(0, waiting_chain("on-demand-known-pods", of_known_pods(builder, demand), family));
        }
        listener
            .chains
            .insert(0, waiting_chain("on-demand-pods", of_pods(builder, demand), family));
    }
    let takes = chosen.map(|chosen| of_services(builder, demand, chosen)).unwrap_or_default();
    listener.chains.insert(0, waiting_chain("on-demand", takes, family));
}

/// Moves a chain's address and port conditions into the listener's matcher. The chain still gets the same connections.
fn choose_by_matcher(chain: &mut FilterChain, family: IpAddr) {
    if chain.takes.is_some() {
        return;
    }
    let mut to = std::mem::take(&mut chain.addresses);
    if to.is_empty() {
        to.push(CidrRange::around(family, 0).into());
    }
    chain.name.get_or_insert_with(|| "blocked".into());
    chain.takes = Some(FilterChainCondition {
        to,
        port: chain.port.take(),
        ..FilterChainCondition::default()
    });
}

/// Returns the connections that wait because their address may be a service's.
fn of_services(builder: &mut Builder<'_>, demand: &OnDemandDiscoveryState, chosen: &OnDemandServices) -> FilterChainCondition {
    builder.reads.add(&ConfigDependencyKey::Ranges);
    let mesh = builder.mesh;
    let ranges = mesh
        .directory
        .virtual_ips
        .all()
        .into_iter()
        .chain(mesh.cluster_ranges.iter().copied());
    FilterChainCondition {
        to: match demand.scans {
            true => mesh.directory.addresses().map(exact).collect(),
            false => ranges.map(CidrPrefix::from).collect(),
        },
        except: chosen.vacant.iter().copied().chain(own_addresses(builder)).map(exact).collect(),
        ..FilterChainCondition::default()
    }
}

/// Returns the connections that wait because their address may be a Pod's.
fn of_pods(builder: &mut Builder<'_>, demand: &OnDemandDiscoveryState) -> FilterChainCondition {
    builder.reads.add(&ConfigDependencyKey::PodRanges);
    let pods = &builder.mesh.pods;
    let asked = || demand.asked.iter().copied().filter(|address| pods.covers(*address));
    if asked().count() >= MAX_POD_LOOKUPS {
        return of_known_pods(builder, demand);
    }
    FilterChainCondition {
        to: pods.ranges().map(CidrPrefix::from).collect(),
        except: asked().filter(|address| is_answered(demand, address)).map(exact).collect(),
        unless: Some(SKIP_POD_LOOKUPS),
        ..FilterChainCondition::default()
    }
}

/// Returns the connections that wait, even during an outage of the zone, because a Pod of the mesh has their address.
fn of_known_pods(builder: &mut Builder<'_>, demand: &OnDemandDiscoveryState) -> FilterChainCondition {
    builder.reads.add(&ConfigDependencyKey::AnyPod);
    let addresses = builder.mesh.pods.addresses();
    let to = addresses.filter(|address| !is_answered(demand, address)).map(exact).collect();
    FilterChainCondition {
        to,
        ..FilterChainCondition::default()
    }
}

fn is_answered(demand: &OnDemandDiscoveryState, address: &IpAddr) -> bool {
    demand.asked.contains(address) && !demand.waiting.contains(address)
}

/// Builds a chain that holds those connections of `takes` that have the IP family of `family`.
fn waiting_chain(name: &str, mut takes: FilterChainCondition, family: IpAddr) -> FilterChain {
    for ranges in [&mut takes.to, &mut takes.except] {
        ranges.retain(|range| range.ip.is_ipv4() == family.is_ipv4());
    }
    // An empty list matches every address, but no connection has port 0. Removing the chain would close its open connections.
    takes.port = takes.to.is_empty().then_some(0);
    let proxy = TcpProxy {
        stat_prefix: names::ON_DEMAND.into(),
        // No idle timeout here, because the service's own listener applies the timeouts.
        idle_timeout: Some(Duration::ZERO),
        waits_for_cluster: Some(FIRST_CALL),
        ..TcpProxy::to(names::NO_DESTINATION)
    };
    FilterChain {
        name: Some(name.into()),
        takes: Some(takes),
        filters: LIMITS.map(Limit::filter).into_iter().chain([name_cluster()]).collect(),
        ..FilterChain::new(ConnectionHandler::Tcp(proxy))
    }
}

fn to_second_pass(path: &str) -> ClusterPlan {
    ClusterPlan {
        stat_name: Some(names::ON_DEMAND.into()),
        sends_addresses: true,
        ..ClusterPlan::new(ClusterDiscovery::Pipe(path.to_owned()), CONNECT_TIMEOUT)
    }
}

fn exact(address: IpAddr) -> CidrPrefix {
    CidrRange::only(address).into()
}
