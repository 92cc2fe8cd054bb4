//! Assigns IDs to the instances of a service. Callers in other zones use an ID to choose an
//! instance behind this zone's ingress ([`ursa_model::instances`]).

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Labels, Resource,
    instances::id,
    kind::dataplane::Dataplane,
    proxy_faults::{self, PortFault},
    service_labels::withholds,
};
use ursa_policy::Parsed;

use crate::world::MeshWorld;

/// Maximum number of attempts to find a free ID for an instance. The attempts can run out only in a service with tens of thousands of
/// instances.
const ATTEMPTS: u8 = 16;

/// Gives each item a unique ID that is derived from the item's name. Adding or removing other items does not change an item's ID, unless
/// two names give the same ID.
fn assign<'a, T>(named: impl Iterator<Item = (&'a str, T)>) -> BTreeMap<String, T> {
    let mut ids = BTreeMap::new();
    for (name, item) in named {
        if let Some(free) = (0..ATTEMPTS).map(|attempt| id(name, attempt)).find(|id| !ids.contains_key(id)) {
            ids.insert(free, item);
        }
    }
    ids
}

/// The proxies behind a service of this zone, by id.
pub fn by_id<'a>(mesh: &'a MeshWorld, service: &str) -> BTreeMap<String, &'a Arc<Parsed<Dataplane>>> {
    let proxies = mesh.selection.behind(service).into_iter().flat_map(|list| list.iter());
    assign(proxies.map(|proxy| (proxy.resource.name(), proxy)))
}

/// Whether a proxy has a ready inbound whose application has no known fault.
pub fn takes_calls(proxy: &Parsed<Dataplane>) -> bool {
    let mut inbounds = proxy.spec.networking.inbound.iter();
    inbounds.any(|inbound| inbound.is_ready() && PortFault::of(&proxy.resource, inbound.port).is_none())
}

/// Returns the labels that list the ready instances of a local service. A service with only one
/// ready instance gets no labels.
pub fn labels(mesh: &MeshWorld, service: &str) -> Labels {
    let stored = mesh.services.get(service);
    let is_withheld = |proxy: &Resource| stored.is_some_and(|service| withholds(&service.resource, proxy));
    let is_ready =
        |proxy: &Parsed<Dataplane>| takes_calls(proxy) && !proxy_faults::is_disconnected(&proxy.resource) && !is_withheld(&proxy.resource);
    let ready = by_id(mesh, service).into_iter().filter(|(_, proxy)| is_ready(proxy));
    let ids: Vec<String> = ready.map(|(id, _)| id).collect();
    ursa_model::instances::to_labels(&ids).filter(|_| ids.len() > 1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_whose_ids_collide_all_get_one() {
        let names: Vec<String> = (0..1000).map(|n| format!("backend-{n}")).collect();
        let ids = assign(names.iter().map(|name| (name.as_str(), name)));
        assert_eq!(ids.len(), names.len());
        let moved = ids.iter().filter(|(given, name)| **given != id(name, 0)).count();
        assert!((1..30).contains(&moved), "{moved}");
    }
}
