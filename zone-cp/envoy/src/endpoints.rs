//! Builds the endpoints of one port of a destination. For a mesh service, they are this zone's
//! proxies and the ingresses of other zones. For an external service, they are this zone's
//! egresses.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use parking_lot::Mutex;
use ursa_model::{
    Kri, Resource,
    kind::{
        dataplane::{Dataplane, DataplaneInbound, ListenerState, ListenerType},
        mesh::OfflineZonesMode,
        mesh_service::{MeshService, MeshServicePort, UnmeshedEndpoints},
        mesh_zone_address::MeshZoneAddress,
    },
    labels,
    proxy_faults::{self, InboundPortFault},
    service_labels::withholds,
};
use ursa_policy::{
    DestinationPort, ParsedResource,
    zones::{LOCAL_PRIORITY, REMOTE_PRIORITY, UNREACHABLE_PRIORITY},
};
use ursa_zone_world::{
    addresses::{ResolvedNames, UnreachableIngresses},
    instances,
    phase::{self, ProxyPhase},
    services::{is_local, takes_tls},
    world::{MeshSnapshot, SortedResources, ZoneEgresses, egress_zone},
};

use self::remote::RemoteEndpoints;
pub(super) use self::remote::{lane_suffix, relayed_sni};
use super::{
    ConfigDependencies,
    plan::{
        IpAndPort, LoadAssignmentPlan, SharedPlanPart,
        endpoint::{EndpointPlan, HASH_KEY, LocalityGroup, PLAIN_TEXT},
    },
};

pub(super) mod drain;
pub(super) mod peers;
mod remote;
pub(super) mod reserve;

/// Tag with the protocol of an inbound.
const PROTOCOL: &str = "kuma.io/protocol";
/// Endpoints of deleted destinations are pruned only when the cache has at least this many entries.
const LEFT_OVER: usize = 128;

/// Selects which services behind a destination contribute endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Reach {
    /// No service, so the cluster has no endpoints.
    Nobody,
    /// The proxies of this zone's services.
    Zone,
    /// The proxies of this zone's services, and their endpoints without a sidecar.
    Plain,
    /// The services of this zone, with the instances on a hash ring. An ingress uses the ring to route a connection to the instance that
    /// its SNI names.
    Lanes,
    /// All services that accept TLS, and this zone's endpoints without a sidecar.
    Tls,
    /// All services that accept TLS, for a cluster that hashes requests. Each endpoint must then always lead to the same instance.
    Hashed,
}

impl Reach {
    fn is_tls(self) -> bool {
        matches!(self, Self::Tls | Self::Hashed)
    }
}

/// A cache of endpoints. All proxies that call the same port share one encoded copy.
#[derive(Debug, Default)]
pub struct EncodedEndpointCache(Mutex<HashMap<(Kri, Reach), Arc<CachedEndpoints>>>);

/// Cached endpoints with their inputs.
#[derive(Debug)]
pub(super) struct CachedEndpoints {
    basis: Basis,
    pub(super) endpoints: SharedPlanPart<LoadAssignmentPlan>,
    /// The sick instances of this zone that `endpoints` leaves out.
    sick: Vec<EndpointPlan>,
    /// The addresses of the instances whose sidecar refuses calls until its application is back.
    refusing: BTreeSet<IpAndPort>,
    /// The addresses of the instances that are sick only because their proxy has lost the control plane.
    disconnected: BTreeSet<IpAndPort>,
    pub(super) unusable: drain::Unusable,
    pub(super) warnings: Vec<String>,
}

/// The inputs from which cached endpoints were built. They are compared by pointer, which is fast
/// and never misses a change.
#[derive(Debug)]
struct Basis {
    destination: Arc<Resource>,
    /// The destination's port. The cache compares all its fields, because several ports may have the same name.
    port: MeshServicePort,
    members: Vec<Arc<ParsedResource<MeshService>>>,
    proxies: Vec<Option<SortedResources<Dataplane>>>,
    addresses: SortedResources<MeshZoneAddress>,
    /// The ingresses of other zones that are known to be unreachable. Set for an external service, or a service in another zone.
    silent: Option<Arc<UnreachableIngresses>>,
    offline: OfflineZonesMode,
    /// This zone's egresses. Set for an external service.
    egresses: Option<Arc<ZoneEgresses>>,
    names: Arc<ResolvedNames>,
}

impl Basis {
    fn of(mesh: &MeshSnapshot, to: &DestinationPort<'_>) -> Self {
        let members = to.destination.members();
        let proxies = |service: &Arc<ParsedResource<MeshService>>| mesh.selection.behind(service.resource.name()).cloned();
        Self {
            destination: to.destination.resource().clone(),
            port: to.port.clone(),
            members: members.iter().map(|service| newest(mesh, service).clone()).collect(),
            proxies: members.iter().map(proxies).collect(),
            addresses: mesh.addresses.clone(),
            silent: (to.destination.outside().is_some() || members.iter().any(|service| !is_local(&service.resource)))
                .then(|| mesh.silent.clone()),
            offline: mesh.offline,
            egresses: to.destination.outside().map(|_| mesh.egresses.clone()),
            names: mesh.names.clone(),
        }
    }

    fn same(&self, other: &Self) -> bool {
        same(&self.egresses, &other.egresses)
            && same(&self.silent, &other.silent)
            && self.offline == other.offline
            && self.port == other.port
            && Arc::ptr_eq(&self.destination, &other.destination)
            && Arc::ptr_eq(&self.addresses, &other.addresses)
            && Arc::ptr_eq(&self.names, &other.names)
            && self.members.len() == other.members.len()
            && self.members.iter().zip(&other.members).all(|(a, b)| Arc::ptr_eq(a, b))
            && self.proxies.iter().zip(&other.proxies).all(|(a, b)| same(a, b))
    }
}

/// Returns the newest version of another zone's service. The index of destinations may have an older version, because it is not updated
/// when only the service's instances change.
pub(super) fn newest<'a>(mesh: &'a MeshSnapshot, service: &'a Arc<ParsedResource<MeshService>>) -> &'a Arc<ParsedResource<MeshService>> {
    let stored = mesh.services.get(service.resource.name());
    stored.filter(|_| !is_local(&service.resource)).unwrap_or(service)
}

fn same<T: ?Sized>(a: &Option<Arc<T>>, b: &Option<Arc<T>>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => Arc::ptr_eq(a, b),
        (None, None) => true,
        _ => false,
    }
}

/// Records in `reads` which parts of the mesh the endpoints of a destination depend on.
pub(super) fn note_reads(to: &DestinationPort<'_>, reach: Reach, reads: &mut ConfigDependencies) {
    reads.destination(to.destination.resource());
    for service in to.destination.members() {
        reads.destination(&service.resource);
        if is_local(&service.resource) {
            reads.behind(&service.resource);
        } else if let Some(zone) = service.resource.zone().filter(|_| reach.is_tls()) {
            reads.behind(&service.resource);
            reads.ingresses(zone);
        }
    }
}

impl EncodedEndpointCache {
    /// Returns the endpoints of a destination's port. They are the proxies in this zone, and the ingresses of the other zones in which the
    /// destination has a service.
    pub(super) fn get(&self, mesh: &MeshSnapshot, to: &DestinationPort<'_>, reach: Reach) -> Arc<CachedEndpoints> {
        let basis = Basis::of(mesh, to);
        let key = (to.kri(), reach);
        if let Some(known) = self.0.lock().get(&key).filter(|known| known.basis.same(&basis)) {
            return known.clone();
        }
        // Build outside the lock. Two proxies may build the same value at once, which only wastes a little work.
        let made = Arc::new(CachedEndpoints::of(mesh, to, reach, basis));
        let mut all = self.0.lock();
        let is_new = all.insert(key, made.clone()).is_none();
        // Prune the entries of deleted destinations whenever the cache has doubled.
        if is_new && all.len() >= LEFT_OVER && all.len().is_power_of_two() {
            all.retain(|(kri, _), _| mesh.destinations.get(kri).is_some());
        }
        made
    }
}

/// Endpoints grouped by priority and zone, then keyed by address and lane. The keys remove
/// duplicates and give a stable order.
type Groups = BTreeMap<(u32, String), BTreeMap<(IpAndPort, Option<String>), EndpointPlan>>;

/// This zone's instances, by what is known of their health.
#[derive(Default)]
struct Instances {
    healthy: Groups,
    /// The instances whose proxy has lost its connection to the control plane. They may still work.
    disconnected: Groups,
    /// The instances whose application takes no connections.
    stopped: Groups,
    /// The addresses of the stopped instances whose sidecar refuses their calls.
    refusing: BTreeSet<IpAndPort>,
}

impl Instances {
    /// Returns the best instances, and the others. Stopped ones are the best if nobody else can take the calls, so that a service works as soon as its
    /// application is back, even while the control plane is down.
    fn best(self, has_other_zone: bool) -> (Groups, Vec<EndpointPlan>) {
        let stopped = (!has_other_zone).then_some(self.stopped);
        let mut all = [self.healthy, self.disconnected].into_iter().chain(stopped);
        let best = all.find(|groups| !groups.is_empty()).unwrap_or_default();
        // Two Dataplanes can have one address, as when a machine joins again under a new name.
        let mut others = BTreeMap::from_iter(all.flat_map(Groups::into_values).flatten());
        others.retain(|key, _| !best.values().any(|hosts| hosts.contains_key(key)));
        (best, others.into_values().collect())
    }
}

impl CachedEndpoints {
    fn of(mesh: &MeshSnapshot, to: &DestinationPort<'_>, reach: Reach, basis: Basis) -> Self {
        let (mut groups, mut warnings) = (Groups::new(), Vec::new());
        let (mut instances, mut remote) = (Instances::default(), RemoteEndpoints::default());
        let suffix = (reach == Reach::Lanes).then(|| lane_suffix(mesh, to)).flatten();
        if let Some(service) = to.destination.outside() {
            match egress_zone(mesh, service) {
                Some(zone) => remote.add_zone(mesh, zone, &service.resource, &mut warnings),
                None => egresses(mesh, &mut groups, &mut warnings),
            }
        }
        for service in to.destination.members() {
            // The services behind one destination may name the port differently, so fall back to its number.
            let ports = &service.spec.ports;
            let own = ports
                .iter()
                .find(|p| *p == to.port)
                .or_else(|| ports.iter().find(|p| p.port == to.port.port));
            if let Some(port) = own.filter(|_| is_local(&service.resource) && (reach == Reach::Plain || reach.is_tls())) {
                without_sidecar(&service.resource, port, &mut instances.healthy);
            }
            match (own, is_local(&service.resource)) {
                (Some(port), true) if !reach.is_tls() || takes_tls(service) => {
                    local(mesh, service, port, suffix.as_deref(), &mut instances, &mut warnings)
                }
                (Some(_), false) if reach.is_tls() => {
                    remote.add_service(mesh, to, newest(mesh, service), reach == Reach::Hashed, &mut warnings)
                }
                _ => {}
            }
        }
        let refusing = std::mem::take(&mut instances.refusing);
        let disconnected = instances.disconnected.values().flat_map(BTreeMap::keys);
        let disconnected = disconnected
            .map(|(socket, _)| socket.clone())
            .filter(|socket| !refusing.contains(socket))
            .collect();
        let (mut best, sick) = instances.best(remote.is_usable());
        groups.append(&mut best);
        remote.merge_into(&mut groups);
        let last_resorts = groups.range((UNREACHABLE_PRIORITY, String::new())..);
        let unusable = last_resorts.flat_map(|((_, zone), hosts)| hosts.values().map(|host| (zone.clone(), host.socket.clone())));
        let unusable = unusable.collect();
        promote_unreachable_ingresses(&mut groups);
        let groups = groups.into_iter().filter(|(_, hosts)| !hosts.is_empty());
        let endpoints = LoadAssignmentPlan {
            groups: groups
                .map(|((priority, zone), hosts)| LocalityGroup {
                    zone,
                    sub_zone: String::new(),
                    priority,
                    weight: None,
                    endpoints: hosts.into_values().collect(),
                })
                .collect(),
            overprovisioning: None,
        };
        Self {
            basis,
            endpoints: endpoints.into(),
            sick,
            refusing,
            disconnected,
            unusable,
            warnings,
        }
    }
}

/// Adds the ready inbounds of this zone's proxies that serve the port. If `lane_suffix` is set, each endpoint's hash key is the SNI with
/// which other zones address that instance.
fn local(
    mesh: &MeshSnapshot,
    service: &ParsedResource<MeshService>,
    port: &MeshServicePort,
    lane_suffix: Option<&str>,
    own: &mut Instances,
    warnings: &mut Vec<String>,
) {
    let target = port.target();
    let behind = mesh.selection.behind(service.resource.name());
    let lanes = lane_suffix.into_iter().flat_map(|suffix| {
        let all = instances::by_id(mesh, service.resource.name()).into_iter();
        all.map(move |(id, proxy)| (proxy.resource.name(), format!("{id}.{suffix}")))
    });
    let lanes: BTreeMap<&str, String> = lanes.collect();
    let behind = behind.into_iter().flat_map(|list| list.iter());
    for dataplane in behind.filter(|dataplane| !withholds(&service.resource, &dataplane.resource)) {
        let inbounds = dataplane.spec.networking.inbound.iter();
        for inbound in inbounds.filter(|i| i.is_ready() && i.serves(&target)) {
            let Some(socket) = inbound_socket(mesh, dataplane, inbound) else {
                warnings.push(unresolved(dataplane));
                continue;
            };
            let mut tags = phase::shown(&dataplane.resource);
            tags.insert(PROTOCOL.into(), inbound.protocol().into());
            tags.extend(lanes.get(dataplane.resource.name()).map(|lane| (HASH_KEY.to_owned(), lane.clone())));
            if proxy_faults::is_refusing(&dataplane.resource, inbound.port) {
                own.refusing.insert(socket.clone());
            }
            let groups = match InboundPortFault::of(&dataplane.resource, inbound.port) {
                Some(_) => &mut own.stopped,
                None if proxy_faults::is_disconnected(&dataplane.resource) => &mut own.disconnected,
                None => &mut own.healthy,
            };
            let zone = dataplane.resource.zone().unwrap_or_default().to_owned();
            groups
                .entry((LOCAL_PRIORITY, zone))
                .or_default()
                .entry((socket.clone(), None))
                .or_insert(EndpointPlan::at(socket, tags));
        }
    }
}

/// Adds the endpoints of a Kubernetes Service that are called in plain text.
fn without_sidecar(service: &Resource, port: &MeshServicePort, groups: &mut Groups) {
    let zone = service.zone().unwrap_or_default();
    for (plain, port) in UnmeshedEndpoints::of(service).at(port.port) {
        let socket = IpAndPort { ip: plain.ip, port };
        let mut tags = plain.labels.clone();
        tags.insert(PLAIN_TEXT.0.into(), PLAIN_TEXT.1.into());
        let endpoint = EndpointPlan::at(socket.clone(), tags);
        groups
            .entry((LOCAL_PRIORITY, zone.to_owned()))
            .or_default()
            .insert((socket, None), endpoint);
    }
}

/// If no ingress of another zone is usable, raises the unreachable ingresses to `REMOTE_PRIORITY`. Their lower priority only matters when
/// there is a better ingress to prefer.
fn promote_unreachable_ingresses(groups: &mut Groups) {
    if !groups
        .iter()
        .any(|((priority, _), hosts)| *priority == REMOTE_PRIORITY && !hosts.is_empty())
    {
        let silent = groups.split_off(&(UNREACHABLE_PRIORITY, String::new()));
        groups.extend(silent.into_iter().map(|((_, zone), hosts)| ((REMOTE_PRIORITY, zone), hosts)));
    }
}

/// Adds this zone's egresses, except those that are starting or draining.
fn egresses(mesh: &MeshSnapshot, groups: &mut Groups, warnings: &mut Vec<String>) {
    let serving = mesh
        .egresses
        .proxies
        .iter()
        .filter(|d| ProxyPhase::of(&d.resource) == ProxyPhase::Serving);
    let mut found = false;
    for dataplane in serving {
        let networking = &dataplane.spec.networking;
        let listeners = networking.listeners.iter();
        for listener in listeners.filter(|l| l.kind == ListenerType::ZoneEgress && l.state == ListenerState::Ready) {
            let address = if listener.address.is_empty() {
                &networking.address
            } else {
                &listener.address
            };
            let Some(socket) = mesh.socket(address, listener.port) else {
                warnings.push(unresolved(dataplane));
                continue;
            };
            found = true;
            let zone = dataplane.resource.zone().unwrap_or_default().to_owned();
            let tags = BTreeMap::from([(labels::ZONE.to_owned(), zone.clone())]);
            groups
                .entry((LOCAL_PRIORITY, zone))
                .or_default()
                .entry((socket.clone(), None))
                .or_insert(EndpointPlan::at(socket, tags));
        }
    }
    if !found {
        warnings.push("no egress of this zone is ready, so external services cannot be called".into());
    }
}

/// Returns the address at which a proxy accepts connections for an inbound. Returns `None` while
/// its DNS name is not resolved.
pub(super) fn inbound_socket(mesh: &MeshSnapshot, dataplane: &ParsedResource<Dataplane>, inbound: &DataplaneInbound) -> Option<IpAndPort> {
    let networking = &dataplane.spec.networking;
    mesh.socket(
        if inbound.address.is_empty() {
            &networking.address
        } else {
            &inbound.address
        },
        inbound.port,
    )
}

pub(super) fn unresolved(dataplane: &ParsedResource<Dataplane>) -> String {
    format!(
        "the address {:?} of {} is neither an IP address nor a name that resolves",
        dataplane.spec.networking.address, dataplane.resource.key
    )
}
