//! Finds the workloads that may call a service which their sidecars do not get in advance. The first such call needs the zone's control
//! plane, so it fails in an outage.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceKey, ResourceOrigin,
    kind::{
        dataplane::Dataplane,
        mesh::{self, DESTINATIONS, DestinationsMode},
        mesh_identity::MeshIdentity,
    },
    on_demand,
};
use ursa_policy::{
    ParsedPolicy, ParsedResource, ServiceDestination, identity,
    permitted::{MAX_WIDELY_PERMITTED, PermittedTargets},
};
use ursa_state::ResourceCatalog;

use crate::{
    CheckFinding, CheckStatus, FindingCode, FindingSubject, IncidentEvidence,
    inspect::{self, InspectedMesh},
    listed,
};

/// Returns one warning for each mesh with such workloads.
pub(super) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let is_checked = |mesh: &&Arc<Resource>| {
        evidence.mesh.as_ref().is_none_or(|wanted| wanted == mesh.name())
            && DestinationsMode::of(&mesh.labels) == Ok(DestinationsMode::OnDemand)
            && !mesh::is_closed(&mesh.labels)
    };
    let finding = |mesh: &Arc<Resource>| {
        let at_risk = at_risk(evidence, mesh.name());
        let (first, service) = at_risk.first_key_value()?;
        let message = format!(
            "In mesh {}, a first call to a service can fail while the zone's control plane is down, such as from {first} to {service}. \
             Workloads at risk: {}",
            mesh.name(),
            listed(at_risk.keys())
        );
        let advice = format!(
            "A sidecar gets at most {MAX_WIDELY_PERMITTED} services in advance from wide permissions, and none from those of another zone. \
             Name each caller at the global control plane (`ursactl suggest permissions`), or list its services (`ursactl suggest \
             reachable-backends`), or give the Mesh the label `{DESTINATIONS}: all`"
        );
        let finding = CheckFinding::new(CheckStatus::Warning, message, advice);
        Some(finding.code(FindingCode::FirstCalls).about(FindingSubject::of(mesh)))
    };
    evidence
        .catalog
        .list(Kind::Mesh)
        .iter()
        .filter(is_checked)
        .filter_map(finding)
        .collect()
}

/// Whether a proxy is a sidecar that loads its services on demand, unless a MeshProxyPatch applies to it.
fn loads_on_demand(catalog: &ResourceCatalog, proxy: &ParsedResource<Dataplane>) -> bool {
    let spec = proxy.resource.spec.value();
    let proxying = &spec["networking"]["transparentProxying"];
    let key = ResourceKey::new(Kind::DataplaneInsight, proxy.resource.mesh(), proxy.resource.name()).ok();
    let insight = key.and_then(|key| catalog.get(&key)).map(|insight| insight.spec.value());
    let features = insight.as_ref().and_then(|insight| insight["metadata"]["features"].as_array());
    features.is_none_or(|features| features.iter().any(|feature| feature == on_demand::FEATURE))
        && proxying.get("redirectPortOutbound").is_some()
        && proxying.get("reachableBackends").is_none()
        && !proxy.spec.is_zone_proxy()
}

/// Returns the workloads at risk, each with one service that it lacks.
fn at_risk(evidence: &IncidentEvidence, mesh: &str) -> BTreeMap<String, String> {
    let catalog = &evidence.catalog;
    let mut workloads = BTreeMap::new();
    for proxy in catalog.list_in(Kind::Dataplane, mesh) {
        workloads.entry(crate::caller(&proxy)).or_insert(proxy);
    }
    let parsed = workloads
        .into_iter()
        .filter_map(|(workload, proxy)| Some((workload, ParsedResource::<Dataplane>::parse(proxy).ok()?)));
    let mut workloads = BTreeMap::from_iter(parsed);
    let patches = catalog.list_in(Kind::MeshProxyPatch, mesh);
    workloads.retain(|_, proxy| loads_on_demand(catalog, proxy) && patches.iter().all(|patch| inspect::selected(patch, proxy).is_empty()));
    if workloads.is_empty() {
        return BTreeMap::new();
    }
    let identities = inspect::parsed::<MeshIdentity>(catalog, Kind::MeshIdentity, mesh);
    let stored = catalog.list_in(Kind::MeshTrafficPermission, mesh).into_iter();
    let permissions = Vec::from_iter(stored.filter_map(|policy| ParsedPolicy::parse(policy).ok()));
    let is_known_in =
        |resource: &Resource, zone: &str| resource.origin() != Some(ResourceOrigin::Zone) || resource.zone().is_none_or(|own| own == zone);
    let (all, destinations) = (
        PermittedTargets::new(&permissions, !identities.is_empty()),
        InspectedMesh::of(catalog, mesh).destinations,
    );
    let (mut by_zone, mut by_target, mut found) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for (workload, proxy) in &workloads {
        let zone = workload.zone.as_str();
        let known = by_zone.entry(zone).or_insert_with(|| {
            let known = permissions.iter().filter(|policy| is_known_in(&policy.resource, zone));
            PermittedTargets::new(known, !identities.is_empty())
        });
        let own = identity::selecting(identities.iter().filter(|identity| is_known_in(&identity.resource, zone)), proxy);
        let id = own
            .first()
            .and_then(|own| identity::spiffe_id(own, zone, proxy).ok())
            .unwrap_or_default();
        let in_advance = known.in_advance(&id, &destinations, |_| ());
        let lacking = all.of(&id).flatten().find_map(|target| {
            let services = || Vec::from_iter(target.services(&destinations).into_iter().map(ServiceDestination::kri));
            let services = by_target.entry(target).or_insert_with(services);
            services.iter().find(|kri| !in_advance.contains_key(kri)).cloned()
        });
        found.extend(lacking.map(|kri| (format!("{workload} in {zone}"), crate::evidence::callee(kri).to_string())));
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::Labels;

    use super::*;
    use crate::why::tests::{Mesh, NOW, labels};

    fn mesh(services: usize, policy_labels: Labels) -> Mesh {
        let mut mesh = Mesh::new();
        mesh.delete(Kind::MeshTrafficPermission, "frontend");
        mesh.store(Kind::Mesh, "default", [(DESTINATIONS.into(), "on-demand".into())].into(), json!({}));
        mesh.frontend(json!({"transparentProxying": {"redirectPortOutbound": 15001}}));
        for name in (0..services).map(|number| format!("s{number}")) {
            let own = labels("west", &[("kuma.io/display-name", &name), ("k8s.kuma.io/namespace", "shop")]);
            mesh.store(Kind::MeshService, &name, own, json!({"ports": [{"port": 80}], "selector": {}}));
        }
        let allow = json!([{"spiffeID": {"type": "Prefix", "value": "spiffe://default."}}]);
        let target = json!({"kind": "Dataplane", "labels": {"k8s.kuma.io/namespace": "shop"}});
        let spec = json!({"targetRef": target, "rules": [{"default": {"allow": allow}}]});
        mesh.store(Kind::MeshTrafficPermission, "shop", policy_labels, spec);
        mesh
    }

    fn messages(mesh: &Mesh) -> String {
        let found = findings(&IncidentEvidence::new(mesh.catalog(), None, None, NOW));
        found.into_iter().map(|finding| finding.message).collect()
    }

    #[test]
    fn first_calls_are_at_risk_beyond_the_limit_until_the_workload_has_a_list() {
        assert_eq!(messages(&mesh(MAX_WIDELY_PERMITTED, Labels::new())), "");
        let large = mesh(MAX_WIDELY_PERMITTED + 1, Labels::new());
        assert!(
            messages(&large).ends_with("Workloads at risk: frontend in east"),
            "{}",
            messages(&large)
        );
        large.frontend(json!({"transparentProxying": {"redirectPortOutbound": 15001, "reachableBackends": {}}}));
        assert_eq!(messages(&large), "");
    }

    #[test]
    fn first_calls_are_at_risk_if_only_another_zone_knows_the_permission() {
        assert!(messages(&mesh(1, labels("west", &[]))).contains("from frontend in east to s0.shop in west"));
    }
}
