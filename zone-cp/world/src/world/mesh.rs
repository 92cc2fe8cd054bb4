//! The resources that the proxies of one mesh depend on, parsed and indexed. Unchanged parts are reused from one `ZoneSnapshot` to the
//! next. The code applies each new [`StoreView`], and reports the [`MeshChanges`] that affect proxies.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use rpds::RedBlackTreeMapSync;
use ursa_model::{
    Kind, Resource, ResourceKey, ResourceSpec,
    kind::{
        ALL, common::TargetKind, dataplane::Dataplane, mesh::OfflineZonesMode, mesh_external_service::MeshExternalService,
        mesh_identity::MeshIdentity, mesh_multi_zone_service::MeshMultiZoneService, mesh_open_telemetry_backend::MeshOpenTelemetryBackend,
        mesh_service::MeshService, mesh_trust::MeshTrust, mesh_zone_address::MeshZoneAddress,
    },
    labels,
};
use ursa_policy::{
    DestinationIndex, MergedRuleCache, ParsedPolicy, ParsedResource, PolicyIndex, access::RoutedDenial, permitted::PermittedTargets,
};
use ursa_state::StoreView;

use super::{
    EndpointChangeLog, GatewaySecrets, MeshPartVersion, MeshPartVersions, SecretsByService, ServiceMembership, SnapshotInputs,
    ZoneEgresses, ZoneRelayIndex, egress_zone, ids_of_other_zone, material,
};
use crate::{
    addresses::{DistanceByZone, ResolvedNames, UnreachableIngresses},
    authority::{CaState, IdentityCaInputs, ResolvedIdentityCa},
    changes::{ConfigDependencyKey, MeshChanges},
    directory::{HostnameGenerators, VipDirectory},
    drains::ZoneDrains,
    external_sources::{FileOrEnvContents, IdTokens, JwksByUrl},
    pods::PodIndex,
    ranges::CidrRange,
    revoked::RevokedCertificates,
    trusted::MeshTrustRoots,
};

mod destinations;

/// Resources by name. A copy is cheap, and so is a change of one of them.
pub type ResourcesByName<T> = RedBlackTreeMapSync<Arc<str>, Arc<ParsedResource<T>>>;
/// Resources in key order.
pub type SortedResources<T> = Arc<[Arc<ParsedResource<T>>]>;

/// Everything that the proxies of one mesh depend on. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct MeshSnapshot {
    pub mesh: Arc<str>,
    /// This zone.
    pub zone: Arc<str>,
    /// This zone's proxies, zone proxies included.
    pub dataplanes: ResourcesByName<Dataplane>,
    /// The MeshServices of all zones, as they are stored.
    pub services: ResourcesByName<MeshService>,
    pub multi_zone_services: SortedResources<MeshMultiZoneService>,
    pub external_services: ResourcesByName<MeshExternalService>,
    /// The TLS material of the external services.
    pub materials: Arc<SecretsByService>,
    /// The names of this zone's ingresses.
    pub ingresses: Arc<BTreeSet<Arc<str>>>,
    /// This zone's egresses, through which external services are reached.
    pub egresses: Arc<ZoneEgresses>,
    /// The ingress addresses of all zones. Changes are detected by pointer comparison. The `Arc` is therefore also replaced when an
    /// unchanged address maps to different sockets, for example after a DNS change.
    pub addresses: SortedResources<MeshZoneAddress>,
    pub relays: Arc<ZoneRelayIndex>,
    /// The mesh's identities. An identity gets a new `Arc` when its CA changes, so that pointer
    /// comparisons detect the change.
    pub identities: SortedResources<MeshIdentity>,
    /// The state of each identity's CA in this zone.
    pub authorities: BTreeMap<ResourceKey, ResolvedIdentityCa>,
    pub trusts: SortedResources<MeshTrust>,
    /// The OpenTelemetry collectors that receive logs and traces.
    pub collectors: SortedResources<MeshOpenTelemetryBackend>,
    pub policies: PolicyIndex,
    /// An index of the services of all kinds. An entry is replaced only if the service changed in a way that affects proxy configuration.
    pub destinations: DestinationIndex,
    /// An index of the proxies by workload (label `kuma.io/workload`).
    pub by_workload: RedBlackTreeMapSync<Arc<str>, SortedResources<Dataplane>>,
    /// The proxies that each service selects.
    pub selection: ServiceMembership,
    /// The hostname of each proxy whose address is not an IP address, by proxy name.
    pub hostnames: RedBlackTreeMapSync<String, String>,
    /// The CA certificates of all `trusts`, merged by trust domain.
    pub trusted: Arc<MeshTrustRoots>,
    /// The certificates of the revoked tokens, if there are any.
    pub revoked: Option<Arc<RevokedCertificates>>,
    /// The virtual IPs and hostnames of the destinations.
    pub directory: VipDirectory,
    /// The ranges that hold the cluster IPs and Pod addresses of the destinations.
    pub cluster_ranges: Arc<[CidrRange]>,
    pub pods: PodIndex,
    /// Whether sidecars get their destinations on demand.
    pub is_on_demand: bool,
    /// Whether sidecars may call only explicitly listed destinations ([`ursa_model::kind::mesh::is_closed`]).
    pub is_closed: bool,
    /// Whether spans have Kuma's names and headers ([`ursa_model::kind::mesh::traces_as_kuma`]).
    pub traces_as_kuma: bool,
    /// Whether adaptive round robin is the default balancer ([`ursa_model::kind::mesh::balances_adaptively`]).
    pub balances_adaptively: bool,
    /// An index from caller SPIFFE IDs to the services that MeshTrafficPermissions allow them to call. Empty unless sidecars get their
    /// destinations on demand.
    pub permitted: Arc<PermittedTargets>,
    pub generators: HostnameGenerators,
    /// The resolved IP addresses of DNS names.
    pub names: Arc<ResolvedNames>,
    /// Ingresses of other zones that do not answer.
    pub silent: Arc<UnreachableIngresses>,
    pub distances: Arc<DistanceByZone>,
    /// How services behind unreachable ingresses are treated.
    pub offline: OfflineZonesMode,
    /// The drained zones. Some or all calls to these zones are moved to other zones.
    pub drains: Arc<ZoneDrains>,
    pub given: Arc<FileOrEnvContents>,
    pub key_sets: Arc<JwksByUrl>,
    pub id_tokens: Arc<IdTokens>,
    pub gateway_secrets: Arc<GatewaySecrets>,
    /// A cache of merged policy rules, shared by all proxies.
    pub rules: Arc<MergedRuleCache>,
    /// The denials that routes extend to their backends, as of the last change.
    pub routed_denials: Arc<[RoutedDenial]>,
    /// A change marker. Its pointer changes whenever anything changes that proxies depend on.
    pub as_of: Arc<()>,
    pub endpoint_log: EndpointChangeLog,
    /// A change marker that is compared by pointer. Unlike `as_of`, it is not replaced when this zone's proxies or the policies change.
    /// Changes of proxies and policies are detected separately.
    pub surroundings_as_of: Arc<()>,
    /// One change marker for each topic (a part of the mesh that configurations depend on). A marker is replaced when its topic changes.
    pub stamps: MeshPartVersions,
    /// Parse errors by resource kind, for the kinds that are kept as one list and updated as a whole.
    pub unread: BTreeMap<Kind, Vec<String>>,
    /// Parse errors by resource key, for the kinds that are updated one resource at a time.
    pub unread_ones: BTreeMap<ResourceKey, String>,
}

/// The names of the resources that changed since the previous snapshot, by kind.
pub(super) type Touched = BTreeMap<Kind, BTreeSet<Arc<str>>>;

pub(super) static NOTHING: Touched = Touched::new();

/// A resource before and after a change.
type Change<T> = (Option<Arc<ParsedResource<T>>>, Option<Arc<ParsedResource<T>>>);

/// Whether resources of this kind may have changed.
fn is_touched(kind: Kind, touched: Option<&Touched>) -> bool {
    touched.is_none_or(|touched| touched.contains_key(&kind))
}

/// Parses the resources of one kind in a mesh. Unchanged resources are reused from `old`.
fn list<T: ResourceSpec>(
    view: &StoreView,
    kind: Kind,
    mesh: &str,
    old: &[Arc<ParsedResource<T>>],
    unread: &mut Vec<String>,
) -> SortedResources<T> {
    let known = |resource: &Arc<Resource>| {
        let at = old.binary_search_by(|p| p.resource.key.cmp(&resource.key)).ok()?;
        old.get(at).filter(|known| Arc::ptr_eq(&known.resource, resource)).cloned()
    };
    let all = view.list_in(kind, mesh).filter_map(|resource| {
        let next = known(resource).map_or_else(|| parse(resource), Ok);
        next.map_err(|why| unread.push(why)).ok()
    });
    all.collect()
}

fn parse<T: ResourceSpec>(resource: &Arc<Resource>) -> Result<Arc<ParsedResource<T>>, String> {
    match ParsedResource::parse(resource.clone()) {
        Ok(parsed) => Ok(Arc::new(parsed)),
        Err(err) => Err(format!("{} is left out: {err}", resource.key)),
    }
}

fn same_list<T>(a: &[Arc<ParsedResource<T>>], b: &[Arc<ParsedResource<T>>]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| Arc::ptr_eq(a, b))
}

/// Returns the workload whose proxies a policy selects, if it selects exactly one.
fn workload_of(policy: &ParsedPolicy) -> Option<&str> {
    let target = policy.target.as_ref().filter(|target| target.kind == TargetKind::Dataplane)?;
    target.labels.as_ref()?.get(labels::WORKLOAD).map(String::as_str)
}

impl MeshSnapshot {
    /// Whether the mesh was built with these inputs and generators.
    pub(super) fn has_inputs(&self, inputs: &SnapshotInputs, generators: &HostnameGenerators) -> bool {
        Arc::ptr_eq(&self.names, &inputs.names)
            && Arc::ptr_eq(&self.silent, &inputs.silent)
            && Arc::ptr_eq(&self.distances, &inputs.distances)
            && Arc::ptr_eq(&self.given, &inputs.given)
            && Arc::ptr_eq(&self.key_sets, &inputs.key_sets)
            && Arc::ptr_eq(&self.id_tokens, &inputs.id_tokens)
            && Arc::ptr_eq(&self.generators, generators)
    }

    /// Updates the mesh to `view`. `touched` lists the changed resources. If it is `None`, all resources are compared.
    pub(super) fn follow(
        &mut self,
        inputs: &SnapshotInputs,
        generators: &HostnameGenerators,
        view: &StoreView,
        touched: Option<&Touched>,
    ) -> MeshChanges {
        let mut changes = MeshChanges::default();
        let is_touched = |kind| is_touched(kind, touched);
        if !Arc::ptr_eq(&self.names, &inputs.names) {
            self.names = inputs.names.clone();
            changes.topics.insert(ConfigDependencyKey::Everything);
        }
        if !Arc::ptr_eq(&self.silent, &inputs.silent) {
            let was = std::mem::replace(&mut self.silent, inputs.silent.clone());
            // Only compare which ingresses are reachable. An added or removed ingress needs no check here, because that change rebuilds the
            // configuration of all proxies.
            for address in self.addresses.iter() {
                let Some(zone) = address.resource.zone() else { continue };
                let has_changed = |(socket, _): &(_, _)| was.contains(&self.ingress_key(zone, socket)) != self.is_silent(zone, socket);
                if self
                    .ingress_sockets(&address.spec.address, address.spec.port)
                    .iter()
                    .any(has_changed)
                {
                    changes.topics.insert(ConfigDependencyKey::Ingresses(zone.into()));
                }
            }
        }
        if std::mem::replace(&mut self.distances, inputs.distances.clone()) != inputs.distances {
            changes.topics.insert(ConfigDependencyKey::Everything);
        }
        for (before, after) in self.update(view, Kind::Dataplane, touched, |mesh| &mut mesh.dataplanes) {
            if let Some(egresses) = self.egresses.change(before.as_ref(), after.as_ref()) {
                self.egresses = Arc::new(egresses);
                changes.topics.insert(ConfigDependencyKey::Egresses);
            }
            self.follow_tunnel_ingress(before.as_ref(), after.as_ref(), &mut changes);
            self.pods.change(before.as_ref(), after.as_ref(), &mut changes);
            self.index(&before, &after, &mut changes);
        }
        let custom_changes = self.directory.custom_changes;
        self.follow_destinations(view, touched, &mut changes);
        self.follow_directory(custom_changes, &mut changes);
        if is_touched(Kind::MeshExternalService) || is_touched(Kind::Secret) {
            let next = material::all(&self.external_services, view);
            if next != *self.materials {
                self.materials = Arc::new(next);
                changes.topics.insert(ConfigDependencyKey::AnyDestination);
            }
        }
        if is_touched(Kind::MeshZoneAddress) {
            let next = self.list(view, Kind::MeshZoneAddress, &self.addresses.clone());
            if !same_list(&next, &self.addresses) {
                self.relays = Arc::new(self.relays.with_addresses(&self.zone, &next));
                self.addresses = next;
                changes.topics.insert(ConfigDependencyKey::Everything);
            }
        }
        if is_touched(Kind::MeshOpenTelemetryBackend) {
            let next = self.list(view, Kind::MeshOpenTelemetryBackend, &self.collectors.clone());
            if !same_list(&next, &self.collectors) {
                self.collectors = next;
                changes.topics.insert(ConfigDependencyKey::Everything);
            }
        }
        if !Arc::ptr_eq(&self.generators, generators) {
            self.generators = generators.clone();
            self.directory = self
                .directory
                .next(&self.zone.clone(), generators.clone(), self.destinations.iter());
            changes.topics.insert(ConfigDependencyKey::Everything);
        }
        self.follow_policies(view, touched, &mut changes);
        self.follow_routed_denials(&mut changes);
        if !Arc::ptr_eq(&self.key_sets, &inputs.key_sets) {
            self.key_sets = inputs.key_sets.clone();
            if !self.policies.of(Kind::MeshJWT).is_empty() {
                changes.topics.insert(ConfigDependencyKey::Everything);
            }
        }
        if std::mem::replace(&mut self.id_tokens, inputs.id_tokens.clone()) != inputs.id_tokens {
            changes.topics.insert(ConfigDependencyKey::IdTokens);
        }
        if [Kind::MeshGateway, Kind::MeshJWT, Kind::Secret].into_iter().any(is_touched) {
            let next = self.gateway_secrets.next(&self.mesh, &self.policies, view);
            if next != *self.gateway_secrets {
                self.gateway_secrets = Arc::new(next);
                let workloads = self
                    .policies
                    .of(Kind::MeshGateway)
                    .iter()
                    .filter_map(|gateway| workload_of(gateway));
                changes
                    .topics
                    .extend(workloads.map(|workload| ConfigDependencyKey::Policies(workload.into())));
            }
        }
        let of_identities = [Kind::MeshIdentity, Kind::MeshTrust, Kind::Secret];
        if of_identities.into_iter().any(is_touched) || !Arc::ptr_eq(&self.given, &inputs.given) {
            self.follow_identities(inputs, view, &mut changes);
        }
        if changes.identities || changes.topics.contains(&ConfigDependencyKey::Egresses) {
            self.egresses = Arc::new(self.egresses.identified(&self.zone.clone(), &self.identities));
        }
        changes
    }

    /// Renews the change markers (`stamps`, `as_of`, `surroundings_as_of`) that these changes affect.
    pub(super) fn differs(&mut self, changes: &MeshChanges) {
        self.stamps.follow(changes);
        if !changes.topics.is_empty() {
            self.endpoint_log.push(std::mem::take(&mut self.as_of), changes);
        }
        if !changes.topics.iter().all(ConfigDependencyKey::is_of_proxies) {
            self.surroundings_as_of = Arc::default();
        }
    }

    /// Returns the marker for the current version of one part of the mesh. Compare two markers to learn whether that part has changed.
    pub fn stamp(&self, topic: &ConfigDependencyKey) -> MeshPartVersion {
        self.stamps.get(topic)
    }

    /// Returns the changes for the deletion of the whole mesh.
    pub(super) fn gone(&self) -> MeshChanges {
        let dataplanes = self.dataplanes.keys().cloned().map(ConfigDependencyKey::Dataplane);
        MeshChanges {
            topics: dataplanes.chain([ConfigDependencyKey::Everything]).collect(),
            services: self.by_workload.keys().chain(self.services.keys()).cloned().collect(),
            identities: true,
        }
    }

    fn list<T: ResourceSpec>(&mut self, view: &StoreView, kind: Kind, old: &[Arc<ParsedResource<T>>]) -> SortedResources<T> {
        let mut unread = Vec::new();
        let next = list(view, kind, &self.mesh, old, &mut unread);
        self.note_unread(kind, unread);
        next
    }

    fn note_unread(&mut self, kind: Kind, unread: Vec<String>) {
        if unread.is_empty() {
            self.unread.remove(&kind);
        } else {
            self.unread.insert(kind, unread);
        }
    }

    /// Updates the resources of one kind, and returns those that changed.
    fn update<T: ResourceSpec>(
        &mut self,
        view: &StoreView,
        kind: Kind,
        touched: Option<&Touched>,
        of: impl Fn(&mut Self) -> &mut ResourcesByName<T>,
    ) -> Vec<Change<T>> {
        let mesh = self.mesh.clone();
        let names: Vec<Arc<str>> = match touched {
            Some(touched) => touched.get(&kind).into_iter().flatten().cloned().collect(),
            None => {
                let stored: BTreeSet<Arc<str>> = view.list_in(kind, &mesh).map(|resource| resource.name().into()).collect();
                stored.into_iter().chain(of(self).keys().cloned()).collect()
            }
        };
        let mut changes = Vec::new();
        for name in names {
            let Ok(key) = ResourceKey::new(kind, &mesh, &name) else { continue };
            let stored = view.get(&key);
            let before = of(self).get(&name).cloned();
            if before.as_ref().map(|known| Arc::as_ptr(&known.resource)) == stored.map(Arc::as_ptr) {
                continue;
            }
            let after = match stored.map(parse).transpose() {
                Ok(after) => {
                    self.unread_ones.remove(&key);
                    after
                }
                Err(why) => {
                    self.unread_ones.insert(key, why);
                    None
                }
            };
            match &after {
                Some(after) => of(self).insert_mut(name, after.clone()),
                None => drop(of(self).remove_mut(&name)),
            }
            changes.push((before, after));
        }
        changes
    }

    /// Indexes a Dataplane by its workload and its services, and records the topics that its change affects.
    fn index(
        &mut self,
        before: &Option<Arc<ParsedResource<Dataplane>>>,
        after: &Option<Arc<ParsedResource<Dataplane>>>,
        changes: &mut MeshChanges,
    ) {
        let both = || before.iter().chain(after);
        let Some(name) = both().next().map(|dataplane| dataplane.resource.name().to_owned()) else {
            return;
        };
        changes.topics.insert(ConfigDependencyKey::Dataplane(name.as_str().into()));
        let is_ingress = after.as_ref().is_some_and(|dataplane| dataplane.spec.zone_listeners().0);
        if is_ingress != self.ingresses.contains(name.as_str()) {
            let ingresses = Arc::make_mut(&mut self.ingresses);
            if !ingresses.remove(name.as_str()) {
                ingresses.insert(name.as_str().into());
            }
        }
        // A proxy without a ready inbound is not an endpoint of any service.
        let takes_traffic = both().any(|d| d.spec.networking.inbound.iter().any(|inbound| inbound.is_ready()));
        let services = self.selection.change_proxy(before.as_ref(), after.as_ref());
        if takes_traffic {
            changes.topics.insert(ConfigDependencyKey::AnyEndpoint);
            changes.topics.extend(services.iter().cloned().map(ConfigDependencyKey::Behind));
        }
        changes.services.extend(services);
        let address = after.as_ref().map(|dataplane| &dataplane.spec.networking.address);
        match address.filter(|address| !address.is_empty() && address.parse::<IpAddr>().is_err()) {
            Some(hostname) => self.hostnames.insert_mut(name.clone(), hostname.clone()),
            None => drop(self.hostnames.remove_mut(&name)),
        }
        let workloads: BTreeSet<Arc<str>> = both().filter_map(|d| d.resource.label(labels::WORKLOAD)).map(Into::into).collect();
        for workload in workloads {
            let mut proxies = self.by_workload.get(&workload).map(|all| all.to_vec()).unwrap_or_default();
            let place = proxies.binary_search_by(|d| d.resource.name().cmp(&name));
            let is_of_it = |d: &&Arc<ParsedResource<Dataplane>>| d.resource.label(labels::WORKLOAD) == Some(&workload);
            match (place, after.as_ref().filter(is_of_it)) {
                (Ok(at), Some(after)) => proxies[at] = after.clone(),
                (Err(at), Some(after)) => proxies.insert(at, after.clone()),
                (Ok(at), None) => drop(proxies.remove(at)),
                (Err(_), None) => {}
            }
            if proxies.is_empty() {
                self.by_workload.remove_mut(&workload);
            } else {
                self.by_workload.insert_mut(workload.clone(), proxies.into());
            }
            changes.services.insert(workload);
        }
    }

    fn follow_policies(&mut self, view: &StoreView, touched: Option<&Touched>, changes: &mut MeshChanges) {
        for kind in ALL.iter().copied().filter(|kind| kind.descriptor().policy.is_some()) {
            let names = touched.map(|touched| touched.get(&kind));
            if names == Some(None) {
                continue;
            }
            let mut unread = Vec::new();
            let next = self.policies.next_of(kind, view.list_in(kind, &self.mesh), &mut unread);
            self.note_unread(kind, unread);
            let before = self.policies.clone();
            self.policies.set(kind, next);
            if self.policies.same(&before) {
                continue;
            }
            self.rules = Arc::default();
            let topics = names.flatten().and_then(|names| {
                let both = |name: &Arc<str>| {
                    let of = |policies: &PolicyIndex| {
                        let all = policies.of(kind);
                        let at = all.binary_search_by(|policy| policy.resource.name().cmp(name)).ok()?;
                        all.get(at).cloned()
                    };
                    [of(&before), of(&self.policies)]
                };
                let changed = names.iter().flat_map(both).flatten();
                changed
                    .map(|policy| Some(ConfigDependencyKey::Policies(workload_of(&policy)?.into())))
                    .collect::<Option<Vec<_>>>()
            });
            changes
                .topics
                .extend(topics.unwrap_or_else(|| vec![ConfigDependencyKey::Everything]));
        }
    }

    fn follow_identities(&mut self, inputs: &SnapshotInputs, view: &StoreView, changes: &mut MeshChanges) {
        self.given = inputs.given.clone();
        let trusts = self.list(view, Kind::MeshTrust, &self.trusts.clone());
        let mut changed = !same_list(&trusts, &self.trusts);
        if changed {
            self.trusted = Arc::new(MeshTrustRoots::of(&trusts));
            self.trusts = trusts;
        }
        let mut identities = self.list(view, Kind::MeshIdentity, &self.identities.clone()).to_vec();
        let around = IdentityCaInputs {
            zone: &self.zone.clone(),
            view,
            given: &self.given,
            trusts: &self.trusts,
            trusted: &self.trusted,
        };
        let mut authorities = BTreeMap::new();
        for identity in &mut identities {
            let was = self.authorities.get(&identity.resource.key);
            let next = ResolvedIdentityCa::next(identity, &around, was);
            if was.is_some_and(|was| !was.authority.same(&next.authority)) {
                *identity = Arc::new(ParsedResource::clone(identity));
            }
            authorities.insert(identity.resource.key.clone(), next);
        }
        self.authorities = authorities;
        if !same_list(&identities, &self.identities) {
            self.identities = identities.into();
            changed = true;
        }
        if changed {
            changes.identities = true;
            changes.topics.insert(ConfigDependencyKey::Everything);
        }
    }

    /// The certificate authority of an identity of this mesh.
    pub fn authority(&self, identity: &ParsedResource<MeshIdentity>) -> &CaState {
        let known = self.authorities.get(&identity.resource.key);
        known.map_or(&CaState::NotNeeded, |known| &known.authority)
    }

    /// Returns the CA certificates of each trust domain: the PEM texts from all MeshTrusts of that domain, without duplicates.
    pub fn trust_domains(&self) -> BTreeMap<&str, Vec<&str>> {
        let mut out: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for trust in self.trusts.iter() {
            let bundle = out.entry(trust.spec.trust_domain.as_str()).or_default();
            for pem in trust.spec.pems() {
                if !bundle.contains(&pem) {
                    bundle.push(pem);
                }
            }
        }
        out
    }

    /// Returns the `EgressReachable` condition of an external service that is pinned to another
    /// zone's egress. Returns `None` for any other resource.
    pub fn egress_condition(&self, resource: &Resource) -> Option<serde_json::Value> {
        let service = self
            .external_services
            .get(resource.name())
            .filter(|s| s.resource.key == resource.key)?;
        let (status, reason, message) = match ids_of_other_zone(self, egress_zone(self, service)?) {
            Ok(_) => ("True", "Reachable", String::new()),
            Err(why) => ("False", "Unreachable", why),
        };
        Some(serde_json::json!({"type": "EgressReachable", "status": status, "reason": reason, "message": message}))
    }
}
