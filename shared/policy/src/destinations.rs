//! Where a proxy's requests can go, and the resolution of references to it.
//! In: the services of a mesh. Out: [`Destination`]s, by KRI, labels or name. Invariant: whoever builds configuration asks a destination for
//! its ports, identities and members, and never which kind it is.
//! Source: Kuma, `pkg/xds/context/{destination_index,backendref_normalization}.go`.

use std::{
    borrow::{Borrow, Cow},
    collections::{BTreeMap, BTreeSet},
    hash::Hash,
    slice,
    sync::Arc,
};

use rpds::{HashTrieMapSync, RedBlackTreeMapSync};
use ursa_model::{
    Kind, Kri, Labels, Resource, Timestamp,
    kind::{
        dataplane::{Dataplane, OutboundRef, ReachableBackendRef, ReachableBackends},
        mesh_external_service::MeshExternalService,
        mesh_http_route::BackendRef,
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::{IdentityType, MeshService, Port},
    },
    labels,
};

use crate::parsed::Parsed;

/// Something that requests can go to.
#[derive(Clone, Debug)]
pub enum Destination {
    /// A service of one zone.
    Service(Arc<Parsed<MeshService>>),
    /// Services of several zones as one.
    MultiZone(MultiZone),
    /// A server outside of the mesh.
    External(External),
}

/// A MeshMultiZoneService with the services that it selects.
#[derive(Clone, Debug)]
pub struct MultiZone {
    resource: Arc<Resource>,
    ports: Vec<Port>,
    members: Arc<[Arc<Parsed<MeshService>>]>,
}

/// A MeshExternalService with its one port.
#[derive(Clone, Debug)]
pub struct External {
    service: Arc<Parsed<MeshExternalService>>,
    port: Port,
}

impl Destination {
    /// The resource that defines the destination.
    pub fn resource(&self) -> &Arc<Resource> {
        match self {
            Self::Service(service) => &service.resource,
            Self::MultiZone(multi) => &multi.resource,
            Self::External(external) => &external.service.resource,
        }
    }

    /// Its KRI, without section.
    pub fn kri(&self) -> Kri {
        Kri::of(self.resource()).unwrap_or_default()
    }

    pub fn ports(&self) -> &[Port] {
        match self {
            Self::Service(service) => &service.spec.ports,
            Self::MultiZone(multi) => &multi.ports,
            Self::External(external) => slice::from_ref(&external.port),
        }
    }

    /// Whether other zones can serve it when the caller's zone cannot.
    pub fn spans_zones(&self) -> bool {
        matches!(self, Self::MultiZone(_))
    }

    /// The services whose proxies answer. They have the destination's ports by number.
    pub fn members(&self) -> &[Arc<Parsed<MeshService>>] {
        match self {
            Self::Service(service) => slice::from_ref(service),
            Self::MultiZone(multi) => &multi.members,
            Self::External(_) => &[],
        }
    }

    /// The MeshExternalService, if the destination is outside the mesh. Such a destination has no members; a zone egress serves it.
    pub fn outside(&self) -> Option<&Arc<Parsed<MeshExternalService>>> {
        match self {
            Self::External(external) => Some(&external.service),
            Self::Service(_) | Self::MultiZone(_) => None,
        }
    }

    /// Whether a section names this port of it, by name or number. An external service has one port, which every section means, as in Kuma.
    fn is_called(&self, port: &Port, section: &str) -> bool {
        section.is_empty() || self.outside().is_some() || port.name == section || port.port.to_string() == section
    }

    /// The SPIFFE ids of the workloads behind it, sorted, each once.
    pub fn spiffe_ids(&self) -> Vec<&str> {
        let all = self.members().iter().flat_map(|service| &service.spec.identities);
        let ids = all.filter(|id| id.kind == IdentityType::SpiffeId && !id.value.is_empty());
        let mut ids: Vec<&str> = ids.map(|id| id.value.as_str()).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

/// The sort key of a destination in its mesh: creation time, then name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    created: Timestamp,
    name: Arc<str>,
    kind: Kind,
}

impl SortKey {
    fn of(resource: &Resource) -> Self {
        Self {
            created: resource.created,
            name: resource.name().into(),
            kind: resource.kind(),
        }
    }
}

/// Destinations by a key, oldest first. It is hashed, because each build of a proxy looks up each of its destinations several times.
#[derive(Clone, Debug)]
struct Index<K: Hash + Eq>(HashTrieMapSync<K, Vec<Destination>>);

impl<K: Hash + Eq> Default for Index<K> {
    fn default() -> Self {
        Self(HashTrieMapSync::default())
    }
}

impl<K: Hash + Eq> Index<K> {
    fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> &[Destination]
    where
        K: Borrow<Q>,
    {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Inserts, replaces or removes the destination with the sort key `place`.
    fn set(&mut self, key: K, place: &SortKey, destination: Option<&Destination>) {
        let mut all = self.get(&key).to_vec();
        let found = all.binary_search_by(|other| SortKey::of(other.resource()).cmp(place));
        let (Ok(at) | Err(at)) = found;
        all.splice(at..at + usize::from(found.is_ok()), destination.cloned());
        if all.is_empty() {
            self.0.remove_mut(&key);
        } else {
            self.0.insert_mut(key, all);
        }
    }
}

/// All destinations of one mesh, indexed, and shared by its proxies. A copy is cheap, and so is a change of one of them.
#[derive(Clone, Debug, Default)]
pub struct Destinations {
    all: RedBlackTreeMapSync<SortKey, Destination>,
    /// Indexed by KRI without section. If several destinations share a KRI, lookups return the oldest.
    by_kri: Index<Kri>,
    by_display_name: Index<String>,
    /// The MeshMultiZoneServices.
    multi_zone: Vec<Arc<Parsed<MeshMultiZoneService>>>,
}

/// A destination's port.
#[derive(Clone, Debug)]
pub struct Backend<'a> {
    pub destination: &'a Destination,
    pub port: &'a Port,
}

impl Backend<'_> {
    /// KRI of the port: the name of the cluster, endpoints and listener.
    pub fn kri(&self) -> Kri {
        self.destination.kri().with_section(self.port.section())
    }
}

impl Destinations {
    pub fn new(
        services: impl IntoIterator<Item = Arc<Parsed<MeshService>>>,
        multi_zone: impl IntoIterator<Item = Arc<Parsed<MeshMultiZoneService>>>,
    ) -> Self {
        let mut out = Self::default();
        for service in services {
            out.add(Destination::Service(service));
        }
        out.set_multi_zone(multi_zone.into_iter().collect());
        out
    }

    /// Applies the creation, update or deletion of a service. Returns the display names of the destinations that changed.
    pub fn change(&mut self, before: Option<&Arc<Parsed<MeshService>>>, after: Option<&Arc<Parsed<MeshService>>>) -> BTreeSet<String> {
        if let Some(before) = before {
            self.remove(&before.resource);
        }
        if let Some(after) = after {
            self.add(Destination::Service(after.clone()));
        }
        let both = || before.into_iter().chain(after);
        let mut names: BTreeSet<String> = both().map(|service| service.resource.display_name().to_owned()).collect();
        let is_member = |multi: &&Arc<Parsed<MeshMultiZoneService>>| {
            let wanted = &multi.spec.selector.mesh_service.match_labels;
            both().any(|service| service.resource.matches_labels(wanted))
        };
        let concerned: Vec<_> = self.multi_zone.iter().filter(is_member).cloned().collect();
        for multi in concerned {
            names.insert(multi.resource.display_name().to_owned());
            self.join_zones(&multi);
        }
        names
    }

    /// Adds external services.
    #[must_use]
    pub fn with_external(mut self, services: impl IntoIterator<Item = Arc<Parsed<MeshExternalService>>>) -> Self {
        for service in services {
            self.change_external(None, Some(&service));
        }
        self
    }

    /// Applies the creation, update or deletion of an external service.
    pub fn change_external(&mut self, before: Option<&Arc<Parsed<MeshExternalService>>>, after: Option<&Arc<Parsed<MeshExternalService>>>) {
        if let Some(before) = before {
            self.remove(&before.resource);
        }
        if let Some(after) = after {
            self.add(Destination::External(External {
                service: after.clone(),
                port: after.spec.port(),
            }));
        }
    }

    /// Replaces all MeshMultiZoneServices.
    pub fn set_multi_zone(&mut self, multi_zone: Vec<Arc<Parsed<MeshMultiZoneService>>>) {
        for before in std::mem::take(&mut self.multi_zone) {
            self.remove(&before.resource);
        }
        for multi in &multi_zone {
            self.join_zones(multi);
        }
        self.multi_zone = multi_zone;
    }

    fn join_zones(&mut self, multi: &Parsed<MeshMultiZoneService>) {
        let wanted = &multi.spec.selector.mesh_service.match_labels;
        let selected = self.with_labels(Kind::MeshService, wanted).filter(|_| !wanted.is_empty());
        let members = selected.flat_map(Destination::members).cloned().collect();
        self.add(Destination::MultiZone(MultiZone {
            resource: multi.resource.clone(),
            ports: multi.spec.ports.iter().map(Port::from).collect(),
            members,
        }));
    }

    fn add(&mut self, destination: Destination) {
        let resource = destination.resource();
        let place = SortKey::of(resource);
        self.by_kri.set(destination.kri(), &place, Some(&destination));
        self.by_display_name
            .set(resource.display_name().to_owned(), &place, Some(&destination));
        self.all.insert_mut(place, destination);
    }

    fn remove(&mut self, resource: &Resource) {
        let place = SortKey::of(resource);
        if !self.all.remove_mut(&place) {
            return;
        }
        self.by_kri.set(Kri::of(resource).unwrap_or_default(), &place, None);
        self.by_display_name.set(resource.display_name().to_owned(), &place, None);
    }

    /// All destinations, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Destination> {
        self.all.values()
    }

    /// The destination with this KRI; its section is not looked at.
    pub fn get(&self, kri: &Kri) -> Option<&Destination> {
        let all = if kri.section.is_empty() {
            self.by_kri.get(kri)
        } else {
            self.by_kri.get(&kri.clone().with_section(""))
        };
        all.first()
    }

    /// The destinations with this display name, oldest first.
    pub fn named(&self, name: &str) -> &[Destination] {
        self.by_display_name.get(name)
    }

    /// The port with this KRI: by name, by number as text, or the only one if the KRI has no section.
    pub fn port(&self, kri: &Kri) -> Option<Backend<'_>> {
        let destination = self.get(kri)?;
        Some(Backend {
            destination,
            port: find_port(destination, &kri.section)?,
        })
    }

    /// Destinations of a kind that have all these labels, oldest first. No labels: all of them.
    pub fn with_labels<'s, 'w>(&'s self, kind: Kind, wanted: &'w Labels) -> impl Iterator<Item = &'s Destination> + use<'s, 'w> {
        let name = wanted.get(labels::DISPLAY_NAME);
        let all = name.is_none().then(|| self.all.values());
        let named = name.map_or(&[][..], |name| self.named(name));
        named
            .iter()
            .chain(all.into_iter().flatten())
            .filter(move |d| d.resource().kind() == kind && d.resource().matches_labels(wanted))
    }

    /// The oldest destination with these labels, and its port. Empty labels select nothing. If the oldest lacks the port, the result is `None`, even
    /// if a newer one has it.
    fn resolve(&self, kind: Kind, wanted: &Labels, section: &str) -> Option<Backend<'_>> {
        if wanted.is_empty() {
            return None;
        }
        let destination = self.with_labels(kind, wanted).next()?;
        Some(Backend {
            destination,
            port: find_port(destination, section)?,
        })
    }
}

/// The port with this name or number, the first that fits; the only one when none is named.
fn find_port<'a>(destination: &'a Destination, section: &str) -> Option<&'a Port> {
    if section.is_empty() {
        return match destination.ports() {
            [only] => Some(only),
            _ => None,
        };
    }
    destination.ports().iter().find(|p| destination.is_called(p, section))
}

/// Adds the referrer's namespace to a selector that has a name but no namespace.
fn in_namespace<'a>(wanted: &'a Labels, namespace: &str) -> Cow<'a, Labels> {
    let named = wanted.get(labels::DISPLAY_NAME).is_some_and(|n| !n.is_empty());
    let placed = wanted.get(labels::K8S_NAMESPACE).is_some_and(|n| !n.is_empty());
    if namespace.is_empty() || !named || placed {
        return Cow::Borrowed(wanted);
    }
    let mut wanted = wanted.clone();
    wanted.insert(labels::K8S_NAMESPACE.into(), namespace.into());
    Cow::Owned(wanted)
}

/// The port that a route's backend means; `None` when there is none. `namespace`: of the route, empty outside Kubernetes.
pub fn resolve_backend<'a>(backend: &BackendRef, namespace: &str, destinations: &'a Destinations) -> Option<Backend<'a>> {
    let wanted = in_namespace(backend.labels.as_ref()?, namespace);
    destinations.resolve(backend.kind.kind()?, &wanted, backend.section().as_deref().unwrap_or_default())
}

/// The display name by which an outbound of a Dataplane finds its destination; `None` if it goes by other labels alone.
pub fn name_of_outbound(outbound: &OutboundRef) -> Option<String> {
    let wanted = BackendSelector::new(&outbound.labels, &outbound.name, "", outbound.port, "")?;
    wanted.labels.get(labels::DISPLAY_NAME).cloned()
}

/// The port that an outbound of a Dataplane means; `None` when there is none. `namespace`: of the Dataplane.
pub fn resolve_outbound<'a>(outbound: &OutboundRef, namespace: &str, destinations: &'a Destinations) -> Option<Backend<'a>> {
    let wanted = BackendSelector::new(&outbound.labels, &outbound.name, "", outbound.port, namespace)?;
    destinations.resolve(outbound.kind.parse().ok()?, &wanted.labels, &wanted.section)
}

/// What a reference in a Dataplane selects. Labels win over the name; a name `service_namespace_svc_port` is Kuma's old tag.
struct BackendSelector<'a> {
    /// Never empty.
    labels: Cow<'a, Labels>,
    /// The port's number as text; empty when none is named.
    section: String,
}

impl<'a> BackendSelector<'a> {
    /// `None`: it has neither labels nor a name. `home`: the namespace of the Dataplane, for a name without one.
    /// Source: Kuma, `pkg/xds/context/backendref_normalization.go`.
    fn new(labels: &'a Labels, name: &'a str, namespace: &'a str, port: u32, home: &'a str) -> Option<Self> {
        let mut section = if port > 0 { port.to_string() } else { String::new() };
        if !labels.is_empty() {
            return Some(Self {
                labels: Cow::Borrowed(labels),
                section,
            });
        }
        let (mut name, mut namespace) = (name, namespace);
        if namespace.is_empty()
            && let [service, ns, "svc", number] = name.split('_').collect::<Vec<_>>().as_slice()
            && let Ok(number) = number.parse::<u32>()
        {
            (name, namespace) = (service, ns);
            if section.is_empty() && number > 0 {
                section = number.to_string();
            }
        }
        if namespace.is_empty() {
            namespace = home;
        }
        if name.is_empty() {
            return None;
        }
        let named = Labels::from([(labels::DISPLAY_NAME.into(), name.into())]);
        Some(Self {
            labels: Cow::Owned(in_namespace(&named, namespace).into_owned()),
            section,
        })
    }
}

/// The ports that a proxy may call, by their KRIs: those that its outbounds name; if none of these exists, those of its
/// `reachableBackends`; all of the mesh if it has no such list.
/// Source: Kuma, `GetReachableBackends` in `pkg/xds/context/destination_index.go`.
pub fn reachable<'a>(dataplane: &Parsed<Dataplane>, destinations: &'a Destinations) -> BTreeMap<Kri, Backend<'a>> {
    let net = &dataplane.spec.networking;
    let home = dataplane.resource.label(labels::K8S_NAMESPACE).unwrap_or_default();
    let named: BTreeMap<Kri, Backend<'a>> = net
        .outbound
        .iter()
        .filter_map(|o| resolve_outbound(o.backend_ref.as_ref()?, home, destinations))
        .map(|backend| (backend.kri(), backend))
        .collect();
    if named.is_empty() {
        callable(dataplane, destinations)
    } else {
        named
    }
}

/// The ports that an application may call by name, by their KRIs: those of its proxy's `reachableBackends`; all of the mesh if it has no such
/// list.
pub fn callable<'a>(dataplane: &Parsed<Dataplane>, destinations: &'a Destinations) -> BTreeMap<Kri, Backend<'a>> {
    let home = dataplane.resource.label(labels::K8S_NAMESPACE).unwrap_or_default();
    let backends: Vec<Backend<'a>> = match listed(dataplane) {
        Some(listed) => listed.refs.iter().flat_map(|r| listed_ports(r, home, destinations)).collect(),
        None => destinations.iter().flat_map(|d| ports(d, "")).collect(),
    };
    backends.into_iter().map(|backend| (backend.kri(), backend)).collect()
}

fn listed(dataplane: &Parsed<Dataplane>) -> Option<&ReachableBackends> {
    dataplane.spec.networking.transparent_proxying.as_ref()?.reachable_backends.as_ref()
}

/// The display names that [`callable`] looks up. An entry is `None` if it selects by other labels. Returns `None` if the proxy has no
/// `reachableBackends`, and so may call everything.
pub fn names_of_callable(dataplane: &Parsed<Dataplane>) -> Option<Vec<Option<String>>> {
    let name = |listed: &ReachableBackendRef| {
        let wanted = BackendSelector::new(&listed.labels, &listed.name, &listed.namespace, 0, "")?;
        wanted.labels.get(labels::DISPLAY_NAME).cloned()
    };
    Some(listed(dataplane)?.refs.iter().map(name).collect())
}

/// The ports that one of a proxy's `reachableBackends` means: of every destination that it selects, not only of the oldest.
fn listed_ports<'a>(listed: &ReachableBackendRef, home: &str, destinations: &'a Destinations) -> Vec<Backend<'a>> {
    let Ok(kind) = listed.kind.parse() else {
        return Vec::new();
    };
    let port = listed.port.unwrap_or_default();
    let Some(wanted) = BackendSelector::new(&listed.labels, &listed.name, &listed.namespace, port, home) else {
        return Vec::new();
    };
    let selected = destinations.with_labels(kind, &wanted.labels);
    selected.flat_map(|d| ports(d, &wanted.section)).collect()
}

/// The ports of a destination with this name or number; all of them when none is named.
fn ports<'a>(destination: &'a Destination, section: &str) -> Vec<Backend<'a>> {
    let wanted = |port: &&Port| destination.is_called(port, section);
    let found = destination.ports().iter().filter(wanted);
    found.map(|port| Backend { destination, port }).collect()
}

#[cfg(test)]
mod tests;
