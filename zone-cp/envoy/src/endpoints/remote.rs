//! The endpoints in other zones, which lead through their ingresses.
//!
//! An ingress passes TLS through, so it balances connections and not requests. A caller therefore gets one endpoint, a **lane**, for each remote
//! instance and ingress. A lane's SNI is `<id of the instance>.<SNI of the port>`, and the ingress routes by it. Envoy then balances, retries, ejects
//! and hashes as within a zone. A service that lists no instances, as in Kuma, gets one endpoint for each ingress.
//!
//! A lane must exist only while its instance takes calls at the port. Otherwise the ingress leads it to another instance, and the connection
//! stays there after the recovery.
//!
//! A service with more instances than its labels list gets as many lanes as they would list, all with the SNI of the port. The ingress then
//! chooses an instance for each connection, and callers renew their connections (`outbound/cross_zone.rs`).
//!
//! `chaos-tests/tests/it/clouds` tests this with real Envoys.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{
    Resource, instances,
    kind::{
        mesh::{OFFLINE_ZONES, OfflineZonesMode},
        mesh_service::{MeshService, ServiceState},
    },
    labels, relay,
};
use ursa_policy::{DestinationPort, ParsedResource};
use ursa_zone_world::world::MeshSnapshot;

use super::{Groups, REMOTE_PRIORITY, UNREACHABLE_PRIORITY};
use crate::plan::{
    endpoint::{EndpointPlan, HASH_KEY},
    protocol::HttpProtocol,
};

/// Maximum length of an SNI, which is that of a DNS name.
const MAX_SNI: usize = 253;
/// Total weight of one instance, which is divided among the ingresses of its zone. It is divisible
/// by every number up to eight.
const INSTANCE_WEIGHT: u32 = 840;

/// Returns the suffix of the SNIs that address single instances of a port at this zone's ingress. Returns `None` if the port's instances
/// cannot be addressed singly.
pub(crate) fn lane_suffix(mesh: &MeshSnapshot, to: &DestinationPort<'_>) -> Option<String> {
    let sni = to.sni()?;
    with_lanes(to, relayed_sni(mesh, to, &mesh.zone, &sni).unwrap_or(sni))
}

/// Returns the SNI for a call to `zone`, if that is a hidden zone: one that opens no port and is reached through the ingress of a relay
/// zone. A relay and its hidden zones share one address, so the SNI must name the zone. Returns `None` if the zone is not hidden, or if
/// `sni` already names it.
pub(crate) fn relayed_sni(mesh: &MeshSnapshot, to: &DestinationPort<'_>, zone: &str, sni: &str) -> Option<String> {
    mesh.relays.relay_of(zone)?;
    let is_shared = to.destination.outside().is_none() && relay::zone_of_sni(sni) != Some(zone);
    Some(relay::sni_via(sni, zone)).filter(|relayed| is_shared && relayed.len() <= MAX_SNI)
}

/// Returns `sni` if it can be the suffix of per-instance SNIs for this port. A TCP port needs no such SNIs, because the ingress balances
/// its connections.
fn with_lanes(to: &DestinationPort<'_>, sni: String) -> Option<String> {
    let is_http = HttpProtocol::parse(&to.port.app_protocol).is_some() && to.destination.outside().is_none();
    (is_http && sni.len() + instances::ID_LENGTH < MAX_SNI).then_some(sni)
}

/// The endpoints of one destination in other zones.
#[derive(Default)]
pub(super) struct RemoteEndpoints {
    /// Each endpoint with its priority and zone. For the weights, [`INSTANCE_WEIGHT`] is divided among the ingresses of a zone. An
    /// endpoint's weight is the share of its ingress, multiplied by the number of instances that the endpoint leads to.
    all: Vec<(u32, String, EndpointPlan)>,
    /// Whether any of the services lists its instances.
    has_instances: bool,
}

impl RemoteEndpoints {
    /// Adds a service of another zone. `service` must be its newest version, which has the current instances.
    pub(super) fn add_service(
        &mut self,
        mesh: &MeshSnapshot,
        to: &DestinationPort<'_>,
        service: &ParsedResource<MeshService>,
        is_hashed: bool,
        warnings: &mut Vec<String>,
    ) {
        let Some(zone) = service.resource.zone() else {
            return warnings.push(format!("{} belongs to another zone, but has no zone label", service.resource.key));
        };
        let ids = instances::at_port(&service.resource.labels, to.port.port);
        self.has_instances |= !ids.is_empty();
        let sni = to.sent_sni();
        let relayed = sni.as_deref().and_then(|sni| relayed_sni(mesh, to, zone, sni));
        let suffix = relayed.clone().or(sni).and_then(|sni| with_lanes(to, sni));
        let number = |count: usize| u32::try_from(count).unwrap_or(1);
        let count = number(instances::count(&service.resource.labels));
        let is_spread = !is_hashed && instances::many(&service.resource.labels).is_some();
        for (priority, ingress) in ingresses(mesh, zone, &service.resource, warnings) {
            // If a zone has no ready instance, keep its endpoints at the lowest priority. The zone's reported state may be out of date, or
            // a call may scale the service up from zero.
            let is_empty = service.spec.state == ServiceState::Unavailable;
            let priority = if is_empty { UNREACHABLE_PRIORITY } else { priority };
            let Some(suffix) = suffix.as_ref().filter(|_| !ids.is_empty()) else {
                let (weight, lane) = (ingress.weight * count, relayed.clone());
                self.all.push((priority, zone.to_owned(), EndpointPlan { weight, lane, ..ingress }));
                continue;
            };
            if is_spread {
                self.all.extend((0..instances::MAX_LISTED).map(|copy| {
                    let lane = EndpointPlan {
                        lane: Some(suffix.clone()),
                        copy: Some(copy),
                        weight: ingress.weight * count / number(instances::MAX_LISTED),
                        ..ingress.clone()
                    };
                    (priority, zone.to_owned(), lane)
                }));
                continue;
            }
            for id in &ids {
                let mut lane = ingress.clone();
                lane.lane = Some(format!("{id}.{suffix}"));
                // Use the same hash key through every ingress, so that a hashed request always
                // reaches the same instance.
                lane.tags.insert(HASH_KEY.to_owned(), format!("{id}.{zone}"));
                self.all.push((priority, zone.to_owned(), lane));
            }
        }
    }

    /// Adds the ingresses of `zone` as endpoints, for an external service that is called through that zone's egress.
    pub(super) fn add_zone(&mut self, mesh: &MeshSnapshot, zone: &str, service: &Resource, warnings: &mut Vec<String>) {
        let ingresses = ingresses(mesh, zone, service, warnings).into_iter();
        self.all
            .extend(ingresses.map(|(priority, ingress)| (priority, zone.to_owned(), ingress)));
    }

    /// Whether another zone has a ready instance behind an ingress that responds.
    pub(super) fn is_usable(&self) -> bool {
        self.all.iter().any(|(priority, ..)| *priority < UNREACHABLE_PRIORITY)
    }

    /// Adds the remote endpoints to `groups`, which already has the local ones. Every instance gets
    /// the same share of the traffic, however many ingresses its zone has.
    pub(super) fn merge_into(self, groups: &mut Groups) {
        let hosts = groups.values_mut().flat_map(BTreeMap::values_mut);
        hosts.for_each(|local| local.weight = INSTANCE_WEIGHT);
        for (priority, zone, endpoint) in self.all {
            let key = (endpoint.socket.clone(), endpoint.lane_id());
            groups.entry((priority, zone)).or_default().insert(key, endpoint);
        }
        // Reduce the weights as far as possible. Envoy's load balancers are simpler and exact when all weights are 1.
        let weights: BTreeSet<u32> = groups.values().flat_map(BTreeMap::values).map(|host| host.weight).collect();
        let divisor = weights.into_iter().fold(0, greatest_common_divisor).max(1);
        for host in groups.values_mut().flat_map(BTreeMap::values_mut) {
            host.weight = if self.has_instances { host.weight / divisor } else { 1 };
        }
    }
}

pub(super) fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

/// Returns the ingresses of another zone through which `service` is called, each with its priority. Ingresses with the same priority split
/// [`INSTANCE_WEIGHT`] among them.
fn ingresses(mesh: &MeshSnapshot, zone: &str, service: &Resource, warnings: &mut Vec<String>) -> Vec<(u32, EndpointPlan)> {
    let (mut answering, mut silent) = (BTreeMap::new(), BTreeMap::new());
    for (address, port) in mesh.zone_addresses(zone) {
        let sockets = mesh.ingress_sockets(address, port);
        if sockets.is_empty() {
            warnings.push(format!(
                "ingress {address}:{port} of zone {zone} is left out: it needs a port, and an IP address or a name that resolves"
            ));
        }
        for (socket, other) in sockets {
            let is_silent = mesh.offline != OfflineZonesMode::Keep && mesh.is_silent(zone, &socket);
            if is_silent { &mut silent } else { &mut answering }.insert(socket, other);
        }
    }
    if answering.is_empty() && silent.is_empty() {
        warnings.push(format!("zone {zone} has no ingress address, so {} has no endpoints", service.key));
    }
    if answering.is_empty() && !silent.is_empty() && mesh.offline == OfflineZonesMode::Withdraw {
        warnings.push(format!(
            "{} is withdrawn: no ingress of zone {zone} answers, and the Mesh's label {OFFLINE_ZONES} asks for this",
            service.key
        ));
        silent.clear();
    }
    let mut all = Vec::new();
    for (priority, sockets) in [(REMOTE_PRIORITY, answering), (UNREACHABLE_PRIORITY, silent)] {
        let weight = (INSTANCE_WEIGHT / u32::try_from(sockets.len()).unwrap_or(u32::MAX).max(1)).max(1);
        all.extend(sockets.into_iter().map(|(socket, other)| {
            let tags = BTreeMap::from([(labels::ZONE.to_owned(), zone.to_owned())]);
            let endpoint = EndpointPlan {
                other,
                weight,
                ..EndpointPlan::at(socket, tags)
            };
            (priority, endpoint)
        }));
    }
    all
}
