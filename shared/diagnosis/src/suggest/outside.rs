//! Makes the MeshTLS policies with which `ursactl allow outside SERVICE` opens ports to callers without a sidecar.

use std::collections::BTreeSet;

use ursa_model::Kind;
use ursa_traffic::edge::OUTSIDE;

use super::{UNLOCKED, callee, enforcement::Entrances};
use crate::{
    hidden_zones, listed,
    why::{
        MeshDiagnosisState,
        pair::{CallerServicePair, CallerServicePermissions, ServiceName},
        targets,
    },
};

/// Returns the policies for `ursactl allow` or `deny`. The caller `outside` means all without a sidecar, unless a workload has that name.
pub fn for_pair(pair: &CallerServicePair, state: &MeshDiagnosisState<'_>) -> Result<CallerServicePermissions, String> {
    let mut workloads = state.proxies.iter().map(|proxy| proxy.resource.reported_workload());
    match pair.caller == OUTSIDE && !pair.not_running && !workloads.any(|workload| workload == OUTSIDE) {
        true => open_ports(pair, state),
        false => pair.permissions(state),
    }
}

/// Returns one policy for each port in each zone. They lack the label [`UNLOCKED`], so `ursactl lock` keeps them.
fn open_ports(pair: &CallerServicePair, state: &MeshDiagnosisState<'_>) -> Result<CallerServicePermissions, String> {
    if pair.service.is_empty() {
        return Err("callers without a sidecar have no identity to deny: `ursactl lock` closes the ports that are open to them".to_owned());
    }
    let (named, entrances) = (ServiceName::read(state, &pair.service)?, Entrances::new(state));
    let hidden = hidden_zones::of_mesh(state.catalog, state.mesh);
    let (mut found, mut zones, mut unlisted) = (CallerServicePermissions::default(), BTreeSet::new(), BTreeSet::new());
    for service in named.services(state).filter(|service| !targets::is_one_pod(service)) {
        for port in service.spec.ports.iter().filter(|port| named.has_port(port)) {
            let name = callee(service.kri().with_section(port.section()));
            let point = entrances.inbound(service, port);
            let Some(mut policy) = point.permissive(state, &name) else {
                continue;
            };
            let inbounds = point.proxies.iter().flat_map(|(proxy, _)| &proxy.spec.networking.inbound);
            unlisted.extend(
                inbounds
                    .filter(|inbound| inbound.is_ignored())
                    .map(|inbound| inbound.port.to_string()),
            );
            if let Some(labels) = policy.get_mut("labels").and_then(|labels| labels.as_object_mut()) {
                labels.remove(UNLOCKED);
            }
            found.items.push(policy);
            zones.insert(state.zone(&service.resource));
        }
    }
    if found.items.is_empty() {
        return Err(pair.unserved());
    }
    if pair.denies {
        let is_found = |name: &&str| found.items.iter().any(|policy| policy["name"] == *name);
        let stored = state.catalog.list_in(Kind::MeshTLS, state.mesh);
        return Err(
            match Vec::from_iter(stored.iter().map(|policy| policy.name()).filter(is_found))[..] {
                [] => format!(
                    "callers without a sidecar have no identity to deny: `ursactl why outside {}` says whether they get in",
                    pair.service
                ),
                ref names => format!("to close the port, run `ursactl delete meshtls {}`", names.join(" ")),
            },
        );
    }
    if let Some(one) = hidden.iter().find(|one| zones.contains(one.zone.as_str())) {
        return Err(format!(
            "zone {} is hidden, so anybody who reaches its relay could call an open port. Give the caller a sidecar",
            one.zone
        ));
    }
    found.warnings.insert(format!(
        "everybody who reaches the instances of {} in {} can call them without encryption. Deleting the MeshTLS undoes that",
        pair.service,
        listed(zones)
    ));
    found.warnings.extend((!unlisted.is_empty()).then(|| {
        format!(
            "if that opens all Service ports of a Pod, it opens its other ports too: {}. To keep one closed, give it a Service",
            listed(&unlisted)
        )
    }));
    Ok(found)
}
