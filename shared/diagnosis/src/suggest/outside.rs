//! Makes the MeshTLS policies with which `ursactl allow outside SERVICE` opens ports, or one of their paths, to callers without a sidecar.

use std::collections::BTreeSet;

use ursa_model::{Kind, kind::mesh_tls::check_plain_text_path};
use ursa_traffic::{
    CalledServicePort,
    edge::{OUTSIDE, split_name},
};

use super::{
    UNLOCKED, callee,
    enforcement::{EnforcementPoint, Entrances},
};
use crate::{
    hidden_zones, listed,
    why::{
        MeshDiagnosisState,
        pair::{CallerServicePair, CallerServicePermissions, ServiceName},
        targets, unlisted,
    },
};

const DECLARE: &str = "A port that no Service lists must be a containerPort of its Pods";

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
    if !pair.path.is_empty() {
        check_plain_text_path(&pair.path).map_err(|why| format!("the path {why}"))?;
    }
    let (mut found, mut zones) = (CallerServicePermissions::default(), BTreeSet::new());
    for (name, point) in ports(pair, &Entrances::new(state))? {
        let policy = match pair.path.as_str() {
            "" => point.permissive(state, &name),
            path => point.plain_text_path(state, &name, path),
        };
        let Some(mut policy) = policy else { continue };
        if let Some(labels) = policy.get_mut("labels").and_then(|labels| labels.as_object_mut()) {
            labels.remove(UNLOCKED);
        }
        found.items.push(policy);
        let inbounds = point.proxies.iter().flat_map(|(proxy, _)| &proxy.spec.networking.inbound);
        let others = inbounds.filter(|inbound| inbound.is_ignored() && state.is_older_zone(&name.zone) && pair.path.is_empty());
        let (others, zone) = (
            listed(BTreeSet::from_iter(others.map(|inbound| inbound.port.to_string()))),
            &name.zone,
        );
        found.warnings.extend(
            (!others.is_empty()).then(|| format!("zone {zone} is older than 0.8, and may open the Pods' other ports too: {others}")),
        );
        zones.insert(name.zone);
    }
    if found.items.is_empty() {
        return Err(format!("{}. {DECLARE}", pair.unserved()));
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
    let (service, places) = (&pair.service, listed(&zones));
    if !pair.path.is_empty() {
        if let Some(older) = zones.iter().find(|zone| state.is_older_zone(zone)) {
            return Err(format!(
                "zone {older} is older than 0.8, and can open only a whole port: upgrade it"
            ));
        }
        found.warnings.insert(format!(
            "everybody who reaches the instances of {service} in {places} can GET {} without encryption. Deleting the MeshTLS undoes that",
            pair.path
        ));
        return Ok(found);
    }
    let hidden = hidden_zones::of_mesh(state.catalog, state.mesh);
    if let Some(one) = hidden.iter().find(|one| zones.contains(one.zone.as_str())) {
        return Err(format!(
            "zone {} is hidden, so anybody who reaches its relay could call an open port. Give the caller a sidecar",
            one.zone
        ));
    }
    found.warnings.insert(format!(
        "everybody who reaches the instances of {service} in {places} can call them without encryption. Deleting the MeshTLS undoes that"
    ));
    Ok(found)
}

/// Returns the ports that the user has named: those of a service, or else one that only Pods declare.
fn ports(pair: &CallerServicePair, entrances: &Entrances<'_>) -> Result<Vec<(CalledServicePort, EnforcementPoint)>, String> {
    let (state, mut found) = (entrances.state, Vec::new());
    let named = ServiceName::read(state, &pair.service);
    if let Ok(named) = &named {
        for service in named.services(state).filter(|service| !targets::is_one_pod(service)) {
            let own = Vec::from_iter(service.spec.ports.iter().filter(|port| named.has_port(port)));
            if own.len() > 1 && !pair.path.is_empty() {
                let numbers = listed(own.iter().map(|port| port.port.to_string()));
                return Err(format!("a path needs one port: write {}:PORT, with one of {numbers}", pair.service));
            }
            found.extend(
                own.into_iter()
                    .map(|port| (callee(service.kri().with_section(port.section())), entrances.inbound(service, port))),
            );
        }
    }
    let [zone, name, port] = split_name(&pair.service);
    let mut declared = Vec::from_iter(unlisted::find(state, name, port, false).into_keys().filter(|_| found.is_empty()));
    declared.retain(|one| ["", one.zone.as_str()].contains(&zone));
    let namespaces = BTreeSet::from_iter(declared.iter().map(|one| format!("{}.{}", one.name, one.namespace)));
    match namespaces.len() {
        0 if port.is_empty() => drop(named?),
        0 => drop(named.map_err(|why| format!("{}. {DECLARE}", why.trim_end_matches(['.', '?'])))?),
        1 => found.extend(
            declared
                .into_iter()
                .filter_map(|one| Some((one.clone(), entrances.unlisted(&one)?))),
        ),
        _ => return Err(format!("{name} is in several namespaces: write one of {}", listed(namespaces))),
    }
    Ok(found)
}
