//! The resources in a zone's recovery kit: what only this zone has, and what nothing would generate again.
//!
//! The kit has no Secret but the lists of revoked tokens and the public halves of the zone's keys of proxy tokens. So neither these keys
//! nor the key of a mesh's CA leave the zone. It has copies of the Meshes, because they own the other resources.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_backend::{keys, proxy_key::ProxyTokenKey};
use ursa_model::{Kind, Labels, Resource, ResourceKey, Timestamp, labels::KDS_SYNC};
use ursa_pki::TrustBundle;
use ursa_state::{PutOp, Revision, StoreView, WriteOp, WritePrecondition};
use ursa_sync::MAX_KIT_BYTES;

use crate::derive::origin::{is_own, is_transient};

/// The end of the name of the Secret with a generated CA's certificate.
const CERTIFICATE: &str = "-root-ca";
/// The ends of the names of all Secrets of a generated CA, with those of a rotation.
const CA_SECRETS: [&str; 5] = [CERTIFICATE, "-root-ca-next", "-root-ca-old", "-private-key", "-private-key-next"];

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Kit {
    /// Whether the kit has all own resources. Otherwise they were too many.
    is_complete: bool,
    /// Whether the kit had no room for revoked tokens, or for policies of which the global control plane has no copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lacks_protections: bool,
    resources: Vec<Item>,
    /// The global control plane's copies of the zone's resources. It adds them to a kit that is not complete.
    #[serde(default, skip_serializing)]
    copies: Option<Vec<Item>>,
}

/// How much of the zone's own resources a kit has, from most to least.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Extent {
    All,
    /// All resources of which the global control plane has no copy.
    Unique,
    /// Only the unique resources without which the zone would allow more.
    Protections,
    /// Only the Meshes and the MeshTrusts.
    Roots,
}

impl Extent {
    /// Returns the last extent that still has this resource.
    fn of(resource: &Resource) -> Self {
        let kind = resource.kind();
        let protects = kind.descriptor().policy.is_some() || kind == Kind::MeshIdentity;
        let is_synced = kind.descriptor().flags.provided_by_zone() && resource.label(KDS_SYNC) != Some("disabled");
        match kind {
            Kind::Mesh | Kind::MeshTrust => Self::Roots,
            Kind::Secret | Kind::GlobalSecret => Self::Protections,
            _ if is_synced && (protects || matches!(kind, Kind::MeshService | Kind::MeshExternalService)) => Self::All,
            _ if protects => Self::Protections,
            _ => Self::Unique,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Item {
    key: ResourceKey,
    labels: Labels,
    spec: Value,
    status: Option<Value>,
    owner: Option<ResourceKey>,
}

fn belongs(resource: &Resource) -> bool {
    match resource.kind() {
        Kind::Mesh => true,
        Kind::Config | Kind::Zone => false,
        Kind::Secret | Kind::GlobalSecret => {
            is_own(resource) && (keys::is_revocation_list(&resource.key) || ProxyTokenKey::of(resource).is_some())
        }
        _ => is_own(resource) && !is_transient(resource),
    }
}

/// Returns a resource as the kit has it: of a key of proxy tokens only the public half, and nothing if that key is unreadable.
fn saved_form(resource: &Arc<Resource>) -> Option<Arc<Resource>> {
    match ProxyTokenKey::of(resource) {
        Some(key) => key.public_half().map(Arc::new),
        None => Some(resource.clone()),
    }
}

/// Whether a kit of this extent may have changed after `revision`.
pub(super) fn changed_since(view: &StoreView, revision: Revision, extent: Extent) -> bool {
    let Ok(revisions) = view.changes_since(revision) else { return true };
    let changes = revisions.flat_map(|revision| &revision.changes);
    changes
        .flat_map(|change| change.before.iter().chain(&change.after))
        .any(|resource| Extent::of(resource) >= extent && belongs(resource))
}

/// Splits operations into changesets that the store accepts, in their order. The last one is the fullest.
pub(super) fn batches(mut ops: Vec<WriteOp>) -> Vec<Vec<WriteOp>> {
    let mut batches = Vec::new();
    while !ops.is_empty() {
        let mut bytes = 0;
        let first = ops.iter().rposition(|op| {
            if let WriteOp::Put(put) = op {
                bytes += serde_json::to_vec(&(&put.labels, &put.spec)).map_or(0, |text| text.len());
            }
            bytes > MAX_KIT_BYTES
        });
        batches.insert(0, ops.split_off(first.unwrap_or(0)));
    }
    batches
}

/// Returns each certificate in these texts, in one spelling.
fn certificates<'a>(pems: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let bundles = pems.into_iter().filter_map(|pem| TrustBundle::parse(pem).ok());
    bundles
        .flat_map(|bundle| Vec::from_iter(bundle.certificates().iter().map(|one| one.to_pem())))
        .collect()
}

fn roots_of(trust: &Value) -> BTreeSet<String> {
    let bundles = trust["caBundles"].as_array().into_iter().flatten();
    certificates(bundles.filter_map(|bundle| bundle["pem"]["value"].as_str()))
}

fn certificates_in(secret: &Resource) -> BTreeSet<String> {
    certificates([&*String::from_utf8_lossy(&keys::content(secret))])
}

impl Kit {
    /// Returns the encoded kit of a store, and the extent that had room in it.
    pub(super) fn encode(view: &StoreView) -> (Vec<u8>, Extent) {
        let item = |resource: Arc<Resource>| Item {
            key: resource.key.clone(),
            labels: resource.labels.clone(),
            spec: resource.spec.to_value(),
            status: resource.status_value(),
            owner: resource.owner.clone(),
        };
        let encode = |extent: Extent| {
            let is_wanted = |resource: &Resource| Extent::of(resource) >= extent;
            // Stop one item after the limit, because that kit will be refused anyway.
            let mut bytes = 0;
            let has_room = |item: &Item| {
                let before = bytes;
                bytes += serde_json::to_vec(item).map_or(0, |text| text.len());
                before <= MAX_KIT_BYTES || extent == Extent::Roots
            };
            let resources = view
                .iter()
                .filter(|resource| is_wanted(resource) && belongs(resource))
                .filter_map(saved_form)
                .map(item)
                .take_while(has_room)
                .collect();
            let kit = Self {
                is_complete: extent == Extent::All,
                lacks_protections: extent == Extent::Roots,
                resources,
                copies: None,
            };
            (serde_json::to_vec(&kit).unwrap_or_default(), extent)
        };
        let mut kits = [Extent::All, Extent::Unique, Extent::Protections].into_iter().map(encode);
        kits.find(|(bytes, _)| bytes.len() <= MAX_KIT_BYTES)
            .unwrap_or_else(|| encode(Extent::Roots))
    }

    /// Whether a zone that has nothing but this kit may allow what it has denied before.
    pub(super) fn loses_protections(&self) -> bool {
        self.lacks_protections || !(self.is_complete || self.is_empty() || self.copies.is_some())
    }

    pub(super) fn decode(bytes: &[u8]) -> serde_json::Result<Self> {
        if bytes.is_empty() {
            Ok(Self::default())
        } else {
            serde_json::from_slice(bytes)
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.resources.is_empty()
    }

    /// Returns the operations that give the store the kit's state, and the roots whose keys the store lacks. `changed` is the time of the
    /// kit's last change. A stored resource that is newer stays.
    pub(super) fn merge(mut self, view: &StoreView, changed: Timestamp) -> (Vec<WriteOp>, Vec<String>) {
        let was_left_out = |copy: &Item| {
            let resource = Resource::unstored(copy.key.clone(), copy.labels.clone(), Value::Null);
            belongs(&resource) && Extent::of(&resource) == Extent::All
        };
        self.resources.extend(self.copies.take().into_iter().flatten().filter(was_left_out));
        let is_older = |stored: &Resource| stored.kind() != Kind::Mesh && stored.modified < changed && belongs(stored);
        let in_kit: BTreeSet<&ResourceKey> = self.resources.iter().map(|item| &item.key).collect();
        let deleted = view
            .iter()
            .filter(|stored| self.is_complete && is_older(stored) && saved_form(stored).is_some_and(|saved| !in_kit.contains(&saved.key)));
        let mut deleted: BTreeSet<ResourceKey> = deleted.map(|stored| stored.key.clone()).collect();
        let own_keys = view
            .list(Kind::Secret)
            .filter_map(|secret| ProxyTokenKey::of(secret).filter(|key| !key.is_global())?.public_half());
        let own_keys: BTreeSet<ResourceKey> = own_keys.map(|half| half.key).collect();
        self.resources.retain(|item| !own_keys.contains(&item.key));
        self.resources
            .retain(|item| view.get(&item.key).is_none_or(|stored| is_older(stored)));
        // Identities and their roots come last, so that they are stored together.
        self.resources.sort_by_key(|item| {
            (
                item.key.kind() != Kind::Mesh,
                matches!(item.key.kind(), Kind::MeshIdentity | Kind::MeshTrust),
            )
        });

        let trusts = || self.resources.iter().filter(|item| item.key.kind() == Kind::MeshTrust);
        let mut lost: BTreeSet<String> = trusts().flat_map(|trust| roots_of(&trust.spec)).collect();
        let before = trusts()
            .filter_map(|trust| view.get(&trust.key))
            .flat_map(|stored| roots_of(&stored.spec.value()));
        let retired: BTreeSet<String> = before.filter(|root| !lost.contains(root)).collect();
        // A CA that a rotation has retired since the backup must not issue certificates again.
        for secret in view.list(Kind::Secret).filter(|secret| is_own(secret)) {
            let Some(identity) = secret.name().strip_suffix(CERTIFICATE) else {
                continue;
            };
            let keys = CA_SECRETS
                .iter()
                .filter_map(|end| secret.key.renamed(&format!("{identity}{end}")).ok());
            let stored = keys.filter_map(|key| view.get(&key));
            match certificates_in(secret).is_disjoint(&retired) {
                true => stored
                    .flat_map(|secret| certificates_in(secret))
                    .for_each(|kept| drop(lost.take(&kept))),
                false => deleted.extend(stored.map(|secret| secret.key.clone())),
            }
        }
        let put = |Item {
                       key,
                       labels,
                       spec,
                       status,
                       owner,
                   }| {
            WriteOp::Put(PutOp {
                key,
                labels,
                spec,
                status,
                owner,
                expect: WritePrecondition::Any,
            })
        };
        let ops = self.resources.into_iter().map(put).chain(deleted.into_iter().map(WriteOp::delete));
        (ops.collect(), lost.into_iter().collect())
    }
}
