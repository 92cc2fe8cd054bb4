//! Builds the filter chains that the uncalled ports of a large zone share. A port's own chains and clusters cost Envoy 160 KiB, and even a
//! bare cluster costs 30 KiB. A row in a table costs about one.
//!
//! A connection in such a chain first asks the control plane ([`ursa_zone_xds::ingress`]), which adds the port's clusters. Without an answer,
//! it goes to an address from the table. So the ingress reaches every port without the control plane.
//!
//! Invariant: a running Envoy never loses the chain of a table or of an existing port, because that would close connections. A port with
//! chains keeps its row, for the connections that Envoy accepts before these chains are active.

use sha2::{Digest, Sha256};
use ursa_model::Kind;
use ursa_policy::ProxyPolicies;
use ursa_zone_xds::ingress::{IngressPorts, TABLES};

use super::{Port, hash_by_sni};
use crate::{
    Builder, CONNECT_TIMEOUT,
    encode::tables,
    endpoints::{Reach, reserve::ReserveKind},
    names,
    outbound::EdsCluster,
    plan::{
        ClusterPlan,
        cluster::{ClusterDiscovery, CrossZoneHop},
        listener::{ConnectionHandler, FilterChain, SharedChainPorts, TcpProxy},
    },
    policy,
};

/// Up to this many ports, each has its chains and clusters from the start. They then take 16 MiB.
pub(super) const FEW_PORTS: usize = 100;
/// Number of tables. A changed instance sends its table again, which has 20 KiB in a zone of 5,000 services.
const COUNT: usize = 32;

/// Whether a table can hold this port. A patch may change any chain or cluster, and a rule for one SNI needs a chain with that SNI.
pub(super) fn can_hold(matched: &ProxyPolicies, section: &str, port: &Port<'_>) -> bool {
    let rules = matched.inbound.get(section).into_iter().flat_map(|kinds| kinds.values());
    let mut named = rules
        .flat_map(|rules| rules.iter())
        .filter_map(|rule| rule.matching.as_ref()?.sni.as_ref());
    port.to.destination.outside().is_none() && !matched.proxy.contains_key(&Kind::MeshProxyPatch) && !named.any(|sni| sni.value == port.sni)
}

/// Adds the cluster of the tables, and returns their chains. Records the SNIs of `ports` in `built`.
pub(super) fn build(
    builder: &mut Builder<'_>,
    section: &str,
    instance: &str,
    ports: &[&Port<'_>],
    built: &mut IngressPorts,
) -> Vec<FilterChain> {
    let mut chain = FilterChain::new(ConnectionHandler::Tcp(TcpProxy::to(TABLES)));
    let mut cluster = ClusterPlan::new(ClusterDiscovery::OriginalDestination, CONNECT_TIMEOUT);
    cluster.leg = Some(CrossZoneHop::FromIngress);
    policy::ingress(builder.matched, section, "", &mut chain, &mut cluster);
    // The limits of one port must not apply to the sum of all.
    cluster.breaker = Default::default();
    builder.plan.clusters.insert(TABLES.into(), cluster);
    hash_by_sni(&mut chain, TABLES);
    chain
        .filters
        .push(tables::question(&builder.mesh.mesh, builder.dataplane.resource.name(), instance));

    let mut all = vec![(Vec::new(), Vec::new()); COUNT];
    for port in ports {
        let (server_names, rows) = &mut all[usize::from(Sha256::digest(&port.kri)[0]) % COUNT];
        let snis = port.server_names.iter().chain(&port.lane_names);
        built.by_sni.extend(snis.clone().map(|sni| (sni.clone(), port.kri.clone())));
        if !built.own.chains.contains(&port.kri) {
            server_names.extend(snis.cloned());
        }
        let reach = if port.lane_names.is_empty() { Reach::Zone } else { Reach::Lanes };
        let head = tables::head(&port.server_names, port.to.destination.resource().display_name());
        rows.push((head, EdsCluster::of_ingress(port.kri.clone(), &port.to, reach, ReserveKind::Empty)));
    }
    let chains = all.into_iter().enumerate().map(|(number, (server_names, rows))| {
        let name = format!("table-{number}");
        let text = builder.add_table(&names::zone_ingress(section), &name, rows);
        FilterChain {
            // Envoy uses this match only while no table has an SNI. No two chains may then have the same.
            server_names: vec![format!("{name}.invalid")],
            name: Some(name),
            table: Some(SharedChainPorts { server_names, text }),
            ..chain.clone()
        }
    });
    chains.collect()
}
