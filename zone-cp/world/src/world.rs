//! Defines `ZoneSnapshot`, an immutable snapshot of everything that proxy configuration depends on, at one
//! revision of the zone. [`ZoneSnapshot::next`] builds it from a [`StoreView`] and reads only what changed. It
//! uses no clock and no I/O.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceKey, ResourceOrigin, ZoneName,
    kind::{
        hostname_generator::{self, HostnameGenerator},
        mesh::{DestinationsMode, OFFLINE_ZONES, OfflineZonesMode, balances_adaptively, is_closed, traces_as_kuma},
        mesh_identity::MeshIdentity,
    },
    labels,
};
use ursa_policy::ParsedResource;
use ursa_state::{GlobalRevision, HistoryId, StoreView, records::InternalRecordKind};

use crate::{
    addresses::{DistanceByZone, ResolvedNames, UnreachableIngresses},
    called::CalledDestinationsIndex,
    changes::{ConfigDependencyKey, MeshChanges},
    directory::{self, HostnameGenerators},
    drains::ZoneDrains,
    external_sources::{FileOrEnvContents, IdTokens, JwksByUrl},
    identity,
    proxy::{ProxyId, ProxyStream, ProxyStreams, SvidsByProxy},
    ranges::VirtualIpRanges,
    revoked::RevokedCertificates,
};

mod credentials;
mod egress;
mod endpoint_log;
mod gateway_secrets;
mod in_force;
mod material;
mod mesh;
mod relays;
mod selection;
mod sockets;
mod stamps;

pub use credentials::{CloudCredentials, ServiceAccount};
pub use egress::{ZoneEgresses, egress_zone, ids_of_other_zone, is_egress};
pub use endpoint_log::EndpointChangeLog;
pub use gateway_secrets::GatewaySecrets;
pub use material::{ExternalServiceSecrets, SecretsByService};
pub use mesh::{MeshSnapshot, ResourcesByName, SortedResources};
use mesh::{NOTHING, Touched};
pub use relays::{FORWARD_PORTS, ZoneRelayIndex, uses_proxy};
pub use selection::ServiceMembership;
pub use stamps::{MeshPartVersion, MeshPartVersions};

/// The inputs of a `ZoneSnapshot` that do not come from the store.
#[derive(Clone, Debug, Default)]
pub struct SnapshotInputs {
    /// The xDS streams whose proxies the certificate issuer has already processed. Do not send configuration from this snapshot on any
    /// other stream. The proxy on such a stream may have no certificate yet, and the configuration would close its inbounds.
    pub seen: ProxyStreams,
    /// The resolved IP addresses of the DNS names that proxies and ingresses use as addresses.
    pub names: Arc<ResolvedNames>,
    /// Ingresses of other zones that do not answer.
    pub silent: Arc<UnreachableIngresses>,
    pub distances: Arc<DistanceByZone>,
    /// The contents of the files and environment variables that identities name.
    pub given: Arc<FileOrEnvContents>,
    /// Keys of the issuers that MeshJWT policies name.
    pub key_sets: Arc<JwksByUrl>,
    pub id_tokens: Arc<IdTokens>,
    /// For each MeshIdentity, the reason why Vault or cert-manager has not signed a new CA.
    pub unsigned: BTreeMap<ResourceKey, String>,
}

/// An immutable snapshot of everything that the zone's proxies are configured from. [`ZoneSnapshot::next`] builds its successor.
#[derive(Clone, Debug)]
pub struct ZoneSnapshot {
    pub zone: ZoneName,
    /// The zone's ranges of virtual IPs. Set them before the first call of [`ZoneSnapshot::next`].
    pub virtual_ips: VirtualIpRanges,
    /// Sequence number of this snapshot within this process. Several snapshots may have the same store revision, because some inputs do not
    /// come from the store.
    pub number: u64,
    pub zone_revision: u64,
    /// The ID of the store's history. Revisions can be compared only within one history.
    pub history: HistoryId,
    pub global: Option<GlobalRevision>,
    pub meshes: BTreeMap<Arc<str>, Arc<MeshSnapshot>>,
    /// The changes since the previous snapshot, by mesh.
    pub changes: BTreeMap<Arc<str>, MeshChanges>,
    pub svids: Arc<SvidsByProxy>,
    pub inputs: SnapshotInputs,
    /// The generators that give destinations their hostnames.
    pub generators: HostnameGenerators,
    /// The services and addresses that each workload has called.
    pub memory: CalledDestinationsIndex,
    /// The drained zones. Some or all calls to these zones are moved to other zones.
    pub drains: Arc<ZoneDrains>,
}

impl ZoneSnapshot {
    /// Creates a snapshot without any meshes or resources.
    pub fn empty(zone: ZoneName) -> Self {
        Self {
            zone,
            virtual_ips: VirtualIpRanges::default(),
            number: 0,
            zone_revision: 0,
            history: HistoryId::default(),
            global: None,
            meshes: BTreeMap::new(),
            changes: BTreeMap::new(),
            svids: Arc::default(),
            inputs: SnapshotInputs::default(),
            generators: Arc::new([]),
            memory: CalledDestinationsIndex::default(),
            drains: Arc::default(),
        }
    }

    /// Builds the world at `view`, a later view of the same store, and reuses everything that did not change. A resource that cannot be parsed is
    /// left out and reported, so that it does not affect the others.
    pub fn next(&self, view: &StoreView, inputs: SnapshotInputs, svids: Arc<SvidsByProxy>, problems: &mut Vec<String>) -> Self {
        let touched = self.touched(view);
        let (mut meshes, mut changes) = (BTreeMap::new(), BTreeMap::new());
        let of_none = touched.as_ref().map(|touched| touched.get("").unwrap_or(&NOTHING));
        let generators = match of_none {
            Some(touched) if !touched.contains_key(&Kind::HostnameGenerator) => self.generators.clone(),
            _ => generators(view, problems),
        };
        let has_drain = |touched: &Touched| {
            let mut configs = touched.get(&Kind::Config).into_iter().flatten();
            configs.any(|name| InternalRecordKind::Drain.has_name(name))
        };
        let drains = match of_none.is_none_or(has_drain) {
            true => self.drains.next(view),
            false => self.drains.clone(),
        };
        problems.extend(drains.problems.iter().cloned());
        for mesh in view.list(Kind::Mesh) {
            let name: Arc<str> = mesh.name().into();
            let old = self.meshes.get(&name);
            let of_mesh = touched.as_ref().map(|touched| touched.get(mesh.name()).unwrap_or(&NOTHING));
            // An unknown value of the Mesh label for offline zones is only reported, because a newer global control plane may have written
            // the value.
            let offline = OfflineZonesMode::of(&mesh.labels).unwrap_or_else(|why| {
                problems.push(format!(
                    "{}: the label {OFFLINE_ZONES} {why}; deprioritize applies until then",
                    mesh.key
                ));
                OfflineZonesMode::default()
            });
            let is_on_demand = DestinationsMode::of(&mesh.labels) == Ok(DestinationsMode::OnDemand);
            let settings = (
                offline,
                is_closed(&mesh.labels),
                traces_as_kuma(&mesh.labels),
                balances_adaptively(&mesh.labels),
            );
            let settings_of = |mesh: &MeshSnapshot| (mesh.offline, mesh.is_closed, mesh.traces_as_kuma, mesh.balances_adaptively);
            let has_same_labels = |old: &MeshSnapshot| settings_of(old) == settings && old.is_on_demand == is_on_demand;
            let is_touched = |touched: Option<&Touched>, kind| touched.is_none_or(|touched| touched.contains_key(&kind));
            let revoked = match old.filter(|_| !is_touched(of_mesh, Kind::Secret) && !is_touched(of_none, Kind::GlobalSecret)) {
                Some(old) => old.revoked.clone(),
                None => RevokedCertificates::of(view, &name).map(Arc::new),
            };
            let has_same_inputs =
                |old: &MeshSnapshot| old.has_inputs(&inputs, &generators) && Arc::ptr_eq(&old.drains, &drains) && old.revoked == revoked;
            let next = match (old, of_mesh) {
                (Some(old), Some(touched)) if touched.is_empty() && has_same_labels(old) && has_same_inputs(old) => old.clone(),
                _ => {
                    let mut next = old.map_or_else(MeshSnapshot::default, |old| old.as_ref().clone());
                    next.mesh = name.clone();
                    next.directory.virtual_ips = self.virtual_ips;
                    next.zone = self.zone.as_str().into();
                    let mut found = next.follow(&inputs, &generators, view, of_mesh.filter(|_| old.is_some()));
                    if settings_of(&next) != settings {
                        (next.offline, next.is_closed, next.traces_as_kuma, next.balances_adaptively) = settings;
                        found.topics.insert(ConfigDependencyKey::Everything);
                    }
                    if std::mem::replace(&mut next.drains, drains.clone()) != drains {
                        found.topics.insert(ConfigDependencyKey::Everything);
                    }
                    if next.revoked != revoked {
                        next.revoked = revoked;
                        found.topics.insert(ConfigDependencyKey::Everything);
                    }
                    next.follow_demand(is_on_demand, old.map(Arc::as_ref), &mut found);
                    next.differs(&found);
                    if found != MeshChanges::default() {
                        changes.insert(name.clone(), found);
                    }
                    Arc::new(next)
                }
            };
            let unread = next.unread.values().flatten().chain(next.unread_ones.values());
            problems.extend(next.trusted.problems.iter().chain(unread).cloned());
            meshes.insert(name, next);
        }
        let gone = self.meshes.iter().filter(|(name, _)| !meshes.contains_key(*name));
        changes.extend(gone.map(|(name, mesh)| (name.clone(), mesh.gone())));
        let mut memory = self.memory.clone();
        let configs = of_none.map(|touched| touched.get(&Kind::Config).into_iter().flatten().cloned().collect());
        memory.follow(view, configs, &mut changes);
        Self {
            zone: self.zone.clone(),
            virtual_ips: self.virtual_ips,
            number: self.number + 1,
            zone_revision: view.revision(),
            history: view.history_id(),
            global: view.global(),
            meshes,
            changes,
            svids,
            inputs,
            generators,
            memory,
            drains,
        }
    }

    /// Returns the resources that changed between this snapshot and `view`, by mesh and kind. Returns `None` if the changes are unknown or
    /// this is the first snapshot.
    fn touched(&self, view: &StoreView) -> Option<BTreeMap<String, Touched>> {
        if self.zone_revision == 0 || self.history != view.history_id() || view.revision() < self.zone_revision {
            return None;
        }
        let mut touched: BTreeMap<String, Touched> = BTreeMap::new();
        for change in view.changes_since(self.zone_revision).ok()?.flat_map(|changes| &changes.changes) {
            let of_mesh = touched.entry(change.key.mesh().to_owned()).or_default();
            of_mesh.entry(change.key.kind()).or_default().insert(change.key.name().into());
        }
        Some(touched)
    }

    pub fn mesh(&self, mesh: &str) -> Option<&Arc<MeshSnapshot>> {
        self.meshes.get(mesh)
    }

    /// Returns the proxy's xDS stream, if the proxy was connected when the certificates for this snapshot were issued.
    pub fn stream(&self, proxy: &ProxyId) -> Option<&ProxyStream> {
        self.inputs.seen.get(proxy)
    }

    /// Whether this snapshot may be used for the proxy's stream with the number `stream`. It may if that stream, or a newer one, was
    /// already connected when the snapshot's certificates were issued.
    pub fn has_seen(&self, proxy: &ProxyId, stream: u64) -> bool {
        self.stream(proxy).is_some_and(|known| known.number >= stream)
    }

    /// Whether the proxy's token permits it to get a certificate of this identity. If the SPIFFE ID contains the workload, the token must
    /// be bound to that workload. The check at the start of a stream is not enough, because identities and labels may change later. Returns
    /// `true` for a proxy that is not connected.
    pub fn is_bound(&self, identity: &MeshIdentity, dataplane: &Resource) -> bool {
        let proxy = ProxyId::new(dataplane.mesh(), dataplane.name());
        match self.stream(&proxy) {
            Some(stream) if identity::uses_workload(identity) => {
                let workload = stream.new.workload.as_deref();
                workload.is_some() && workload == dataplane.label(labels::WORKLOAD)
            }
            _ => true,
        }
    }

    /// Returns the labels that the token of a connected proxy lacks for a certificate of this identity, as `KEY=VALUE`.
    pub fn lacking_tags(&self, identity: &MeshIdentity, dataplane: &Resource) -> Vec<String> {
        let stream = self.stream(&ProxyId::new(dataplane.mesh(), dataplane.name()));
        let bound = stream.and_then(|stream| stream.new.bound_labels.as_deref());
        identity::unbound_labels(identity, &dataplane.labels, bound)
    }

    /// The SPIFFE ID in a proxy's certificate.
    pub fn spiffe_id(&self, proxy: &ProxyId) -> Option<String> {
        if let Some(svid) = self.svids.get(proxy) {
            return Some(svid.spiffe_id.clone());
        }
        let mesh = self.mesh(&proxy.mesh)?;
        let dataplane = mesh.dataplanes.get(&proxy.name)?;
        let id = identity::spiffe_id(mesh.spire_identity(dataplane)?, self.zone.as_str(), dataplane);
        id.ok().map(|id| id.to_string())
    }

    /// Whether two snapshots have the same content. It compares pointers, so it may return `false` for equal content, but never `true` for
    /// different content.
    pub fn same(&self, other: &Self) -> bool {
        let meshes = self.meshes.len() == other.meshes.len()
            && self
                .meshes
                .iter()
                .zip(&other.meshes)
                .all(|((a, x), (b, y))| a == b && Arc::ptr_eq(x, y));
        meshes
            && self.zone_revision == other.zone_revision
            && self.global == other.global
            && Arc::ptr_eq(&self.svids, &other.svids)
            && Arc::ptr_eq(&self.inputs.seen, &other.inputs.seen)
    }
}

/// Returns the HostnameGenerators of this zone and of the global control plane. The default
/// generators are added if none with a default name is stored, as on a control plane that was set
/// up without them.
fn generators(view: &StoreView, problems: &mut Vec<String>) -> HostnameGenerators {
    let read = |resource: &Arc<Resource>| {
        let generator = ParsedResource::parse(resource.clone());
        generator
            .map_err(|why| problems.push(format!("{} is left out: {why}", resource.key)))
            .ok()
    };
    let mut all: Vec<_> = view.list(Kind::HostnameGenerator).filter_map(read).map(Arc::new).collect();
    for origin in [ResourceOrigin::Global, ResourceOrigin::Zone] {
        let defaults = hostname_generator::defaults(origin == ResourceOrigin::Global);
        let is_default = |name: &str| defaults.iter().any(|(default, _)| *default == name);
        if !all.iter().any(|generator| is_default(generator.resource.display_name())) {
            all.extend(
                defaults
                    .into_iter()
                    .filter_map(|(name, spec)| implied(name, (labels::ORIGIN, origin.as_str()), spec))
                    .map(Arc::new),
            );
        }
    }
    let is_stored = |name: &str| all.iter().any(|generator| generator.resource.display_name() == name);
    let built_in = hostname_generator::built_in().into_iter().filter(|(name, _)| !is_stored(name));
    let built_in: Vec<_> = built_in
        .filter_map(|(name, spec)| implied(name, (labels::MANAGED_BY, directory::BUILT_IN), spec))
        .map(Arc::new)
        .collect();
    directory::ordered(all).iter().cloned().chain(built_in).collect()
}

/// Builds a default HostnameGenerator that exists only in memory, not in the store. It gets the given label.
fn implied(name: &str, (label, value): (&str, &str), spec: serde_json::Value) -> Option<ParsedResource<HostnameGenerator>> {
    let resource = Resource::unstored(
        ResourceKey::new(Kind::HostnameGenerator, "", name).ok()?,
        [(label.to_owned(), value.to_owned())].into(),
        spec,
    );
    ParsedResource::parse(Arc::new(resource)).ok()
}
