//! Finds the hidden zones, their relays, and this zone's ingresses that carry relay tunnels. A hidden zone is called only through another
//! zone, its relay. [`ursa_model::relay`] defines the labels.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_model::{
    hash,
    kind::{
        dataplane::{Dataplane, ListenerType},
        mesh_zone_address::MeshZoneAddress,
    },
    relay::{self, RELAY, THROUGH_PROXY, TUNNELS},
};
use ursa_policy::{ParsedResource, identity::selecting};

use super::MeshSnapshot;
use crate::{
    addresses::IpAndPort,
    changes::{ConfigDependencyKey, MeshChanges},
    identity,
    phase::ProxyPhase,
};

/// The port range for an ingress that reaches other zones through an HTTP proxy. The ingress listens on one of these ports for each remote
/// ingress address. It forwards the calls that arrive on that port to the remote address.
pub const FORWARD_PORTS: std::ops::Range<u16> = 10_100..11_000;

/// An index of the zones that are reachable only through a relay (hidden zones), and of this zone's ingresses that carry relay tunnels.
#[derive(Clone, Debug, Default)]
pub struct ZoneRelayIndex {
    /// Maps each zone that is reachable only through a relay to the name of its relay zone. It lists only zones that have published an
    /// address.
    by_zone: BTreeMap<String, String>,
    /// This zone's ingresses that support tunnels, by name.
    pub ingresses: BTreeMap<String, Arc<ParsedResource<Dataplane>>>,
    /// For each ingress address of another zone, the local port on which this zone's ingresses accept calls for that address. Empty unless
    /// this zone's ingresses use an HTTP proxy.
    pub forward_ports: BTreeMap<(String, u32), u16>,
}

impl ZoneRelayIndex {
    /// Returns the name of the relay zone through which `zone` is called, or `None` if `zone` is called directly.
    pub fn relay_of(&self, zone: &str) -> Option<&str> {
        self.by_zone.get(zone).map(String::as_str)
    }

    /// Returns the zones that are called through the relay zone `relay`.
    pub fn zones_behind<'a>(&'a self, relay: &'a str) -> impl Iterator<Item = &'a str> {
        let behind = self.by_zone.iter().filter(move |(_, named)| *named == relay);
        behind.map(|(zone, _)| zone.as_str())
    }

    /// Returns the relay zone through which this zone is called, according to the labels of its running ingresses. If the ingresses name
    /// different relays, the ingress whose name sorts first decides.
    pub fn own_relay(&self) -> Option<&str> {
        let all = self.ingresses.values();
        all.filter(|ingress| ProxyPhase::of(&ingress.resource) != ProxyPhase::Starting)
            .find_map(|ingress| ingress.resource.label(RELAY))
    }

    /// Returns this zone's serving ingresses that forward calls to other zones through an HTTP proxy.
    pub fn forwarders(&self) -> impl Iterator<Item = &Arc<ParsedResource<Dataplane>>> {
        let all = self.ingresses.values();
        all.filter(|ingress| uses_proxy(ingress) && ProxyPhase::of(&ingress.resource) == ProxyPhase::Serving)
    }

    /// Applies the creation, change or deletion of a proxy. Returns `None` if the proxy supports tunnels neither before nor after the
    /// change.
    fn change(&self, before: Option<&Arc<ParsedResource<Dataplane>>>, after: Option<&Arc<ParsedResource<Dataplane>>>) -> Option<Self> {
        let carries = |proxy: &&Arc<ParsedResource<Dataplane>>| proxy.resource.label(TUNNELS).is_some() && proxy.spec.zone_listeners().0;
        let after = after.filter(carries);
        let name = before.filter(carries).or(after)?.resource.name();
        let mut next = self.clone();
        match after {
            Some(after) => next.ingresses.insert(name.to_owned(), after.clone()),
            None => next.ingresses.remove(name),
        };
        Some(next)
    }

    /// Returns a copy whose relays and forwarding ports are recomputed from `addresses`, the MeshZoneAddresses of all zones. `zone` is the
    /// name of the local zone.
    pub(super) fn with_addresses(&self, zone: &str, addresses: &[Arc<ParsedResource<MeshZoneAddress>>]) -> Self {
        let relay =
            |address: &Arc<ParsedResource<MeshZoneAddress>>| Some((address.resource.zone()?.into(), address.resource.label(RELAY)?.into()));
        let has_proxy = self.ingresses.values().any(|ingress| uses_proxy(ingress));
        let remote = addresses
            .iter()
            .filter(|address| has_proxy && address.resource.zone() != Some(zone));
        Self {
            by_zone: addresses.iter().filter_map(relay).collect(),
            ingresses: self.ingresses.clone(),
            forward_ports: assign_ports(remote.map(|address| (address.spec.address.clone(), address.spec.port)).collect()),
        }
    }
}

/// Whether an ingress reaches other zones through an HTTP proxy.
pub fn uses_proxy(ingress: &ParsedResource<Dataplane>) -> bool {
    ingress.resource.label(TUNNELS) == Some(THROUGH_PROXY)
}

/// Assigns a forwarding port to each remote address. The port comes from a hash of the address, so it normally stays the same when other
/// addresses are added or removed. If the port range is used up, the remaining addresses get no port.
fn assign_ports(addresses: BTreeSet<(String, u32)>) -> BTreeMap<(String, u32), u16> {
    let mut taken = BTreeSet::new();
    let assign = |(host, port): (String, u32)| {
        let digest = hash::hashed("", "", &[&host, &port.to_string()]);
        let start = digest
            .bytes()
            .fold(0, |sum, byte| (sum * 31 + usize::from(byte)) % FORWARD_PORTS.len());
        let mut candidates = FORWARD_PORTS.skip(start).chain(FORWARD_PORTS);
        Some(((host, port), candidates.find(|port| taken.insert(*port))?))
    };
    addresses.into_iter().filter_map(assign).collect()
}

impl MeshSnapshot {
    /// Applies the creation, change or deletion of a proxy to [`MeshSnapshot::relays`].
    pub(super) fn follow_tunnel_ingress(
        &mut self,
        before: Option<&Arc<ParsedResource<Dataplane>>>,
        after: Option<&Arc<ParsedResource<Dataplane>>>,
        changes: &mut MeshChanges,
    ) {
        let Some(relays) = self.relays.change(before, after) else { return };
        self.relays = Arc::new(relays.with_addresses(&self.zone, &self.addresses));
        changes.topics.insert(ConfigDependencyKey::Ingresses(self.zone.clone()));
        if before.into_iter().chain(after).any(|ingress| uses_proxy(ingress)) {
            self.addresses = self.addresses.iter().cloned().collect();
            changes.topics.insert(ConfigDependencyKey::Everything);
        }
    }

    /// Returns the socket at which an ingress of this zone takes calls.
    pub fn ingress_listener(&self, ingress: &ParsedResource<Dataplane>) -> Option<IpAndPort> {
        let networking = &ingress.spec.networking;
        let listener = networking.listeners.iter().find(|one| one.kind == ListenerType::ZoneIngress)?;
        let address = Some(&listener.address).filter(|address| !address.is_empty());
        self.socket(address.unwrap_or(&networking.address), listener.port)
    }

    /// Returns the SPIFFE IDs that this zone's ingresses may present in a tunnel's TLS handshake, sorted.
    pub fn own_ingress_ids(&self) -> Vec<String> {
        let ids = self.relays.ingresses.values().flat_map(|ingress| {
            let identities = selecting(self.identities.iter(), ingress).into_iter();
            identities.filter_map(|chosen| identity::spiffe_id(chosen, &self.zone, ingress).ok())
        });
        Vec::from_iter(ids.map(|id| id.to_string()).collect::<BTreeSet<_>>())
    }

    /// Returns the SPIFFE IDs that another zone has published for its ingresses, sorted.
    pub fn ingress_ids(&self, zone: &str) -> Vec<String> {
        let addresses = self.addresses.iter().filter(|address| address.resource.zone() == Some(zone));
        let ids: BTreeSet<String> = addresses.flat_map(|address| relay::ingress_ids(&address.resource)).collect();
        Vec::from_iter(ids)
    }

    /// Returns why the zone named `relay` cannot be this zone's relay, or `None` if it can. The state of the ingresses is not checked.
    pub fn relay_problem(&self, relay: &str) -> Option<String> {
        if *relay == *self.zone {
            Some(format!("zone {relay} names itself as its relay"))
        } else if self.zone_addresses(relay).next().is_none() {
            Some(format!(
                "its relay {relay} is no zone with an ingress address in mesh {}",
                self.mesh
            ))
        } else {
            (self.relays.relay_of(relay)).map(|_| format!("its relay {relay} is a hidden zone itself"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_gets_its_own_port_and_keeps_it() {
        let addresses = |count: u32| (0..count).map(|number| (format!("lb-{number}.example"), 443)).collect();
        let (few, more) = (assign_ports(addresses(5)), assign_ports(addresses(6)));
        assert!(few.iter().all(|(address, port)| more[address] == *port));
        let ports: BTreeSet<u16> = assign_ports(addresses(1000)).into_values().collect();
        assert!(ports.into_iter().eq(FORWARD_PORTS));
    }
}
