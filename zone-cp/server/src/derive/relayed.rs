//! Derives the MeshZoneAddresses of a hidden zone, which other zones reach only through a relay zone. Each is a copy of one of the relay's
//! addresses. This module does no I/O.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::json;
use ursa_model::{
    Kind, Labels, ResourceKey, hash,
    kind::mesh_zone_address::DRAINING,
    labels,
    relay::{self, RELAY},
};
use ursa_state::{PutOp, StoreView, WriteOp, WritePrecondition};
use ursa_zone_world::world::MeshSnapshot;

use super::addresses::{MANAGED_BY, own_labels};

/// Returns labels that list the SPIFFE IDs of this zone's ingresses. The labels are empty unless this zone uses tunnels: it is reached
/// through a relay zone, or is itself a relay.
pub(super) fn id_labels(mesh: &MeshSnapshot) -> Labels {
    let has_tunnels = mesh.relays.own_relay().is_some() || mesh.relays.zones_behind(&mesh.zone).next().is_some();
    match has_tunnels {
        true => relay::id_labels(&mesh.own_ingress_ids()),
        false => Labels::new(),
    }
}

/// Returns the store operations that update this zone's copies of its relay zone's MeshZoneAddresses. Each copy also gets the labels in
/// `derived`.
pub(super) fn wanted(mesh: &MeshSnapshot, view: &StoreView, derived: &Labels) -> Vec<WriteOp> {
    let mut copies: BTreeMap<ResourceKey, PutOp> = BTreeMap::new();
    let relay = mesh.relays.own_relay().filter(|relay| mesh.relay_problem(relay).is_none());
    for address in mesh.addresses.iter() {
        let Some(relay) = relay.filter(|relay| address.resource.zone() == Some(relay)) else {
            continue;
        };
        let name = hash::hashed(&mesh.mesh, "relay", &[&address.spec.address, &address.spec.port.to_string()]);
        let Ok(key) = ResourceKey::new(Kind::MeshZoneAddress, &mesh.mesh, &name) else {
            continue;
        };
        let copy = copies.entry(key.clone()).or_insert_with(|| {
            let mut labels = own_labels(mesh, &name);
            labels.extend(derived.clone());
            labels.insert(RELAY.into(), relay.into());
            PutOp {
                key,
                labels,
                spec: json!(address.spec),
                status: None,
                owner: ResourceKey::mesh_itself(&mesh.mesh).ok(),
                expect: WritePrecondition::Any,
            }
        });
        // Copy the draining label too. Requests to this zone pass through the relay's ingresses, so callers must stop using a relay ingress
        // that is draining.
        copy.labels.extend(
            address
                .resource
                .label(DRAINING)
                .map(|value| (DRAINING.to_owned(), value.to_owned())),
        );
    }
    let stored = mesh.addresses.iter().map(|address| &address.resource);
    let stale = stored.filter(|stored| {
        let is_ours = stored.zone() == Some(&*mesh.zone) && stored.label(labels::MANAGED_BY) == Some(MANAGED_BY);
        is_ours && stored.label(RELAY).is_some() && !copies.contains_key(&stored.key)
    });
    let deletions: Vec<WriteOp> = stale.map(|stored| WriteOp::delete(stored.key.clone())).collect();
    let is_stored = |copy: &PutOp| {
        let stored = view.get(&copy.key).map(Arc::as_ref);
        stored.is_some_and(|stored| stored.spec == copy.spec && stored.labels == copy.labels)
    };
    let puts = copies.into_values().filter(|copy| !is_stored(copy));
    puts.map(WriteOp::Put).chain(deletions).collect()
}
