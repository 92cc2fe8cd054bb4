//! Indexes the services of a mesh as [`ServiceDestination`]s, by KRI, labels and name. Code that builds proxy configuration asks a destination for its ports,
//! identities and members, and must not depend on its kind. Source: Kuma, `pkg/xds/context/destination_index.go`.

use std::{borrow::Borrow, collections::BTreeSet, hash::Hash, slice, sync::Arc};

use rpds::{HashTrieMapSync, RedBlackTreeMapSync, RedBlackTreeSetSync};
use ursa_model::{
    Kind, Kri, Labels, Resource, ResourceOrigin, Timestamp,
    kind::{
        mesh_external_service::MeshExternalService,
        mesh_multi_zone_service::MeshMultiZoneService,
        mesh_service::{IdentityType, MeshService, MeshServicePort},
    },
    labels,
    service_labels::{MultiZoneServiceKey, TOPOLOGY, preferred_topology},
    sni::sni,
};

pub use self::{
    guards::{UnresolvedAuthService, guard_service, resolve_guard},
    references::{
        callable, labels_of_backend, name_of_outbound, names_of_callable, reachable, resolve_backend, resolve_backend_near,
        resolve_outbound, unmatched_backends,
    },
    scope::ServiceScope,
};
use crate::parsed::ParsedResource;

mod guards;
mod references;
mod scope;

/// A destination of requests.
#[derive(Clone, Debug)]
pub enum ServiceDestination {
    /// A MeshService of one zone. The second field is set for a local service that is part of a multi-zone service. Calls then fail over to the other zones.
    Service(Arc<ParsedResource<MeshService>>, Option<MultiZoneDestination>),
    /// A MeshMultiZoneService, which combines services of several zones.
    MultiZone(MultiZoneDestination),
    /// A server outside of the mesh.
    External(ExternalDestination),
}

/// A MeshMultiZoneService with the services that it selects.
#[derive(Clone, Debug)]
pub struct MultiZoneDestination {
    resource: Arc<Resource>,
    ports: Vec<MeshServicePort>,
    members: Arc<[Arc<ParsedResource<MeshService>>]>,
}

/// A MeshExternalService with its one port.
#[derive(Clone, Debug)]
pub struct ExternalDestination {
    service: Arc<ParsedResource<MeshExternalService>>,
    port: MeshServicePort,
}

impl ServiceDestination {
    /// The resource that defines the destination.
    pub fn resource(&self) -> &Arc<Resource> {
        match self {
            Self::Service(service, _) => &service.resource,
            Self::MultiZone(multi) => &multi.resource,
            Self::External(external) => &external.service.resource,
        }
    }

    /// The destination's KRI, without a section.
    pub fn kri(&self) -> Kri {
        Kri::of(self.resource()).unwrap_or_default()
    }

    pub fn ports(&self) -> &[MeshServicePort] {
        match self {
            Self::Service(service, _) => &service.spec.ports,
            Self::MultiZone(multi) => &multi.ports,
            Self::External(external) => slice::from_ref(&external.port),
        }
    }

    /// Whether other zones can serve the destination when the caller's zone cannot.
    pub fn spans_zones(&self) -> bool {
        matches!(self, Self::MultiZone(_) | Self::Service(_, Some(_)))
    }

    /// The MeshService, if the destination is one.
    pub fn service(&self) -> Option<&Arc<ParsedResource<MeshService>>> {
        match self {
            Self::Service(service, _) => Some(service),
            Self::MultiZone(_) | Self::External(_) => None,
        }
    }

    /// Whether the destination is a MeshService whose calls fail over to other zones.
    pub fn is_joined(&self) -> bool {
        matches!(self, Self::Service(_, Some(_)))
    }

    /// Returns the labels that configure calls to the destination ([`ursa_model::service_labels`]). For a MeshMultiZoneService, returns the
    /// labels of its oldest member service.
    pub fn service_labels(&self) -> &Labels {
        let service = self.service().or(self.members().first());
        &service.map_or(self.resource(), |service| &service.resource).labels
    }

    /// Returns the MeshServices whose proxies serve the destination. Their ports are matched to the destination's ports by number.
    pub fn members(&self) -> &[Arc<ParsedResource<MeshService>>] {
        match self {
            Self::Service(service, None) => slice::from_ref(service),
            Self::MultiZone(multi) | Self::Service(_, Some(multi)) => &multi.members,
            Self::External(_) => &[],
        }
    }

    /// The MeshExternalService, if the destination is outside the mesh. Such a destination has no members; a zone egress serves it.
    pub fn outside(&self) -> Option<&Arc<ParsedResource<MeshExternalService>>> {
        match self {
            Self::External(external) => Some(&external.service),
            Self::Service(..) | Self::MultiZone(_) => None,
        }
    }

    /// Whether `section` selects this port of the destination, by name or by number. An empty `section` selects every port. As in Kuma, any
    /// `section` selects the single port of an external service.
    fn is_called(&self, port: &MeshServicePort, section: &str) -> bool {
        section.is_empty() || self.outside().is_some() || port.name == section || port.port.to_string() == section
    }

    /// The SPIFFE ids of the workloads behind the destination, sorted and without duplicates.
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

/// An index of destinations by a key. Each key's destinations are sorted oldest first. It is a hash map, because building a proxy's configuration needs
/// several lookups per destination.
#[derive(Clone, Debug)]
struct Index<K: Hash + Eq>(HashTrieMapSync<K, Vec<ServiceDestination>>);

impl<K: Hash + Eq> Default for Index<K> {
    fn default() -> Self {
        Self(HashTrieMapSync::default())
    }
}

impl<K: Hash + Eq> Index<K> {
    fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> &[ServiceDestination]
    where
        K: Borrow<Q>,
    {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }

    /// Inserts, replaces or removes the destination with the sort key `place`.
    fn set(&mut self, key: K, place: &SortKey, destination: Option<&ServiceDestination>) {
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

/// The index of all destinations of one mesh, shared by its proxies. Cloning the index is cheap, and so is changing one destination.
#[derive(Clone, Debug, Default)]
pub struct DestinationIndex {
    all: RedBlackTreeMapSync<SortKey, ServiceDestination>,
    /// Indexed by KRI without section. If several destinations share a KRI, lookups return the oldest.
    by_kri: Index<Kri>,
    by_display_name: Index<String>,
    by_scope: HashTrieMapSync<ServiceScope, RedBlackTreeSetSync<SortKey>>,
    /// The MeshMultiZoneServices.
    multi_zone: Vec<Arc<ParsedResource<MeshMultiZoneService>>>,
    /// For each label of [`TOPOLOGY`], the number of services that use it for locality-aware routing. Such a service prefers instances that
    /// have the same value of the label as the caller.
    preferring: [usize; TOPOLOGY.len()],
}

/// A destination's port.
#[derive(Clone, Debug)]
pub struct DestinationPort<'a> {
    pub destination: &'a ServiceDestination,
    pub port: &'a MeshServicePort,
}

impl DestinationPort<'_> {
    /// Returns the port's KRI, which is also the name of its Envoy cluster, endpoints and listener.
    pub fn kri(&self) -> Kri {
        self.destination.kri().with_section(self.port.section())
    }

    /// The SNI under which the ingress of the destination's zone offers the port.
    pub fn sni(&self) -> Option<String> {
        sni(self.destination.resource(), &self.port.section())
    }

    /// Returns the SNI that a caller sends. A service that is part of a multi-zone service uses the SNI of the MeshMultiZoneService, which every zone's
    /// ingress knows.
    pub fn sent_sni(&self) -> Option<String> {
        if !self.destination.is_joined() {
            return self.sni();
        }
        let (multi, port) = self.joined_port()?;
        sni(multi, &port.section())
    }

    /// For a service that is part of a multi-zone service, returns the KRI of the MeshMultiZoneService's port with the same number.
    pub fn multi_zone_kri(&self) -> Option<Kri> {
        let (multi, port) = self.joined_port()?;
        Some(Kri::of(multi)?.with_section(port.section()))
    }

    fn joined_port(&self) -> Option<(&Resource, &MeshServicePort)> {
        let ServiceDestination::Service(_, Some(multi)) = self.destination else {
            return None;
        };
        Some((&multi.resource, multi.ports.iter().find(|port| port.port == self.port.port)?))
    }
}

impl DestinationIndex {
    pub fn new(
        services: impl IntoIterator<Item = Arc<ParsedResource<MeshService>>>,
        multi_zone: impl IntoIterator<Item = Arc<ParsedResource<MeshMultiZoneService>>>,
    ) -> Self {
        let mut out = Self::default();
        for service in services {
            out.change(None, Some(&service));
        }
        out.change_multi_zone(&[], &Vec::from_iter(multi_zone));
        out
    }

    /// Applies the creation, update or deletion of a service. Returns the display names of the destinations that changed.
    pub fn change(
        &mut self,
        before: Option<&Arc<ParsedResource<MeshService>>>,
        after: Option<&Arc<ParsedResource<MeshService>>>,
    ) -> BTreeSet<String> {
        if let Some(before) = before {
            self.remove(&before.resource);
        }
        if let Some(after) = after {
            self.add(ServiceDestination::Service(after.clone(), None));
        }
        for (label, count) in TOPOLOGY.iter().zip(&mut self.preferring) {
            let prefers = |service: Option<&Arc<ParsedResource<MeshService>>>| {
                usize::from(service.is_some_and(|service| preferred_topology(&service.resource.labels).contains(label)))
            };
            *count = (*count + prefers(after)).saturating_sub(prefers(before));
        }
        let both = || before.into_iter().chain(after);
        let mut names: BTreeSet<String> = both().map(|service| service.resource.display_name().to_owned()).collect();
        let is_member = |multi: &&Arc<ParsedResource<MeshMultiZoneService>>| {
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
    pub fn with_external(mut self, services: impl IntoIterator<Item = Arc<ParsedResource<MeshExternalService>>>) -> Self {
        for service in services {
            self.change_external(None, Some(&service));
        }
        self
    }

    /// Applies the creation, update or deletion of an external service.
    pub fn change_external(
        &mut self,
        before: Option<&Arc<ParsedResource<MeshExternalService>>>,
        after: Option<&Arc<ParsedResource<MeshExternalService>>>,
    ) {
        if let Some(before) = before {
            self.remove(&before.resource);
        }
        if let Some(after) = after {
            self.add(ServiceDestination::External(ExternalDestination {
                service: after.clone(),
                port: after.spec.port(),
            }));
        }
    }

    /// Removes and adds MeshMultiZoneServices. Returns the display names of the destinations that changed.
    pub fn change_multi_zone(
        &mut self,
        gone: &[Arc<ParsedResource<MeshMultiZoneService>>],
        new: &[Arc<ParsedResource<MeshMultiZoneService>>],
    ) -> BTreeSet<String> {
        for multi in gone {
            self.remove(&multi.resource);
            self.multi_zone.retain(|kept| kept.resource.key != multi.resource.key);
            let Some(group) = MultiZoneServiceKey::of_generated(&multi.resource) else {
                continue;
            };
            let joined = self.named(group.name).iter().filter_map(ServiceDestination::service);
            for service in Vec::from_iter(
                joined
                    .filter(|service| MultiZoneServiceKey::of_service(&service.resource) == Some(group))
                    .cloned(),
            ) {
                self.add(ServiceDestination::Service(service, None));
            }
        }
        for multi in new {
            self.join_zones(multi);
            self.multi_zone.push(multi.clone());
        }
        let resources = gone.iter().chain(new).map(|multi| &multi.resource);
        let names = resources.flat_map(|resource| {
            [
                Some(resource.display_name()),
                MultiZoneServiceKey::of_generated(resource).map(|group| group.name),
            ]
        });
        names.flatten().map(str::to_owned).collect()
    }

    /// Finds the member services of a MeshMultiZoneService. If the control plane generated that resource, also enables failover to the
    /// other zones for its members in this zone.
    fn join_zones(&mut self, multi: &ParsedResource<MeshMultiZoneService>) {
        let (wanted, group) = (
            &multi.spec.selector.mesh_service.match_labels,
            MultiZoneServiceKey::of_generated(&multi.resource),
        );
        let ports: Vec<MeshServicePort> = multi.spec.ports.iter().map(MeshServicePort::from).collect();
        let has_joined = |service: &&Arc<ParsedResource<MeshService>>| {
            let is_shared = |own: &MeshServicePort| {
                ports
                    .iter()
                    .any(|port| port.port == own.port && port.app_protocol == own.app_protocol)
            };
            MultiZoneServiceKey::of_service(&service.resource) == group && service.spec.ports.iter().all(is_shared)
        };
        let selected = self.with_labels(Kind::MeshService, wanted).filter(|_| !wanted.is_empty());
        let selected = selected.filter_map(ServiceDestination::service);
        let all = MultiZoneDestination {
            resource: multi.resource.clone(),
            members: selected.filter(|service| group.is_none() || has_joined(service)).cloned().collect(),
            ports,
        };
        for service in all.members.iter().filter(|_| group.is_some()) {
            if service.resource.origin() != Some(ResourceOrigin::Global) {
                self.add(ServiceDestination::Service(service.clone(), Some(all.clone())));
            }
        }
        self.add(ServiceDestination::MultiZone(all));
    }

    /// Returns the labels of [`TOPOLOGY`] that at least one service uses to prefer nearby instances.
    pub fn preferred_topology(&self) -> impl Iterator<Item = &'static str> {
        let used = TOPOLOGY.into_iter().zip(self.preferring).filter(|(_, count)| *count > 0);
        used.map(|(label, _)| label)
    }

    /// Returns the namespace in which to resolve a reference that has no namespace, or an empty string for all namespaces. `home` is the
    /// namespace of the referring resource. A MeshService is always resolved in `home`. Another kind is resolved in `home` only if `home`
    /// has a resource of that kind and name.
    fn namespace_for<'h>(&self, kind: Kind, name: &str, home: &'h str) -> &'h str {
        let is_at_home =
            |other: &ServiceDestination| other.resource().kind() == kind && other.resource().label(labels::K8S_NAMESPACE) == Some(home);
        if kind == Kind::MeshService || self.named(name).iter().any(is_at_home) {
            home
        } else {
            ""
        }
    }

    fn add(&mut self, destination: ServiceDestination) {
        let resource = destination.resource();
        let place = SortKey::of(resource);
        self.by_kri.set(destination.kri(), &place, Some(&destination));
        self.by_display_name
            .set(resource.display_name().to_owned(), &place, Some(&destination));
        for scope in ServiceScope::all_of(resource) {
            let places = self.by_scope.get(&scope).cloned().unwrap_or_default();
            self.by_scope.insert_mut(scope, places.insert(place.clone()));
        }
        self.all.insert_mut(place, destination);
    }

    fn remove(&mut self, resource: &Resource) {
        let place = SortKey::of(resource);
        if !self.all.remove_mut(&place) {
            return;
        }
        self.by_kri.set(Kri::of(resource).unwrap_or_default(), &place, None);
        self.by_display_name.set(resource.display_name().to_owned(), &place, None);
        for scope in ServiceScope::all_of(resource) {
            match self.by_scope.get(&scope).map(|places| places.remove(&place)) {
                Some(places) if !places.is_empty() => self.by_scope.insert_mut(scope, places),
                _ => drop(self.by_scope.remove_mut(&scope)),
            }
        }
    }

    /// Returns the destinations of a scope, oldest first.
    pub fn in_scope<'s>(&'s self, scope: &ServiceScope) -> impl Iterator<Item = &'s ServiceDestination> + use<'s> {
        self.by_scope
            .get(scope)
            .into_iter()
            .flatten()
            .filter_map(|place| self.all.get(place))
    }

    /// Returns the number of destinations in a scope.
    pub fn count_in(&self, scope: &ServiceScope) -> usize {
        self.by_scope.get(scope).map_or(0, RedBlackTreeSetSync::size)
    }

    /// All destinations, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &ServiceDestination> {
        self.all.values()
    }

    /// The destination with this KRI. The KRI's section is ignored.
    pub fn get(&self, kri: &Kri) -> Option<&ServiceDestination> {
        let all = if kri.section.is_empty() {
            self.by_kri.get(kri)
        } else {
            self.by_kri.get(&kri.clone().with_section(""))
        };
        all.first()
    }

    /// The destinations with this display name, oldest first.
    pub fn named(&self, name: &str) -> &[ServiceDestination] {
        self.by_display_name.get(name)
    }

    /// Looks up a port by its KRI. The section is the port's name or number. A KRI without a section finds the port only if the destination has exactly one.
    pub fn port(&self, kri: &Kri) -> Option<DestinationPort<'_>> {
        let destination = self.get(kri)?;
        Some(DestinationPort {
            destination,
            port: find_port(destination, &kri.section)?,
        })
    }

    /// Destinations of a kind that have all these labels, oldest first. Empty labels match all destinations of the kind.
    pub fn with_labels<'s, 'w>(&'s self, kind: Kind, wanted: &'w Labels) -> impl Iterator<Item = &'s ServiceDestination> + use<'s, 'w> {
        let name = wanted.get(labels::DISPLAY_NAME);
        let all = name.is_none().then(|| self.all.values());
        let named = name.map_or(&[][..], |name| self.named(name));
        named
            .iter()
            .chain(all.into_iter().flatten())
            .filter(move |d| d.resource().kind() == kind && d.resource().matches_labels(wanted))
    }

    /// Finds the oldest destination that has the labels `wanted`, and returns its port `section`. Destinations in the namespace `near` come
    /// first, so that a service of the same name in another namespace takes no calls. Empty labels select nothing. If that destination
    /// lacks the port, returns `None`, even if a newer destination has the port.
    fn resolve(&self, kind: Kind, wanted: &Labels, section: &str, near: &str) -> Option<DestinationPort<'_>> {
        if wanted.is_empty() {
            return None;
        }
        let is_near = |found: &&ServiceDestination| found.resource().label(labels::K8S_NAMESPACE).unwrap_or_default() == near;
        let all = || self.with_labels(kind, wanted);
        let destination = all().find(is_near).or_else(|| all().next())?;
        Some(DestinationPort {
            destination,
            port: find_port(destination, section)?,
        })
    }
}

/// Returns the first port whose name or number is `section`. If `section` is empty, the destination must have exactly one port.
fn find_port<'a>(destination: &'a ServiceDestination, section: &str) -> Option<&'a MeshServicePort> {
    if section.is_empty() {
        return match destination.ports() {
            [only] => Some(only),
            _ => None,
        };
    }
    destination.ports().iter().find(|p| destination.is_called(p, section))
}

#[cfg(test)]
mod tests;
