//! Holds a sidecar's first connection to a service until the zone has sent the configuration of that service.
//!
//! ```text
//! application ─▶ outbound listener ─▶ waits for the cluster `wanted:ADDRESS` ─▶ Unix socket of this Envoy ─▶ the service's new listener
//! ```
//! Envoy requests the cluster `wanted:ADDRESS`, which tells the control plane which address is called. The control plane sends the
//! service's configuration, and then that cluster. Later connections go directly to the service's listener. The *waiting chain* is the
//! filter chain that holds the first connection. It has no policy, log or counter, so a connection is not checked or counted twice.
//!
//! Invariant: the waiting chain never changes, because Envoy would close the connections that came through it. So the addresses that it
//! accepts are listed in the listener's matcher, which can change without closing connections. Source: Envoy, `filterChainOnlyChange` in
//! `source/common/listener_manager/listener_impl.cc`.

use std::{net::Ipv4Addr, time::Duration};

use ursa_model::Kind;
use ursa_model::on_demand::{FIRST_CALL, ZONE_UNREACHABLE};
use ursa_zone_world::{
    changes::Topic,
    demand::{Chosen, Demand},
    directory::{Range, VIRTUAL, VIRTUAL_BITS},
    world::World,
};
use ursa_zone_xds::names::WANTED;

use crate::{
    Builder, CONNECT_TIMEOUT,
    encode::on_demand::{Limit, name_cluster},
    names,
    outbound::own_address,
    plan::{
        Cluster, Listener, Socket,
        cluster::Members,
        listener::{FilterChain, Handler, Prefix, Source, TcpProxy, Traffic},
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
pub(super) fn choose(builder: &mut Builder<'_>, world: &World) -> Option<Chosen> {
    let demand = builder.demand.filter(|demand| !demand.has_all)?;
    let spec = &builder.dataplane.spec;
    let has_list = spec.networking.transparent_proxying.as_ref()?.reachable_backends.is_some() || builder.mesh.is_closed;
    let is_sidecar = !spec.is_zone_proxy() && builder.matched.gateway.is_none() && builder.outbounds == Some(Source::HandedOver);
    let is_patched = builder.matched.proxy.contains_key(&Kind::MeshProxyPatch);
    let is_on_demand = builder.mesh.is_on_demand && is_sidecar && builder.files.is_some() && !has_list && !is_patched;
    is_on_demand.then(|| demand.choose(world, builder.mesh, &builder.dataplane.resource, &mut builder.reads))
}

/// Adds the filter chain that holds connections to unconfigured services to the IPv4 outbound listener. Also adds the listener and clusters
/// through which those connections continue.
pub(super) fn add_to(builder: &mut Builder<'_>, listener: &mut Listener, chosen: Option<&Chosen>) {
    let (Some(demand), Some(files)) = (builder.demand, &builder.files) else {
        return;
    };
    let path = names::socket(&files.workdir, "on-demand");
    listener.chains.iter_mut().for_each(choose_by_matcher);
    // After a connection has waited for its service's configuration, Envoy passes it to a second listener. That listener has copies of the
    // outbound listener's filter chains. So if the address belongs to no service, the connection is handled like any other outbound
    // connection.
    let second_pass = Listener {
        socket: Socket {
            port: 0,
            ..listener.socket
        },
        pipe: Some(path.clone()),
        tags: names::unified(names::ON_DEMAND),
        ..listener.clone()
    };
    builder.listen(names::ON_DEMAND, second_pass);
    let cluster = |address| (format!("{WANTED}{address}"), to_second_pass(&path));
    builder.plan.clusters.extend(demand.released.iter().map(cluster));
    let takes = match chosen {
        Some(chosen) => waiting_addresses(builder, demand, chosen),
        // Match port 0, which no connection has, so that no new connection waits for configuration. The filter chain itself must stay,
        // because removing it would close its open connections.
        None => Traffic {
            port: Some(0),
            ..Traffic::default()
        },
    };
    listener.chains.insert(0, waiting_chain(takes));
}

/// Moves a chain's address and port conditions into the listener's matcher. The chain still gets the same connections.
fn choose_by_matcher(chain: &mut FilterChain) {
    if chain.takes.is_some() {
        return;
    }
    let mut to = std::mem::take(&mut chain.addresses);
    if to.is_empty() {
        to.push(prefix((Ipv4Addr::UNSPECIFIED, 0)));
    }
    chain.name.get_or_insert_with(|| "blocked".into());
    chain.takes = Some(Traffic {
        to,
        port: chain.port.take(),
        ..Traffic::default()
    });
}

fn waiting_addresses(builder: &mut Builder<'_>, demand: &Demand, chosen: &Chosen) -> Traffic {
    builder.reads.add(&Topic::Ranges);
    let exact = |address: Ipv4Addr| prefix((address, 32));
    let to: Vec<Prefix> = if demand.scans {
        // Always add one virtual IP, because an empty list would match every address.
        builder.mesh.directory.addresses().chain([VIRTUAL[0]]).map(exact).collect()
    } else {
        let virtual_ips = VIRTUAL.map(|address| (address, VIRTUAL_BITS));
        virtual_ips
            .iter()
            .chain(&*builder.mesh.cluster_ranges)
            .copied()
            .map(prefix)
            .collect()
    };
    let own = own_address(builder);
    Traffic {
        to,
        except: chosen.vacant.iter().copied().chain(own).map(exact).collect(),
        ..Traffic::default()
    }
}

fn waiting_chain(takes: Traffic) -> FilterChain {
    let proxy = TcpProxy {
        stat_prefix: names::ON_DEMAND.into(),
        // No idle timeout here, because the service's own listener applies the timeouts.
        idle_timeout: Some(Duration::ZERO),
        waits_for_cluster: Some(FIRST_CALL),
        ..TcpProxy::to(names::NO_DESTINATION)
    };
    FilterChain {
        name: Some("on-demand".into()),
        takes: Some(takes),
        filters: LIMITS.map(Limit::filter).into_iter().chain([name_cluster()]).collect(),
        ..FilterChain::new(Handler::Tcp(proxy))
    }
}

fn to_second_pass(path: &str) -> Cluster {
    Cluster {
        stat_name: Some(names::ON_DEMAND.into()),
        sends_addresses: true,
        ..Cluster::new(Members::Pipe(path.to_owned()), CONNECT_TIMEOUT)
    }
}

fn prefix((address, bits): Range) -> Prefix {
    Prefix { ip: address.into(), bits }
}
