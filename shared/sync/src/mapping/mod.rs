//! How a resource is sent to a peer, and whether it is sent at all.
//!
//! Mapping does no I/O. For a class of peers, it returns the encoded resource, nothing, or the reason why the resource cannot be sent. All peers of
//! a class get the same bytes. The resource's [`EncodedKdsResource`] states which of them may see it.
//!
//! Source: Kuma, `pkg/kds/context/context.go`. What a receiver does with the resource is in [`crate::receiver`].

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use serde_json::Value;
use sha2::{Digest, Sha256};
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, ZoneName, hash, kind as kinds,
    labels::{DISPLAY_NAME, K8S_NAMESPACE, KDS_SYNC, ORIGIN, ZONE},
    wire,
};
use ursa_questions::question::PlannedResource;
use ursa_state::{GlobalRevision, ResourceCatalog};

use crate::{
    digest,
    peer::{KdsPeerFeatures, ReleaseLine},
    restored,
};

pub(crate) mod down;
pub mod trust;
mod up;

/// A group of peers that all receive a resource in the same encoding, so that the resource is encoded only once for them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum KdsPeerClass {
    /// The global sends to zones.
    ToZones {
        /// Whether the zone announced the feature `hash-suffix` in its node metadata. Without it, names are not hashed.
        hash_suffix: bool,
        line: ReleaseLine,
    },
    /// This zone sends to the global.
    ToGlobal { zone: ZoneName },
}

impl KdsPeerClass {
    /// Whether peers of this class receive resources of this kind.
    pub fn sends(&self, kind: Kind) -> bool {
        let flags = kind.descriptor().flags;
        match self {
            Self::ToZones { .. } => flags.requested_by_zone(),
            Self::ToGlobal { .. } => flags.zone_to_global(),
        }
    }

    /// Returns all kinds that peers of this class receive, in the order in which they are written.
    pub fn kinds(&self) -> impl Iterator<Item = Kind> + '_ {
        kinds::ALL.iter().copied().filter(|k| self.sends(*k))
    }
}

/// A resource's kind and its name on the wire. The kind comes first, so that sorted keys are grouped by kind.
pub type KdsResourceKey = (Kind, Arc<str>);

/// One resource, encoded and ready to be sent to a `KdsPeerClass` of peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedKdsResource {
    /// The resource's key in the sender's store.
    pub source: ResourceKey,
    /// The resource's name on the wire, as `<name>.<mesh>`. It may differ from the stored name, for example by a hash suffix.
    pub name: Arc<str>,
    /// Hash of the content, 32 hexadecimal digits, and a mark if it is from a backup. Equal versions mean equal content.
    pub version: Arc<str>,
    /// The encoded `KumaResource`.
    pub bytes: Bytes,
    /// The zone that created the resource. The resource is not sent back there.
    pub from: Option<Arc<str>>,
    /// The only zones that get the resource, if it is a secret with the label `ursa.io/zones`.
    pub only: Option<Box<[Arc<str>]>>,
    /// Features that a peer must have to get the resource.
    pub needs: KdsPeerFeatures,
    /// Hash of what a receiver stores for the resource. Zero for kinds without a digest.
    pub hash: digest::KdsReceiveDecision,
}

/// The peer that a stream sends to. Its zone and features decide which resources it may see.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncRecipient {
    /// The peer's zone; `None` for the global.
    pub zone: Option<Arc<str>>,
    pub features: KdsPeerFeatures,
}

impl SyncRecipient {
    pub fn sees(&self, entry: &EncodedKdsResource) -> bool {
        let is_named = |only: &[Arc<str>]| self.zone.as_ref().is_some_and(|zone| only.contains(zone));
        self.features.contains(entry.needs)
            && entry.only.as_deref().is_none_or(is_named)
            && (entry.from.is_none() || entry.from != self.zone)
    }
}

/// Why a resource that should be sent cannot be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KdsMappingError {
    #[error("{key} cannot be encoded: {why}")]
    Encode { key: ResourceKey, why: String },
    #[error("{key} holds no RSA key: its public half cannot be sent")]
    SigningKey { key: ResourceKey },
    #[error("{key} is kept from other zones: trust domain {trust_domain:?} belongs to zone {owner:?}")]
    Quarantined {
        key: ResourceKey,
        trust_domain: String,
        owner: String,
    },
}

/// What mapping needs besides the resource itself.
pub struct KdsMappingContext<'a> {
    pub catalog: &'a ResourceCatalog,
    pub trust: &'a trust::TrustDomainOwners,
}

/// Converts a resource to the form in which it is sent to the peers of `class`. Returns `Ok(None)` if those peers do not receive it.
///
/// # Errors
/// [`KdsMappingError`] if the resource should be sent but cannot be.
pub fn map(
    context: &KdsMappingContext<'_>,
    class: &KdsPeerClass,
    resource: &Resource,
) -> Result<Option<EncodedKdsResource>, KdsMappingError> {
    if !class.sends(resource.kind()) || !sync_enabled(resource) {
        return Ok(None);
    }
    match class {
        KdsPeerClass::ToZones { hash_suffix, line } => down::map(context, resource, *hash_suffix, *line),
        KdsPeerClass::ToGlobal { zone } => up::map(resource, zone),
    }
}

/// Converts planned changes of the global to the form in which Ursa zones would store them. Changes that zones do not get are left out.
pub fn for_zones(catalog: &ResourceCatalog, changes: &[PlannedResource]) -> Vec<PlannedResource> {
    let class = KdsPeerClass::ToZones {
        hash_suffix: true,
        line: ReleaseLine::OURS,
    };
    let trust = &trust::TrustDomainOwners::of(catalog);
    let stored = |resource: &Resource| {
        let entry = map(&KdsMappingContext { catalog, trust }, &class, resource).ok()??;
        wire::decode(resource.kind(), wire::RESOURCE_TYPE_URL, &entry.bytes).ok()
    };
    let one = |change: &PlannedResource| {
        let new = change
            .spec
            .clone()
            .map(|spec| Resource::unstored(change.key.clone(), change.labels.clone(), spec));
        let (incoming, stays) = match new.as_ref().and_then(stored) {
            Some(new) => (new, true),
            None => (stored(catalog.get(&change.key)?)?, false),
        };
        Some(PlannedResource {
            key: incoming.key,
            labels: incoming.labels,
            spec: stays.then_some(incoming.spec),
        })
    };
    changes.iter().filter_map(one).collect()
}

/// Turns each planned secret that `zone` must not get into a deletion. `changes` come from [`for_zones`].
pub fn withhold_from(zone: &str, changes: &mut [PlannedResource]) {
    for change in changes {
        if only_zones(&change.key, &change.labels).is_some_and(|zones| !zones.contains(zone)) {
            (change.labels, change.spec) = (Labels::new(), None);
        }
    }
}

/// Returns the only zones that get a resource, or `None` if it is not limited.
fn only_zones<'a>(key: &ResourceKey, labels: &'a Labels) -> Option<BTreeSet<&'a str>> {
    kinds::secret::zones(labels).filter(|_| matches!(key.kind(), Kind::Secret | Kind::GlobalSecret))
}

/// Whether the resource is synced, by its label `kuma.io/kds-sync` or else by its kind's default. Some kinds are sent only with the label.
fn sync_enabled(resource: &Resource) -> bool {
    let by_default = resource.kind().descriptor().flags.0 & kinds::KdsFlags::DISABLED_BY_DEFAULT == 0;
    match resource.label(KDS_SYNC) {
        Some("disabled") => false,
        Some("enabled") => true,
        _ => by_default,
    }
}

/// Where a resource was created, according to its origin label. Without the label it was created at the global.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Provenance {
    Global,
    Zone,
    Unknown,
}

fn provenance_of(resource: &Resource) -> Provenance {
    match resource.label(ORIGIN) {
        None | Some("global") => Provenance::Global,
        Some("zone") => Provenance::Zone,
        Some(_) => Provenance::Unknown,
    }
}

/// Returns the resource's name with a hash suffix. The hash covers the mesh, the display name, and the zone and namespace labels if they
/// are set. `labels` must be the labels that will be sent. Adds the display-name label to them if it is missing.
fn hashed_name(mesh: &str, name: &str, labels: &mut Labels) -> String {
    let display = match labels.get(DISPLAY_NAME) {
        Some(display) if !display.is_empty() => display.clone(),
        _ => name.to_owned(),
    };
    let extra: Vec<&str> = [ZONE, K8S_NAMESPACE]
        .iter()
        .filter_map(|l| labels.get(*l))
        .map(String::as_str)
        .collect();
    let hashed = hash::hashed(mesh, &display, &extra);
    labels.entry(DISPLAY_NAME.into()).or_insert_with(|| name.to_owned());
    hashed
}

/// A resource with the name and labels that it will have on the wire, before it is encoded. Its version is a hash of this content. The
/// encoded bytes cannot be hashed instead, because protobuf maps have no fixed order.
struct Draft<'a> {
    source: &'a Resource,
    name: String,
    labels: Labels,
    spec: &'a Value,
    status: Option<&'a Value>,
    from: Option<Arc<str>>,
    needs: KdsPeerFeatures,
    /// The revision of the backup from which the resource was restored, if it has not changed since.
    backup: Option<GlobalRevision>,
}

impl Draft<'_> {
    /// Computes the hash of the resource as a receiver would store it.
    fn as_stored(&self, bytes: &[u8]) -> digest::KdsReceiveDecision {
        let key = &self.source.key;
        // Skip decoding for kinds that have no digest, because their hashes are never compared. These kinds change most often, and decoding
        // costs as much as encoding.
        if !digest::is_covered(key.kind()) {
            return digest::KdsReceiveDecision::Taken(0);
        }
        match wire::decode(key.kind(), wire::RESOURCE_TYPE_URL, bytes) {
            Ok(stored) => digest::KdsReceiveDecision::Taken(digest::hash(&stored.key, &stored.labels, &stored.spec)),
            Err(_) => {
                let named = key.renamed(&self.name).unwrap_or_else(|_| key.clone());
                digest::KdsReceiveDecision::Refused(digest::hash(&named, &self.labels, self.spec))
            }
        }
    }

    fn finish(self, amend: impl FnOnce(Bytes) -> Result<Bytes, String>) -> Result<Option<EncodedKdsResource>, KdsMappingError> {
        let key = &self.source.key;
        let failed = |why: String| KdsMappingError::Encode { key: key.clone(), why };
        let bytes =
            wire::encode(key.kind(), key.mesh(), &self.name, &self.labels, self.spec, self.status).map_err(|e| failed(e.to_string()))?;
        let hash = self.as_stored(&bytes);
        let bytes = amend(bytes).map_err(failed)?;
        let content =
            serde_json::to_vec(&(&self.name, key.mesh(), &self.labels, self.spec, self.status)).map_err(|e| failed(e.to_string()))?;
        let digest = Sha256::digest(&content);
        let version: String = digest.iter().take(16).map(|b| format!("{b:02x}")).collect();
        Ok(Some(EncodedKdsResource {
            source: key.clone(),
            name: wire::kds_name(key.mesh(), &self.name).into(),
            version: restored::version(version, self.backup).into(),
            bytes,
            from: self.from,
            only: only_zones(key, &self.source.labels).map(|zones| zones.into_iter().map(Arc::from).collect()),
            needs: match kinds::mesh_gateway::is_gateway_route(key.kind(), self.spec) {
                true => self.needs.with(KdsPeerFeatures::GATEWAY_ROUTES),
                false => self.needs,
            },
            hash,
        }))
    }
}

#[cfg(test)]
mod tests;
