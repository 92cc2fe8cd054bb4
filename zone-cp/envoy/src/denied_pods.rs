//! Keeps a denied caller away from the ports that a Pod does not declare.
//!
//! Calls to such ports are plain text, so a Pod with permissive mutual TLS cannot tell who calls. The caller's own sidecar refuses them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::Deserialize;
use ursa_model::{
    Kind,
    kind::{dataplane::Dataplane, mesh_metric},
    labels::WORKLOAD,
    service_labels::EXCLUDED_PORT,
};
use ursa_policy::{
    ParsedPolicy, ParsedResource,
    access::{AccessCall, PermissionLists},
    identity::WorkloadNames,
    select::{is_shadow, selects},
};
use ursa_zone_world::{changes::ConfigDependencyKey, ranges::CidrRange, world::MeshSnapshot};

use crate::{
    Builder, names,
    plan::listener::{CidrPrefix, ConnectionHandler, FilterChain, FilterChainCondition, TcpProxy},
    tls,
};

/// Builds the outbound chains that close the connections to those `called` addresses whose Pods deny this proxy. A declared port has its own
/// listener, so its connections do not reach these chains.
pub(super) fn chains(builder: &mut Builder<'_>, called: BTreeSet<IpAddr>) -> Vec<FilterChain> {
    let (mesh, own) = (builder.mesh, builder.dataplane);
    let pods = called.into_iter().filter_map(|ip| Some((ip, mesh.pods.at(ip)?)));
    let pods = Vec::from_iter(pods.filter(|(_, pod)| pod.resource.key != own.resource.key));
    if pods.is_empty() {
        return Vec::new();
    }
    let (ids, workload) = (tls::ids_of(mesh, own), WorkloadNames::of(&own.resource));
    let permissions = mesh.policies.of(Kind::MeshTrafficPermission).iter();
    let denials = Vec::from_iter(permissions.filter(|policy| denies_all_calls(policy, &ids, workload.as_ref())));
    let mut by_ports = BTreeMap::<_, Vec<CidrPrefix>>::new();
    for (ip, pod) in pods {
        builder.reads.add(&ConfigDependencyKey::Policies(
            pod.resource.label(WORKLOAD).unwrap_or_default().into(),
        ));
        // No permission applies to a Pod without an identity.
        if denials.iter().any(|policy| applies(policy, pod)) && !tls::ids_of(mesh, pod).is_empty() {
            by_ports
                .entry(public_ports(mesh, pod))
                .or_default()
                .push(CidrRange::only(ip).into());
        }
    }
    let chains = by_ports.into_iter().enumerate().map(|(index, (except_ports, to))| FilterChain {
        name: Some(format!("denied-pods-{index}")),
        takes: Some(FilterChainCondition {
            to,
            except_ports,
            ..FilterChainCondition::default()
        }),
        ..FilterChain::new(ConnectionHandler::Tcp(TcpProxy::to(names::NO_DESTINATION)))
    });
    chains.collect()
}

fn applies(policy: &ParsedPolicy, pod: &ParsedResource<Dataplane>) -> bool {
    !is_shadow(&policy.resource) && selects(&policy.resource, policy.target.as_ref(), pod).is_ok_and(|selected| !selected.is_empty())
}

/// Whether a permission denies a workload with one of these SPIFFE IDs, whatever the port, the SNI and the request are.
fn denies_all_calls(policy: &ParsedPolicy, ids: &[String], workload: Option<&WorkloadNames>) -> bool {
    let lists = PermissionLists::denials_of_policy(policy);
    policy.includes("")
        && ids
            .iter()
            .any(|id| lists.denying(AccessCall::new(id, workload, "")).next().is_some())
}

/// Returns the ports of a Pod that need no permission: those that bypass its sidecar, and those of MeshMetrics.
fn public_ports(mesh: &MeshSnapshot, pod: &ParsedResource<Dataplane>) -> Vec<u16> {
    let excluded = pod
        .resource
        .labels
        .keys()
        .filter_map(|key| key.strip_prefix(EXCLUDED_PORT)?.parse::<u16>().ok());
    let metrics = mesh.policies.of(Kind::MeshMetric).iter().filter(|policy| applies(policy, pod));
    let backends = metrics.filter_map(|policy| mesh_metric::MetricConf::deserialize(policy.conf.as_deref()?).ok()?.backends);
    excluded
        .chain(
            backends
                .flatten()
                .filter_map(|backend| u16::try_from(backend.prometheus?.port).ok()),
        )
        .collect()
}
