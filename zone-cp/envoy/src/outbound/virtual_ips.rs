//! The outbounds that applications call by name: a listener at the virtual IP of each destination.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use ursa_model::{Kind, Kri};
use ursa_policy::{DestinationPort, ServiceDestination, callable, names_of_callable};
use ursa_zone_world::{changes::ConfigDependencyKey, demand::OnDemandServices, directory::DnsRecords, pods, world::MeshSnapshot};

use super::{all, build_to};
use crate::{
    Builder,
    plan::{IpAndPort, listener::ConnectionSource},
};

/// Builds the listeners for one port of a destination, at those of its addresses that `is_wanted` accepts. Returns whether it accepts any.
pub(super) fn listen(
    builder: &mut Builder<'_>,
    kri: &Kri,
    backend: &DestinationPort<'_>,
    source: ConnectionSource,
    is_wanted: impl Fn(IpAddr) -> bool,
) -> bool {
    let (directory, Ok(port)) = (&builder.mesh.directory, u16::try_from(backend.port.port)) else {
        return false;
    };
    let mut addresses = directory.addresses_of(kri).filter(|ip| is_wanted(*ip));
    let Some(ip) = addresses.next().filter(IpAddr::is_ipv4) else {
        return false;
    };
    // A proxy's list may name several headless Services for one port of a Pod. The first one serves it.
    let is_free = |ip: &IpAddr| !directory.is_of_pod(*ip) || !builder.has_listener_at(*ip, port);
    let second = addresses.find(is_free);
    if is_free(&ip) {
        build_to(builder, backend, IpAndPort { ip, port }, second, source);
    }
    true
}

/// Whether an older service has the same address and port. Several headless Services may list one port of a Pod. The oldest serves it, so
/// that a new one replaces no listener. Ages are compared in seconds, because Kubernetes stores them so.
pub(super) fn yields(mesh: &MeshSnapshot, address: IpAddr, backend: &DestinationPort<'_>) -> bool {
    if !mesh.directory.is_of_pod(address) {
        return false;
    }
    let order = |destination: &ServiceDestination| (destination.resource().created.0 / 1000, destination.kri());
    let has_port = |other: &&ServiceDestination| other.ports().iter().any(|port| port.port == backend.port.port);
    let others = mesh.directory.all_at(address).filter_map(|other| mesh.destinations.get(other));
    others.filter(has_port).any(|other| order(other) < order(backend.destination))
}

/// Builds a listener at the virtual IP of every destination that the proxy may call, and the DNS names of those destinations.
pub(super) fn build(builder: &mut Builder<'_>) -> Option<Arc<DnsRecords>> {
    let source = builder.outbounds?;
    let (mesh, destinations) = (builder.mesh, builder.destinations);
    let listed = names_of_callable(builder.dataplane);
    match &listed {
        None if mesh.is_closed => return Some(Arc::new(mesh.directory.records_of(std::iter::empty()))),
        None => builder.reads.everything(),
        Some(names) => names.iter().for_each(|name| builder.reads.record_lookup(name.as_deref())),
    }
    let networking = &builder.dataplane.spec.networking;
    let own = own_addresses(builder);
    // A MeshProxyPatch may modify any resource, so a proxy with such a policy cannot share its outbounds with other proxies.
    let is_patched = builder.matched.proxy.contains_key(&Kind::MeshProxyPatch);
    if listed.is_none() && networking.outbound.is_empty() && own.is_empty() && !is_patched && source == ConnectionSource::HandedOver {
        let outbounds = all::of(builder);
        builder.reads.all_of(outbounds.reads());
        builder.shared.outbounds = Some(outbounds);
        return Some(mesh.directory.all());
    }
    let mut called = BTreeMap::new();
    for (kri, backend) in callable(builder.dataplane, destinations) {
        // A proxy with a list may lack the older service.
        let is_wanted = |ip: IpAddr| !own.contains(&ip) && (listed.is_some() || !yields(mesh, ip, &backend));
        if listen(builder, &kri, &backend, source, is_wanted) {
            called.insert(kri.with_section(""), backend.destination);
        }
    }
    Some(match listed {
        None => mesh.directory.all(),
        Some(_) => Arc::new(mesh.directory.records_of(called.into_values())),
    })
}

/// Builds a listener for each port of the `chosen` services, for a proxy that loads services on demand instead of getting all of them.
/// Returns the records for the proxy's DNS resolver.
pub(super) fn build_chosen(builder: &mut Builder<'_>, mut chosen: OnDemandServices) -> Arc<DnsRecords> {
    let (mesh, own) = (builder.mesh, own_addresses(builder));
    let mut destinations = Vec::new();
    for (kri, service) in &mut chosen.services {
        let Some(destination) = mesh.destinations.get(kri) else { continue };
        destinations.push(destination);
        let earlier_clusters = builder.eds_clusters.len();
        for port in destination.ports() {
            let backend = DestinationPort { destination, port };
            listen(builder, kri, &backend, ConnectionSource::HandedOver, |ip| {
                !own.contains(&ip) && !yields(mesh, ip, &backend)
            });
        }
        let clusters = builder.eds_clusters.iter().skip(earlier_clusters);
        service.counted_as.extend(clusters.map(|cluster| cluster.name.clone()));
    }
    builder.plan.chosen = Some(Arc::new(chosen));
    builder.reads.add(&ConfigDependencyKey::CustomNames);
    Arc::new(mesh.directory.partial_records(destinations.into_iter()))
}

/// Returns those of the proxy's own addresses that are also destinations, as for a Pod behind a headless Service. No outbound may listen
/// there, because the proxy's inbounds already do.
pub(crate) fn own_addresses(builder: &mut Builder<'_>) -> Vec<IpAddr> {
    pods::addresses(builder.dataplane).for_each(|own| builder.reads.add(&ConfigDependencyKey::Address(own)));
    pods::addresses(builder.dataplane)
        .filter(|own| builder.mesh.directory.at(*own).is_some())
        .collect()
}
