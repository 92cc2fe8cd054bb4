//! Describes how calls travel, for the map: their protocol, mutual TLS, and the relays, egresses and authorization services on their way.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use ursa_model::kind::{dataplane::Dataplane, mesh_service::UnmeshedEndpoints};
use ursa_policy::ParsedResource;
use ursa_traffic::{
    CalledServicePort, TrafficEdge,
    picture::{EdgeTrafficStats, MissingZone},
};

use super::{
    authorizers, called,
    mesh::{MeshDiagnosisState, Security},
};
use crate::{evidence, hazards::MeshCheckCache, hidden_zones};

/// The response of `GET /traffic/ways`.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Ways")]
pub struct EdgePathList {
    pub items: Vec<EdgePath>,
    pub missing: Vec<MissingZone>,
}

/// The way of the calls of one edge, by the present configuration.
#[derive(Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "EdgeWay")]
pub struct EdgePath {
    #[serde(flatten)]
    pub edge: TrafficEdge,
    /// The protocol that the port declares.
    pub protocol: String,
    /// Whether the caller and the called proxies have certificates. Absent if only some have, or if that is not known here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mutual_tls: Option<bool>,
    /// The zones whose ingresses relay the calls to a hidden zone.
    pub relays: BTreeSet<String>,
    /// The zones through whose egresses the calls leave the mesh.
    pub egresses: BTreeSet<String>,
    /// The authorization services that the called proxies ask.
    pub authorizers: BTreeSet<CalledServicePort>,
}

/// Returns the ways of these edges of one mesh. Leaves out those whose caller or service no longer exists.
pub fn of<'a>(state: &MeshDiagnosisState<'_>, edges: impl Iterator<Item = &'a EdgeTrafficStats>) -> Vec<EdgePath> {
    let (survey, hidden) = (
        MeshCheckCache::new(state.catalog, state.mesh),
        hidden_zones::of_mesh(state.catalog, state.mesh),
    );
    let callers = BTreeMap::from_iter(state.proxies.iter().map(|proxy| (evidence::caller(&proxy.resource), proxy)));
    let has_certificate = |proxy: &ParsedResource<Dataplane>| matches!(state.security(proxy), Security::Certificate(_));
    let way = |EdgeTrafficStats { edge, zones, .. }: &EdgeTrafficStats| {
        let (caller, backend) = (*callers.get(&edge.from)?, state.port_of(&edge.to)?);
        let protocol = if backend.port.is_http_like() {
            backend.port.app_protocol.as_str()
        } else {
            "tcp"
        };
        let mut way = EdgePath {
            edge: edge.clone(),
            protocol: protocol.to_owned(),
            ..EdgePath::default()
        };
        let mut secured = BTreeSet::new();
        let targets = called::targets(state, caller, &backend);
        for target in targets.iter().filter(|target| zones.is_empty() || zones.contains_key(&target.zone)) {
            let relayed = hidden.iter().filter(|one| target.is_other_zone && one.zone == target.zone);
            way.relays.extend(relayed.map(|one| one.relay.clone()));
            way.egresses.extend(target.is_outside().then(|| target.zone.clone()));
            // An ingress passes only mutual TLS.
            secured.extend(target.is_other_zone.then_some(true));
            secured.extend(target.proxies.iter().map(|proxy| has_certificate(proxy)));
            let local = target.member.filter(|_| !target.is_other_zone);
            secured.extend(
                local
                    .filter(|(service, port)| UnmeshedEndpoints::of(&service.resource).at(port.port).count() > 0)
                    .map(|_| false),
            );
            if let Some(served) = called::proxies(state, target).0.first() {
                let asked = authorizers::of(state, &survey, target, served).into_iter();
                way.authorizers.extend(asked.map(|one| evidence::callee(one.port).without_port()));
            }
        }
        way.mutual_tls = if has_certificate(caller) {
            secured.first().copied().filter(|_| secured.len() == 1)
        } else {
            Some(false)
        };
        Some(way)
    };
    edges.filter_map(way).collect()
}
