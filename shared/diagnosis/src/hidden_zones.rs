//! Checks hidden zones, which other zones reach only through a tunnel from a relay zone. The checks cover whether the relay zone is usable,
//! whether a tunnel is open, and which zones cannot load-balance the calls that they send through the relay.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{
    Kind, Resource,
    kind::mesh_multi_zone_service::MeshMultiZoneService,
    relay::{self, RELAY},
};
use ursa_state::ResourceCatalog;

use crate::{CheckFinding, CheckStatus, FindingSubject, IncidentEvidence, health, listed};

/// The advice for a hidden zone (one that is reachable only through a relay zone) if its tunnel to the relay is down.
pub(crate) const TUNNEL_ADVICE: &str = "The log of the hidden zone's ingress says why it cannot connect to the relay";

/// A zone that other zones cannot reach directly. They call it through a tunnel from a relay zone. The value describes the zone in one
/// mesh.
pub(crate) struct HiddenZone {
    pub(crate) zone: String,
    pub(crate) relay: String,
    /// The MeshZoneAddresses of all zones of the mesh.
    addresses: Arc<[Arc<Resource>]>,
}

/// Returns the mesh's hidden zones, which are reachable only through a relay zone. They are found by the relay label on MeshZoneAddresses
/// and on ingresses. Ingresses must be searched too, because a zone has no MeshZoneAddress while its relay is unknown.
pub(crate) fn of_mesh(catalog: &ResourceCatalog, mesh: &str) -> Vec<HiddenZone> {
    let addresses: Arc<[_]> = catalog.list_in(Kind::MeshZoneAddress, mesh).into();
    let proxies = catalog.list_in(Kind::Dataplane, mesh);
    let ingresses = proxies.iter().filter(|proxy| proxy.label(relay::TUNNELS).is_some());
    let named = ingresses.chain(addresses.iter()).filter_map(|one| one.zone().zip(one.label(RELAY)));
    let hidden = |(zone, relay): (&str, &str)| HiddenZone {
        zone: zone.to_owned(),
        relay: relay.to_owned(),
        addresses: addresses.clone(),
    };
    named.collect::<BTreeMap<_, _>>().into_iter().map(hidden).collect()
}

impl HiddenZone {
    fn addresses_of<'a>(&'a self, zone: &'a str) -> impl Iterator<Item = &'a Arc<Resource>> {
        self.addresses.iter().filter(move |address| address.zone() == Some(zone))
    }

    fn ids_of(&self, zone: &str) -> BTreeSet<String> {
        self.addresses_of(zone).flat_map(|address| relay::ingress_ids(address)).collect()
    }

    /// Returns the reason and the advice if this hidden zone's configuration makes a tunnel to its relay impossible.
    pub(crate) fn problem(&self) -> Option<(String, &'static str)> {
        let Self { zone, relay, .. } = self;
        let choose = "Name a zone that others can reach: `ingress.relay` in the chart, or `--relay`";
        if zone == relay {
            Some(("it names itself as its relay".into(), choose))
        } else if self.addresses_of(relay).next().is_none() {
            Some((format!("its relay {relay} is no zone with an ingress address"), choose))
        } else if self.addresses_of(relay).any(|address| address.label(RELAY).is_some()) {
            Some((format!("its relay {relay} is a hidden zone itself"), choose))
        } else if self.addresses_of(zone).next().is_none() {
            Some((
                "it has not published its relay's address".into(),
                "Upgrade its control plane, and start its ingress",
            ))
        } else if self.ids_of(zone).is_empty() {
            Some((
                "its ingress has no identity, or its identities are too long to publish".into(),
                "Apply a MeshIdentity that selects the ingress",
            ))
        } else if self.ids_of(relay).is_empty() {
            let advice = "Upgrade the relay's control plane and ingress, and apply a MeshIdentity that selects the ingress";
            Some((
                format!("its relay {relay} is too old for tunnels, or its ingress has no identity that it can publish"),
                advice,
            ))
        } else {
            None
        }
    }
}

/// Returns the findings for hidden zones, which are reachable only through a relay zone. A global control plane checks the tunnel of every
/// hidden zone, and a zone control plane only its own.
pub(crate) fn findings(evidence: &IncidentEvidence) -> Vec<CheckFinding> {
    let mut found = Vec::new();
    for mesh in evidence.catalog.list(Kind::Mesh) {
        if evidence.mesh.as_ref().is_some_and(|wanted| wanted != mesh.name()) {
            continue;
        }
        let all = of_mesh(&evidence.catalog, mesh.name());
        let is_ours = |hidden: &&HiddenZone| evidence.here.as_ref().is_none_or(|here| *here == hidden.zone);
        found.extend(
            all.iter()
                .filter(is_ours)
                .map(|hidden| of_zone(evidence, hidden).about(FindingSubject::mesh(mesh.name()).in_zone(&hidden.zone))),
        );
        found.extend(same_identities(&all));
        found.extend(unbalanced(evidence, mesh.name(), &all));
    }
    found
}

fn of_zone(evidence: &IncidentEvidence, hidden: &HiddenZone) -> CheckFinding {
    let HiddenZone { zone, relay, .. } = hidden;
    let failed = |why: &str, advice| CheckFinding::new(CheckStatus::Failed, format!("Hidden zone {zone} has no tunnel: {why}"), advice);
    if let Some((why, advice)) = hidden.problem() {
        failed(&why, advice)
    } else if evidence.has_no_tunnel(zone) {
        failed(&format!("its own probes through {relay} get no answer"), TUNNEL_ADVICE)
    } else if evidence.findings.iter().any(|window| window.zone == *zone) {
        CheckFinding::ok(format!("Hidden zone {zone} is called through {relay}"))
    } else {
        let message = format!("Hidden zone {zone} has not reported whether its tunnels to {relay} are open");
        CheckFinding::new(CheckStatus::Unknown, message, "")
    }
}

/// Warns of hidden zones whose ingresses have the same SPIFFE ID. The relay cannot tell them apart.
fn same_identities(all: &[HiddenZone]) -> Option<CheckFinding> {
    let mut zones_by_id = BTreeMap::<String, Vec<&str>>::new();
    for hidden in all {
        let ids = hidden.ids_of(&hidden.zone).into_iter();
        ids.for_each(|id| zones_by_id.entry(id).or_default().push(&hidden.zone));
    }
    let (id, zones) = zones_by_id.into_iter().find(|(_, zones)| zones.len() > 1)?;
    Some(CheckFinding::new(
        CheckStatus::Warning,
        format!(
            "The ingresses of hidden zones {} all have the identity {id}, so each can take the others' calls",
            listed(zones)
        ),
        "Put `{{ .Zone }}` into the trust domain of the MeshIdentity",
    ))
}

/// Warns about zones that run Kuma. Such a zone treats a relay zone and the hidden zones behind it as one endpoint, so it
/// cannot balance calls between them. The warning appears only if a MeshMultiZoneService has instances in several zones behind that
/// endpoint.
fn unbalanced(evidence: &IncidentEvidence, mesh: &str, all: &[HiddenZone]) -> Option<CheckFinding> {
    let catalog = &evidence.catalog;
    let is_old = |zone: &&Arc<Resource>| health::zone_insight(catalog, zone.name()).is_some_and(|insight| !insight.ursa_hidden_zones);
    let zones = catalog.list(Kind::Zone);
    let old: Vec<&str> = zones.iter().filter(is_old).map(|zone| zone.name()).collect();
    if old.is_empty() || all.is_empty() {
        return None;
    }
    let relays: BTreeMap<&str, &str> = all.iter().map(|hidden| (hidden.zone.as_str(), hidden.relay.as_str())).collect();
    let services = catalog.list_in(Kind::MeshService, mesh);
    let shares_an_address = |service: &&Arc<Resource>| {
        let wanted = service
            .spec::<MeshMultiZoneService>()
            .unwrap_or_default()
            .selector
            .mesh_service
            .match_labels;
        let members = services.iter().filter(|member| member.matches_labels(&wanted));
        let zones: BTreeSet<&str> = members.filter_map(|member| member.zone()).collect();
        let entrances: BTreeSet<&str> = zones.iter().map(|zone| *relays.get(zone).unwrap_or(zone)).collect();
        entrances.len() < zones.len()
    };
    let shared = catalog.list_in(Kind::MeshMultiZoneService, mesh);
    let names: Vec<&str> = shared
        .iter()
        .filter(shares_an_address)
        .map(|service| service.display_name())
        .collect();
    (!names.is_empty()).then(|| {
        let (old, names) = (listed(old), listed(names));
        CheckFinding::new(
            CheckStatus::Warning,
            format!("Zones {old} cannot balance or fail over between a relay and its hidden zones, when they call {names}"),
            "Upgrade these zones. Until then, the relay's own zone gets their calls if it has the service",
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::Labels;

    use super::*;
    use crate::why::tests::{Mesh, NOW, labels};

    fn publish(mesh: &mut Mesh, zone: &str, relay: Option<&str>, id: Option<&str>) {
        let mut labels = labels(zone, &Vec::from_iter(relay.map(|relay| (RELAY, relay))));
        labels.extend(relay::id_labels(&Vec::from_iter(id.map(|id| format!("spiffe://{id}/ingress")))));
        mesh.store(
            Kind::MeshZoneAddress,
            &format!("ingress-{zone}"),
            labels,
            json!({"address": "192.0.2.9", "port": 443}),
        );
    }

    fn messages(mesh: &Mesh) -> String {
        let found = findings(&IncidentEvidence::new(mesh.catalog(), None, None, NOW)).into_iter();
        Vec::from_iter(found.map(|finding| format!("{:?}: {}", finding.verdict, finding.message))).join("\n")
    }

    #[test]
    fn each_reason_for_a_missing_tunnel_is_named() {
        let mut mesh = Mesh::new();
        mesh.store(Kind::Mesh, "default", Labels::new(), json!({}));
        assert_eq!(messages(&mesh), "");
        for (relay, id, of_east, expected) in [
            ("west", Some("west"), (None, None), "it names itself"),
            ("hub", Some("west"), (None, None), "its relay hub is no zone"),
            ("east", Some("west"), (Some("north"), None), "its relay east is a hidden zone"),
            ("east", None, (None, None), "its ingress has no identity"),
            ("east", Some("west"), (None, None), "its relay east is too old"),
        ] {
            publish(&mut mesh, "west", Some(relay), id);
            publish(&mut mesh, "east", of_east.0, of_east.1);
            let messages = messages(&mesh);
            assert!(
                messages.contains(&format!("Failed: Hidden zone west has no tunnel: {expected}")),
                "{messages}"
            );
        }
        publish(&mut mesh, "east", None, Some("east"));
        assert!(messages(&mesh).starts_with("Unknown: Hidden zone west has not reported"));
        publish(&mut mesh, "north", Some("east"), Some("west"));
        assert!(messages(&mesh).contains("Warning: The ingresses of hidden zones north, west all have"));
    }

    #[test]
    fn zone_that_cannot_balance_through_a_relay_is_named() {
        let mut mesh = Mesh::new();
        mesh.store(Kind::Mesh, "default", Labels::new(), json!({}));
        mesh.store(Kind::Zone, "east", Labels::new(), json!({}));
        publish(&mut mesh, "west", Some("east"), Some("west"));
        assert!(!messages(&mesh).contains("cannot balance"));
        let selector = json!({"meshService": {"matchLabels": {"kuma.io/display-name": "backend"}}});
        mesh.store(
            Kind::MeshMultiZoneService,
            "all",
            Labels::new(),
            json!({"selector": selector, "ports": [{"port": 8080}]}),
        );
        assert!(messages(&mesh).contains("Warning: Zones east cannot balance or fail over between a relay and its hidden zones"));
        mesh.observe(Kind::ZoneInsight, "east", Labels::new(), json!({"ursaHiddenZones": true}));
        assert!(!messages(&mesh).contains("cannot balance"));
    }
}
