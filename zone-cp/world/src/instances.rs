//! Assigns IDs to the instances of a service. Callers in other zones use an ID to choose an
//! instance behind this zone's ingress ([`ursa_model::instances`]).

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Labels, Resource,
    instances::{MAX_DOWN_PORTS, MAX_LISTED, down_label, id, to_labels},
    kind::dataplane::{Dataplane, DataplaneInbound},
    labels::{K8S_CONTROLLER, MANAGED_BY},
    proxy_faults::{self, InboundPortFault},
    service_labels::withholds,
};
use ursa_policy::ParsedResource;

use crate::world::MeshSnapshot;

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
pub fn by_id<'a>(mesh: &'a MeshSnapshot, service: &str) -> BTreeMap<String, &'a Arc<ParsedResource<Dataplane>>> {
    let proxies = mesh.selection.behind(service).into_iter().flat_map(|list| list.iter());
    assign(proxies.map(|proxy| (proxy.resource.name(), proxy)))
}

/// Yields a proxy's ready inbounds whose application has no known fault.
fn healthy_inbounds(proxy: &ParsedResource<Dataplane>) -> impl Iterator<Item = &DataplaneInbound> {
    let inbounds = proxy.spec.networking.inbound.iter();
    inbounds.filter(|inbound| inbound.is_ready() && InboundPortFault::of(&proxy.resource, inbound.port).is_none())
}

/// Whether a proxy has a ready inbound whose application has no known fault.
pub fn takes_calls(proxy: &ParsedResource<Dataplane>) -> bool {
    healthy_inbounds(proxy).next().is_some()
}

/// Returns the labels that list the ready instances of a local service. The only ready one of several is listed, because callers may still
/// be connected to another. So is a Kubernetes Service's only Pod, because a blue-green switch leaves the last one running.
pub fn labels(mesh: &MeshSnapshot, service: &str) -> Labels {
    let all = by_id(mesh, service);
    let is_of_kubernetes = |service: &Resource| service.label(MANAGED_BY) == Some(K8S_CONTROLLER);
    let service = mesh.services.get(service);
    let Some(service) = service.filter(|service| all.len() > 1 || is_of_kubernetes(&service.resource)) else {
        return Labels::new();
    };
    let is_ready = |proxy: &ParsedResource<Dataplane>| {
        takes_calls(proxy) && !proxy_faults::is_disconnected(&proxy.resource) && !withholds(&service.resource, &proxy.resource)
    };
    let (ids, ready): (Vec<_>, Vec<_>) = all.into_iter().filter(|(_, proxy)| is_ready(proxy)).unzip();
    let inbounds = Vec::from_iter(ready.iter().take(MAX_LISTED).map(|proxy| Vec::from_iter(healthy_inbounds(proxy))));
    // Callers choose no instance at a TCP port.
    let ports = service.spec.ports.iter().filter(|port| port.is_http_like());
    let down = ports.filter_map(|port| {
        let target = port.target();
        let is_down = |healthy: &Vec<&DataplaneInbound>| !healthy.iter().any(|inbound| inbound.serves(&target));
        down_label(port.port, inbounds.iter().map(is_down))
    });
    to_labels(&ids).chain(down.take(MAX_DOWN_PORTS)).collect()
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
