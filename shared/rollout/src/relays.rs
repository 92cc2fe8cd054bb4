//! Finds the hidden zones, which other zones call only through the ingress of a relay zone.

use std::collections::BTreeMap;

use ursa_model::{Kind, relay::RELAY};
use ursa_state::StoreView;

/// The relay of each hidden zone.
pub type RelayByZone = BTreeMap<String, String>;

/// Returns the hidden zones of a mesh that have published their relay's address.
pub fn of_mesh(view: &StoreView, mesh: &str) -> RelayByZone {
    let addresses = view.list_in(Kind::MeshZoneAddress, mesh);
    let pairs = addresses.filter_map(|address| address.zone().zip(address.label(RELAY)));
    pairs.map(|(zone, relay)| (zone.to_owned(), relay.to_owned())).collect()
}
