//! Tells the refusals that a user intends from outages. Gates and alarms leave the intended ones out.
//!
//! A refusal is intended in two cases:
//! - A `deny` entry names the caller. A prefix that is shorter than the caller's SPIFFE ID does not, because it can match by mistake.
//! - The permissions refuse a caller whose calls to that port have never worked. That does not hold for a canary of a service that the
//!   caller may call, because a route has moved working calls there.
//!
//! Its last reports are no outage either, after the denial is lifted or a first permission is written.
//!
//! Invariant: a refusal about which something is not known counts as an outage.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, OnceLock},
};

use serde_json::json;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ResourceSpec,
    kind::{
        dataplane::{Dataplane, ListenerType},
        mesh_identity::MeshIdentity,
        mesh_service::{MeshService, TargetPort, is_behind},
        mesh_traffic_permission::PermissionMatch,
    },
    labels,
    service_labels::port_behind,
};
use ursa_policy::{
    DestinationIndex, DestinationPort, ParsedPolicy, ParsedResource, ServiceDestination,
    access::{AcceptedCallers, AccessCall, PermissionLists, PortAccess},
    identity::{self, WorkloadNames},
    select::is_shadow,
    selects,
};
use ursa_state::ResourceCatalog;
use ursa_traffic::{
    CallCounts, CallingWorkload, Reason, TrafficEdge, TrafficWindow,
    detector::{self, EdgeAnomaly},
    findings::DegradedEdge,
    report::MAX_INTERVAL_SECONDS,
};

use crate::{ActiveRollout, splits::route_splits};

/// Maximum number of proxies of one service whose permissions are read. They usually have the same ones.
const MAX_PROXIES: usize = 20;
/// Maximum number of earlier versions of permissions that are read. The newest come first.
const MAX_EARLIER: usize = 256;
/// Seconds after the end of a denial in which its last refusals can still be reported.
const REPORTED_WITHIN: u64 = MAX_INTERVAL_SECONDS + 10;
/// A permission that ended at most this many seconds before some refusals began may be their cause.
const CAUSED_WITHIN: u64 = 60;

type Proxy = Arc<ParsedResource<Dataplane>>;

/// The reason why the refusals of an edge are no outage.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IntendedDenialReason {
    /// A `deny` entry of a permission names the caller.
    Denial {
        policy: ResourceKey,
        /// The revision of this control plane that wrote the permission. It is 0 for the change of a running rollout.
        revision: u64,
        /// Whether the permission was changed or deleted after the last refusal.
        is_lifted: bool,
    },
    /// The permissions refuse the caller, and none of its calls to the port has ever worked.
    Stranger,
    /// No permission let the caller in until this one was written, and no refusal has come since.
    Admitted { policy: ResourceKey },
}

/// The source of one version of a permission.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Version {
    Stored,
    InRollout,
    /// The version was replaced or deleted at this time, in seconds since 1970.
    EndedAt(u64),
}

struct Permission {
    policy: ParsedPolicy,
    version: Version,
    lists: PermissionLists,
}

/// An inbound or listener that receives the calls of an edge.
struct Receiver {
    proxy: Proxy,
    section: String,
}

/// The calls of one identity to one port.
#[derive(Clone, Copy)]
struct Call<'a> {
    id: &'a str,
    workload: Option<&'a WorkloadNames>,
    /// The server names that the caller may send.
    snis: &'a [String],
}

impl<'a> Call<'a> {
    /// Yields the call with each server name that it may have.
    fn variants(self) -> impl Iterator<Item = AccessCall<'a>> {
        let snis = self.snis.iter().map(String::as_str).chain(self.snis.is_empty().then_some(""));
        snis.map(move |sni| AccessCall::new(self.id, self.workload, sni))
    }

    /// Whether an entry matches some of the requests.
    fn is_matched_by(self, entry: &PermissionMatch) -> bool {
        self.variants().any(|call| call.is_caller_of(entry))
    }

    fn is_named_by(self, entry: &PermissionMatch) -> bool {
        names(entry, self.id) && self.is_matched_by(entry)
    }
}

/// Whether an entry matches the whole of a SPIFFE ID, and not only its beginning.
fn names(entry: &PermissionMatch, id: &str) -> bool {
    let shorter = id.get(..id.len().saturating_sub(1)).unwrap_or_default();
    let wanted = entry.spiffe_id.as_ref();
    wanted.is_some_and(|wanted| wanted.matches(id) && !wanted.matches(shorter))
}

impl Permission {
    fn read(resource: Arc<Resource>, version: Version) -> Option<Self> {
        let policy = ParsedPolicy::parse(resource).ok().filter(|policy| !is_shadow(&policy.resource))?;
        let lists = PermissionLists::of_policy(&policy);
        Some(Self { policy, version, lists })
    }

    fn applies_to(&self, receiver: &Receiver) -> bool {
        let selected = selects(&self.policy.resource, self.policy.target.as_ref(), &receiver.proxy);
        selected.is_ok_and(|selected| selected.sections.contains(&receiver.section))
    }

    fn denies_by_name(&self, call: Call<'_>, receiver: &Receiver, is_wanted: fn(&PermissionMatch) -> bool) -> bool {
        self.lists.denials().any(|(_, entry)| is_wanted(entry) && call.is_named_by(entry)) && self.applies_to(receiver)
    }

    fn allows(&self, call: Call<'_>, receiver: &Receiver) -> bool {
        self.lists.allowances().any(|(_, entry)| call.is_matched_by(entry)) && self.applies_to(receiver)
    }

    /// The time of the last write, in seconds since 1970.
    fn written(&self) -> u64 {
        self.policy.resource.modified.0 / 1000
    }

    fn as_denial(&self) -> IntendedDenialReason {
        IntendedDenialReason::Denial {
            policy: self.policy.resource.key.clone(),
            revision: self.policy.resource.mod_revision,
            is_lifted: matches!(self.version, Version::EndedAt(_)),
        }
    }
}

fn covers_all_requests(entry: &PermissionMatch) -> bool {
    !entry.names_requests()
}

/// The proxies and services of one mesh.
struct Topology {
    destinations: DestinationIndex,
    proxies: Vec<Proxy>,
    /// The SPIFFE IDs of the callers that have a proxy.
    identities: BTreeMap<CallingWorkload, BTreeSet<String>>,
    /// The names in the certificates of the callers that have a proxy.
    workloads: BTreeMap<CallingWorkload, Option<WorkloadNames>>,
    /// For each canary or other release, the services whose calls a route sends there.
    parents: OnceLock<BTreeMap<ResourceKey, Vec<Arc<ParsedResource<MeshService>>>>>,
}

/// Explains the refusals of calls by the permissions in a catalog. It reads each mesh at its first use.
pub struct DenialClassifier {
    catalog: ResourceCatalog,
    /// Replaces the Dataplanes of the catalog.
    proxies: Option<Vec<Proxy>>,
    meshes: BTreeMap<String, (OnceLock<Vec<Permission>>, OnceLock<Topology>)>,
}

impl fmt::Debug for DenialClassifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DenialClassifier").finish_non_exhaustive()
    }
}

impl DenialClassifier {
    pub fn new(catalog: &ResourceCatalog) -> Self {
        // No permission applies in a mesh without an identity.
        let identities = catalog.list(Kind::MeshIdentity);
        Self {
            catalog: catalog.clone(),
            proxies: None,
            meshes: identities.iter().map(|one| (one.mesh().to_owned(), Default::default())).collect(),
        }
    }

    /// Uses these proxies instead of the Dataplanes in the catalog.
    #[must_use]
    pub fn with_proxies(self, proxies: Vec<Proxy>) -> Self {
        let proxies = Some(proxies);
        Self { proxies, ..self }
    }

    /// Whether a stored `deny` entry names the caller of an edge, and refuses all of its calls.
    pub fn is_denied(&self, edge: &TrafficEdge, counts: &CallCounts) -> bool {
        let permissions = self.permissions(&edge.mesh);
        let denying = Vec::from_iter(
            permissions
                .iter()
                .filter(|one| one.version == Version::Stored && one.lists.deny_callers()),
        );
        let Some(topology) = denying.first().and_then(|_| self.topology(&edge.mesh)) else {
            return false;
        };
        let is_named = |id: &String| denying.iter().any(|one| one.lists.denials().any(|(_, entry)| names(entry, id)));
        let Some(ids) = topology.identities.get(&edge.from).filter(|ids| ids.iter().all(is_named)) else {
            return false;
        };
        let ((receivers, snis), workload) = (topology.receivers(edge, counts), topology.workload(&edge.from));
        let workload = workload.as_ref();
        let denies = |id: &str, at: &Receiver| {
            denying
                .iter()
                .any(|one| one.denies_by_name(Call { id, workload, snis: &snis }, at, covers_all_requests))
        };
        !receivers.is_empty() && ids.iter().all(|id| receivers.iter().all(|at| denies(id, at)))
    }

    /// Whether a permission has only `deny` entries, and none of them can match the caller of one of the `edges`.
    pub fn denies_only_others(&self, permission: &Resource, edges: &[TrafficEdge]) -> bool {
        let asks = || permission.spec.value().to_string().contains("\"externalAuth\"");
        let read =
            (permission.kind() == Kind::MeshTrafficPermission).then(|| Permission::read(Arc::new(permission.clone()), Version::Stored));
        let Some(read) = read.flatten().filter(|read| read.lists.allowances().next().is_none() && !asks()) else {
            return false;
        };
        let spares = |id: &str, workload: Option<&WorkloadNames>| {
            read.lists.denials().all(|(_, entry)| {
                let sni = entry.sni.as_ref().map_or("", |sni| &sni.value);
                !AccessCall::new(id, workload, sni).is_caller_of(entry)
            })
        };
        edges.iter().all(|edge| {
            let Some(topology) = self.topology(&edge.mesh) else { return false };
            let (ids, workload) = (topology.identities.get(&edge.from), topology.workload(&edge.from));
            ids.is_some_and(|ids| ids.iter().all(|id| spares(id, workload.as_ref())))
        })
    }

    /// Moves the troubles that are intended refusals out of the findings in `windows`, and returns them by their reason. An edge stays in
    /// its list even without a trouble, because the changes refer to its index.
    pub fn take_intended(&self, windows: &mut [TrafficWindow]) -> BTreeMap<IntendedDenialReason, Vec<DegradedEdge>> {
        let mut intended = BTreeMap::<_, Vec<_>>::new();
        for one in windows
            .iter_mut()
            .flat_map(|zone| &mut zone.findings)
            .flat_map(|zone| &mut zone.edges)
        {
            for trouble in std::mem::take(&mut one.troubles) {
                match self.explain(one, &trouble) {
                    Some(refusal) => intended.entry(refusal).or_default().push(DegradedEdge {
                        troubles: vec![trouble],
                        ..one.clone()
                    }),
                    None => one.troubles.push(trouble),
                }
            }
        }
        intended
    }

    fn explain(&self, degraded: &DegradedEdge, trouble: &EdgeAnomaly) -> Option<IntendedDenialReason> {
        let kind = trouble.kind;
        let DegradedEdge { edge, counts, caller, .. } = degraded;
        let signs = Signs::of(counts, kind).filter(|_| !edge.to.is_passthrough())?;
        let topology = self.topology(&edge.mesh)?;
        // A caller that was shut out is often stopped next. Its zone still knows who it was.
        let ids = topology.identities.get(&edge.from).unwrap_or(&caller.identities);
        let permissions = self.permissions(&edge.mesh);
        let last_bad = degraded.last_bad.or(degraded.quiet_since);
        let denying = Vec::from_iter(permissions.iter().filter(|one| {
            let is_in_time = match one.version {
                Version::EndedAt(end) => last_bad.is_some_and(|last| last <= end.saturating_add(REPORTED_WITHIN)),
                Version::Stored | Version::InRollout => true,
            };
            is_in_time && one.lists.denials().any(|(_, entry)| ids.iter().any(|id| names(entry, id)))
        }));
        let is_later = |one: &Permission| one.version == Version::Stored && one.written() > trouble.since;
        let may_have_ended = |one: &Permission| is_later(one) && last_bad.is_some_and(|last| last <= one.written() + REPORTED_WITHIN);
        if denying.is_empty() && !caller.never_worked && !permissions.iter().any(may_have_ended) {
            return None;
        }
        let ((receivers, snis), workload) = (topology.receivers(edge, counts), topology.workload(&edge.from));
        let workload = workload.as_ref();
        let calls = ids.iter().map(|id| Call { id, workload, snis: &snis });
        let all = Vec::from_iter(calls.flat_map(|call| receivers.iter().map(move |at| (call, at))));
        let denier = |(call, at): &(Call<'_>, &Receiver), is_wanted: fn(&PermissionMatch) -> bool| {
            denying.iter().find(|one| one.denies_by_name(*call, at, is_wanted))
        };
        let is_denied = |one: &(Call<'_>, &Receiver)| denier(one, covers_all_requests).is_some();
        let is_allowed = |(call, at): &(Call<'_>, &Receiver)| lets_in(permissions, *call, at);
        if all.iter().all(is_denied) {
            return Some(denier(all.first()?, covers_all_requests)?.as_denial());
        }
        if signs != Signs::Refusal {
            return None;
        }
        // Where only some requests or some instances are denied, the others must be allowed. A TCP port cannot tell requests apart.
        let partly = all.iter().find_map(|one| denier(one, |_| true));
        if let Some(denial) =
            partly.filter(|_| kind == detector::AlarmKind::Refused && all.iter().all(|one| is_denied(one) || is_allowed(one)))
        {
            return Some(denial.as_denial());
        }
        if all.iter().all(is_allowed) {
            // A permission that applied when the refusals began, or just before, shows that they are an outage.
            let is_recent = |one: &&Permission| !matches!(one.version, Version::EndedAt(end) if end + CAUSED_WITHIN < trouble.since);
            let recent = permissions.iter().filter(is_recent);
            let allowing = Vec::from_iter(recent.filter(|one| all.iter().any(|(call, at)| one.allows(*call, at))));
            let first = allowing.iter().min_by_key(|one| one.written())?;
            let policy = first.policy.resource.key.clone();
            return (allowing.iter().all(|one| is_later(one)) && may_have_ended(first))
                .then_some(IntendedDenialReason::Admitted { policy });
        }
        let was_allowed = |(call, at): &(Call<'_>, &Receiver)| {
            let mut all = permissions.iter();
            all.any(|one| one.lists.allowances().any(|(_, entry)| call.is_named_by(entry)) && one.applies_to(at))
        };
        let is_moved = || {
            let parents = topology.parent_inbounds(&self.catalog, edge);
            ids.iter()
                .any(|id| parents.iter().any(|at| lets_in(permissions, Call { id, workload, snis: &[] }, at)))
        };
        let is_stranger = caller.never_worked && !all.iter().any(|one| is_allowed(one) || was_allowed(one)) && !is_moved();
        is_stranger.then_some(IntendedDenialReason::Stranger)
    }

    /// Returns the permissions of a mesh: the stored ones, those of running rollouts, and then earlier versions.
    fn permissions(&self, mesh: &str) -> &[Permission] {
        let read = || {
            let view = &self.catalog.durable;
            let stored = self.catalog.list_in(Kind::MeshTrafficPermission, mesh);
            let mut all = Vec::from_iter(stored.into_iter().map(|resource| (resource, Version::Stored)));
            for rollout in view.list_in(Kind::Rollout, mesh).filter_map(ActiveRollout::of) {
                let changes = rollout
                    .spec
                    .changes
                    .iter()
                    .filter(|change| change.kind == Kind::MeshTrafficPermission);
                all.extend(changes.filter_map(|change| Some((Arc::new(change.resource(mesh)?), Version::InRollout))));
            }
            let mut earlier = Vec::new();
            for revision in view.changes_since(view.floor()).into_iter().flatten() {
                let replaced = revision.changes.iter().filter_map(|change| change.before.as_ref());
                let own = replaced.filter(|before| before.kind() == Kind::MeshTrafficPermission && before.mesh() == mesh);
                earlier.extend(own.map(|before| (before.clone(), Version::EndedAt(revision.at.0 / 1000))));
            }
            let all = all.into_iter().chain(earlier.into_iter().rev().take(MAX_EARLIER));
            all.filter_map(|(resource, version)| Permission::read(resource, version)).collect()
        };
        self.meshes.get(mesh).map_or(&[], |(permissions, _)| permissions.get_or_init(read))
    }

    fn topology(&self, mesh: &str) -> Option<&Topology> {
        Some(self.meshes.get(mesh)?.1.get_or_init(|| {
            let proxies = match &self.proxies {
                Some(given) => given.iter().filter(|proxy| proxy.resource.mesh() == mesh).cloned().collect(),
                None => parsed(&self.catalog, Kind::Dataplane, mesh),
            };
            Topology::new(&self.catalog, mesh, proxies)
        }))
    }
}

/// Whether the stored permissions let some requests of a call in.
fn lets_in(permissions: &[Permission], call: Call<'_>, receiver: &Receiver) -> bool {
    let stored = permissions
        .iter()
        .filter(|one| one.version == Version::Stored && one.applies_to(receiver));
    let access = PortAccess {
        accepts: AcceptedCallers::Certified,
        is_http: true,
        lists: stored.map(|one| &one.lists).collect(),
        ..PortAccess::default()
    };
    call.variants().any(|call| access.decide(call).lets_some_in())
}

/// How well the bad calls of an edge fit a refusal by a permission.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Signs {
    /// Most got status 403 or `PERMISSION_DENIED`, or were closed without an answer.
    Refusal,
    /// Most got no answer in another way, as when a denial cuts open streams.
    NoAnswer,
}

impl Signs {
    /// Returns `None` if most calls got another answer, so that they have passed the permissions.
    fn of(counts: &CallCounts, kind: detector::AlarmKind) -> Option<Self> {
        let is_own = |reason: Reason| reason.is_refusal() == (kind == detector::AlarmKind::Refused);
        let is_most = |is_wanted: fn(Reason) -> bool| {
            counts.calls_with(|reason| is_own(reason) && is_wanted(reason)).saturating_mul(2) >= counts.calls_with(is_own)
        };
        match kind {
            detector::AlarmKind::Slow => None,
            _ if is_most(|reason| matches!(reason, Reason::Status(403) | Reason::GrpcStatus(7) | Reason::Closed)) => Some(Self::Refusal),
            _ => is_most(|reason| !matches!(reason, Reason::Status(_) | Reason::GrpcStatus(_))).then_some(Self::NoAnswer),
        }
    }
}

fn parsed<T: ResourceSpec>(catalog: &ResourceCatalog, kind: Kind, mesh: &str) -> Vec<Arc<ParsedResource<T>>> {
    let all = catalog.list_in(kind, mesh).into_iter();
    all.filter_map(|resource| ParsedResource::parse(resource).ok())
        .map(Arc::new)
        .collect()
}

impl Topology {
    fn new(catalog: &ResourceCatalog, mesh: &str, proxies: Vec<Proxy>) -> Self {
        let issuers = parsed::<MeshIdentity>(catalog, Kind::MeshIdentity, mesh);
        let mut identities = BTreeMap::<CallingWorkload, BTreeSet<String>>::new();
        let mut workloads = BTreeMap::new();
        for proxy in &proxies {
            let zone = proxy.resource.zone().unwrap_or_default();
            let of_zone = issuers.iter().filter(|one| one.resource.zone().is_none_or(|own| own == zone));
            let issuer = identity::selecting(of_zone, proxy).into_iter().next();
            if let Some(id) = issuer.and_then(|issuer| identity::spiffe_id(issuer, zone, proxy).ok()) {
                let caller = CallingWorkload {
                    zone: zone.to_owned(),
                    namespace: proxy.resource.label(labels::K8S_NAMESPACE).unwrap_or_default().to_owned(),
                    workload: proxy.resource.reported_workload().to_owned(),
                };
                let is_named = issuer.is_some_and(|issuer| !issuer.spec.is_spire());
                workloads.insert(caller.clone(), WorkloadNames::of(&proxy.resource).filter(|_| is_named));
                identities.entry(caller).or_default().insert(id);
            }
        }
        let services = parsed(catalog, Kind::MeshService, mesh);
        let destinations = DestinationIndex::new(services, parsed(catalog, Kind::MeshMultiZoneService, mesh));
        Self {
            destinations: destinations.with_external(parsed(catalog, Kind::MeshExternalService, mesh)),
            proxies,
            identities,
            workloads,
            parents: OnceLock::new(),
        }
    }

    /// Returns the names in a caller's certificate. A Pod that has gone had them if the other Pods of its zone have.
    fn workload(&self, caller: &CallingWorkload) -> Option<WorkloadNames> {
        self.workloads.get(caller).cloned().unwrap_or_else(|| {
            let is_named = self
                .workloads
                .iter()
                .any(|(other, names)| other.zone == caller.zone && names.is_some());
            is_named.then(|| WorkloadNames::of_idle(&caller.workload))
        })
    }

    fn destination(&self, edge: &TrafficEdge) -> Option<&ServiceDestination> {
        self.destinations.named(&edge.to.name).iter().find(|one| {
            let kri = one.kri();
            one.resource().kind().name() == edge.to.kind && kri.zone == edge.to.zone && kri.namespace == edge.to.namespace
        })
    }

    /// Returns the inbounds of the other services whose calls a route sends to the service of an edge.
    fn parent_inbounds(&self, catalog: &ResourceCatalog, edge: &TrafficEdge) -> Vec<Receiver> {
        let parents = self.parents.get_or_init(|| {
            let mut all = BTreeMap::<_, Vec<_>>::new();
            let splits = route_splits(catalog, &edge.mesh, &self.destinations);
            for split in splits.iter().filter(|split| split.is_release) {
                let releases = split.backends.iter().map(|backend| &backend.destination.resource().key);
                for release in releases.filter(|key| **key != split.parent.resource().key) {
                    all.entry(release.clone())
                        .or_default()
                        .extend(split.parent.members().iter().cloned());
                }
            }
            all
        });
        let own = self.destination(edge).and_then(|called| parents.get(&called.resource().key));
        let ports = own
            .into_iter()
            .flatten()
            .flat_map(|parent| parent.spec.ports.iter().map(move |port| (parent, port.port)));
        ports.flat_map(|(parent, port)| self.inbounds(parent, port)).collect()
    }

    /// Returns the places that receive the calls of an edge, and the server names that those calls may have.
    fn receivers(&self, edge: &TrafficEdge, counts: &CallCounts) -> (Vec<Receiver>, Vec<String>) {
        let backend = self.destination(edge).and_then(|destination| {
            let port = destination.ports().iter().find(|port| port.section() == edge.to.port)?;
            Some(DestinationPort { destination, port })
        });
        let mut receivers = match &backend {
            Some(backend) if backend.destination.outside().is_some() => self.egresses(),
            Some(DestinationPort { destination, port }) => {
                let services = serving(destination, counts);
                services.flat_map(|service| self.inbounds(service, port.port)).collect()
            }
            None => Vec::new(),
        };
        if receivers.is_empty() {
            let place = [(labels::ZONE, &edge.to.zone), (labels::K8S_NAMESPACE, &edge.to.namespace)];
            let labels = place.into_iter().map(|(key, value)| (key.to_owned(), value.clone())).collect();
            receivers.extend(assumed_receiver(&edge.mesh, labels, 0, &edge.to.port));
        }
        let snis = backend.iter().flat_map(|backend| [backend.sni(), backend.sent_sni()]);
        (receivers, snis.flatten().collect())
    }

    fn egresses(&self) -> Vec<Receiver> {
        let egress = |proxy: &Proxy| {
            let mut listeners = proxy.spec.networking.listeners.iter();
            let section = listeners.find(|one| one.kind == ListenerType::ZoneEgress)?.section();
            let proxy = proxy.clone();
            Some(Receiver { proxy, section })
        };
        self.proxies.iter().filter_map(egress).take(MAX_PROXIES).collect()
    }

    fn inbounds(&self, service: &ParsedResource<MeshService>, number: u32) -> Vec<Receiver> {
        let Some(port) = service.spec.ports.iter().find(|port| port.port == number) else {
            return Vec::new();
        };
        let (target, selector) = (port.target(), &service.spec.selector);
        let inbound = |proxy: &Proxy| {
            let section = proxy.spec.networking.inbound.iter().find(|one| one.serves(&target))?.section();
            let proxy = proxy.clone();
            Some(Receiver { proxy, section })
        };
        let behind = self
            .proxies
            .iter()
            .filter(|proxy| is_behind(&service.resource, selector, &proxy.resource));
        let known = Vec::from_iter(behind.filter_map(inbound).take(MAX_PROXIES));
        if !known.is_empty() {
            return known;
        }
        // A zone does not know the proxies of other zones. They have at least the labels that their service selects.
        let mut labels = service.resource.labels.clone();
        labels.extend(selector.dataplane_labels.iter().flat_map(|wanted| wanted.match_labels.clone()));
        let (number, name) = match target {
            TargetPort::Number(number) => (number, port.section()),
            TargetPort::Name(name) => (number, name),
        };
        labels.insert(port_behind(service.resource.display_name(), port.port), number.to_string());
        Vec::from_iter(assumed_receiver(service.resource.mesh(), labels, number, &name))
    }
}

/// Returns the services whose proxies got the calls to a destination.
fn serving<'a>(destination: &'a ServiceDestination, counts: &'a CallCounts) -> impl Iterator<Item = &'a Arc<ParsedResource<MeshService>>> {
    destination.members().iter().filter(move |member| {
        let zone = member.resource.zone();
        match counts.zones.is_empty() {
            true => destination.service().is_none_or(|own| own.resource.zone() == zone),
            false => zone.is_some_and(|zone| counts.zones.contains_key(zone)),
        }
    })
}

/// Returns the inbound of a proxy of which only these labels are known.
fn assumed_receiver(mesh: &str, labels: Labels, port: u32, name: &str) -> Option<Receiver> {
    let key = ResourceKey::new(Kind::Dataplane, mesh, "unknown").ok()?;
    let spec = json!({"networking": {"inbound": [{"port": port, "name": name}]}});
    let proxy = Arc::new(ParsedResource::<Dataplane>::parse(Arc::new(Resource::unstored(key, labels, spec))).ok()?);
    let section = proxy.spec.networking.inbound.first()?.section();
    Some(Receiver { proxy, section })
}
