//! Derives a MeshZoneAddress for each connected zone ingress that advertises an address. A manually
//! created address with the same name takes precedence.
//!
//! A derived address is owned by the ingress' Dataplane. It is deleted with the Dataplane, not when the stream ends.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Labels, Resource, ResourceKey, Spec, Violations,
    kind::{
        dataplane::ListenerType,
        mesh_zone_address::{DERIVED_LABELS, DRAINING, MeshZoneAddress},
    },
    labels,
    relay::INGRESS_IDS,
};
use ursa_state::{Expect, Op, Put, View};
use ursa_zone_world::{
    proxy::{Advertised, ProxyId},
    world::{MeshWorld, World},
};

use super::{relayed, serving};
use crate::connections::{Connected, Connection};

/// Value of the label `kuma.io/managed-by` on a derived MeshZoneAddress.
pub const MANAGED_BY: &str = "zone-ingress";

/// Returns the ops that publish the addresses of connected ingresses; none if they are published already.
pub fn wanted(
    world: &World,
    mesh: &MeshWorld,
    view: &View,
    advertised: &BTreeMap<ProxyId, Advertised>,
    connected: &Connected,
    problems: &mut Vec<String>,
) -> Vec<Op> {
    let draining: Vec<_> = serving::draining_ingresses(mesh, connected).collect();
    let ids = relayed::id_labels(mesh);
    let derived_labels = |is_draining: bool| {
        let mut labels = mesh.egresses.labels();
        labels.extend(ids.clone());
        labels.extend(is_draining.then(|| (DRAINING.to_owned(), "true".to_owned())));
        labels
    };
    let of_clusters = mesh.addresses.iter().filter(|address| is_of_cluster(world, &address.resource));
    let mut ops: Vec<Op> = of_clusters
        .filter_map(|address| with_labels(&address.resource, derived_labels(!draining.is_empty())))
        .collect();
    ops.extend(relayed::wanted(mesh, view, &derived_labels(!draining.is_empty())));
    for (proxy, advertised) in advertised.iter().filter(|(p, _)| p.mesh == mesh.mesh) {
        let Some(dataplane) = mesh.dataplanes.get(&proxy.name) else {
            continue;
        };
        if !dataplane
            .spec
            .networking
            .listeners
            .iter()
            .any(|l| l.kind == ListenerType::ZoneIngress)
        {
            continue;
        }
        let spec = MeshZoneAddress {
            address: advertised.address.clone(),
            port: advertised.port,
        };
        let mut found = Violations::default();
        spec.validate(&mut found);
        if !found.is_empty() {
            problems.push(format!("{proxy} advertises an unusable address: {found}"));
            continue;
        }
        let Ok(key) = ResourceKey::new(Kind::MeshZoneAddress, &mesh.mesh, &proxy.name) else {
            continue;
        };
        let Ok(spec) = serde_json::to_value(spec) else { continue };
        let mut wanted_labels = own_labels(mesh, &proxy.name);
        let shares_address = |ingress: &&Connection| ingress.new.advertised.as_ref() == Some(advertised);
        wanted_labels.extend(derived_labels(draining.iter().any(shares_address)));
        match view.get(&key).map(Arc::as_ref) {
            Some(stored) if stored.label(labels::MANAGED_BY) != Some(MANAGED_BY) => continue,
            Some(stored) if stored.spec == spec && stored.labels == wanted_labels => continue,
            _ => {}
        }
        let owner = Some(dataplane.resource.key.clone());
        ops.push(Op::Put(Put {
            key,
            labels: wanted_labels,
            spec,
            status: None,
            owner,
            expect: Expect::Any,
        }));
    }
    ops
}

/// Returns the labels that every derived address of this zone has.
pub(super) fn own_labels(mesh: &MeshWorld, name: &str) -> Labels {
    Labels::from([
        (labels::DISPLAY_NAME.into(), name.into()),
        (labels::MESH.into(), mesh.mesh.as_ref().into()),
        (labels::ORIGIN.into(), "zone".into()),
        (labels::ZONE.into(), mesh.zone.as_ref().into()),
        (labels::ENV.into(), "universal".into()),
        (labels::MANAGED_BY.into(), MANAGED_BY.into()),
    ])
}

/// Whether an address was generated from a Service of this zone's Kubernetes cluster.
fn is_of_cluster(world: &World, address: &Resource) -> bool {
    address.label(labels::MANAGED_BY) == Some(labels::K8S_CONTROLLER) && address.zone() == Some(world.zone.as_str())
}

/// Returns the op that replaces the derived labels of an address, or `None` if they are up to date.
fn with_labels(stored: &Resource, derived: Labels) -> Option<Op> {
    let mut labels = stored.labels.clone();
    labels.retain(|key, _| !DERIVED_LABELS.contains(&key.as_str()) && !key.starts_with(INGRESS_IDS));
    labels.extend(derived);
    (labels != stored.labels).then(|| {
        Op::Put(Put {
            key: stored.key.clone(),
            labels,
            spec: stored.spec.value().into_owned(),
            status: None,
            owner: stored.owner.clone(),
            expect: Expect::Version(stored.version),
        })
    })
}
