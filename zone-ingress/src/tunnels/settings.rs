//! The settings for tunnels, which the zone control plane sends in its answer to `POST /tunnels`.
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::Deserialize;
use ursa_model::relay::zone_of_sni;

/// The tunnel settings of an ingress. They are empty unless the ingress's zone is a relay or is called through a relay.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Settings {
    /// The hidden zones that use this zone as their relay.
    pub(super) hidden_zones: BTreeSet<String>,
    /// For each SNI that contains no zone name, the zones behind this relay that serve that SNI.
    pub(super) shared_names: BTreeMap<String, Vec<String>>,
    /// The other ingresses of this relay.
    pub(super) siblings: Vec<SocketAddr>,
    /// If this zone is called through a relay: the `host:port` of each of the relay's ingresses.
    pub(super) relay_addresses: Vec<String>,
    /// The reason why this zone cannot open a tunnel to its relay, as the control plane reports it.
    pub(super) problem: Option<String>,
}

impl Settings {
    /// Returns the hidden zones that can take a call with this SNI.
    pub(super) fn zones_of<'a>(&'a self, sni: &'a str) -> Vec<&'a str> {
        let without_instance = sni.split_once('.').map_or(sni, |(_, rest)| rest);
        match self.shared_names.get(sni).or_else(|| self.shared_names.get(without_instance)) {
            Some(zones) => zones.iter().map(String::as_str).collect(),
            None => Vec::from_iter(zone_of_sni(sni).filter(|zone| self.hidden_zones.contains(*zone))),
        }
    }
}
