//! The resources in a zone's recovery kit: what only this zone has, and what nothing would generate again.
//!
//! The kit has no Secret but the lists of revoked tokens, so the key of a mesh's CA never leaves the zone. It has copies of the Meshes,
//! because they own the other resources.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ursa_backend::keys;
use ursa_model::{Kind, Labels, Resource, ResourceKey, Timestamp};
use ursa_pki::Bundle;
use ursa_state::{Expect, Op, Put, Revision, View};
use ursa_sync::MAX_KIT_BYTES;

use crate::derive::origin::{is_own, is_transient};

/// The end of the name of the Secret with a generated CA's certificate.
const CERTIFICATE: &str = "-root-ca";
/// The ends of the names of all Secrets of a generated CA, with those of a rotation.
const CA_SECRETS: [&str; 5] = [CERTIFICATE, "-root-ca-next", "-root-ca-old", "-private-key", "-private-key-next"];

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Kit {
    /// Whether the kit has all own resources. Otherwise they were too many, and it has only the Meshes and the MeshTrusts.
    is_complete: bool,
    resources: Vec<Item>,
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
        Kind::Secret | Kind::GlobalSecret => is_own(resource) && keys::is_revocation_list(&resource.key),
        _ => is_own(resource) && !is_transient(resource),
    }
}

/// Whether the kit may have changed after `revision`.
pub(super) fn changed_since(view: &View, revision: Revision) -> bool {
    let Ok(revisions) = view.changes_since(revision) else { return true };
    let changes = revisions.flat_map(|revision| &revision.changes);
    changes
        .flat_map(|change| change.before.iter().chain(&change.after))
        .any(|resource| belongs(resource))
}

/// Returns each certificate in these texts, in one spelling.
fn certificates<'a>(pems: impl IntoIterator<Item = &'a str>) -> BTreeSet<String> {
    let bundles = pems.into_iter().filter_map(|pem| Bundle::parse(pem).ok());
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
    /// Returns the encoded kit of a store, and whether it is complete.
    pub(super) fn encode(view: &View) -> (Vec<u8>, bool) {
        let item = |resource: &Arc<Resource>| Item {
            key: resource.key.clone(),
            labels: resource.labels.clone(),
            spec: resource.spec.to_value(),
            status: resource.status.clone(),
            owner: resource.owner.clone(),
        };
        let encode = |is_complete: bool| {
            let is_wanted = |resource: &Resource| is_complete || matches!(resource.kind(), Kind::Mesh | Kind::MeshTrust);
            let resources = view
                .iter()
                .filter(|resource| is_wanted(resource) && belongs(resource))
                .map(item)
                .collect();
            serde_json::to_vec(&Self { is_complete, resources }).unwrap_or_default()
        };
        match encode(true) {
            all if all.len() <= MAX_KIT_BYTES => (all, true),
            _ => (encode(false), false),
        }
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
    pub(super) fn merge(mut self, view: &View, changed: Timestamp) -> (Vec<Op>, Vec<String>) {
        let is_older = |stored: &Resource| stored.kind() != Kind::Mesh && stored.modified < changed && belongs(stored);
        let in_kit: BTreeSet<&ResourceKey> = self.resources.iter().map(|item| &item.key).collect();
        let deleted = view
            .iter()
            .filter(|stored| self.is_complete && is_older(stored) && !in_kit.contains(&stored.key));
        let mut deleted: BTreeSet<ResourceKey> = deleted.map(|stored| stored.key.clone()).collect();
        self.resources
            .retain(|item| view.get(&item.key).is_none_or(|stored| is_older(stored)));
        self.resources.sort_by_key(|item| item.key.kind() != Kind::Mesh);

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
            Op::Put(Put {
                key,
                labels,
                spec,
                status,
                owner,
                expect: Expect::Any,
            })
        };
        let ops = self.resources.into_iter().map(put).chain(deleted.into_iter().map(Op::delete));
        (ops.collect(), lost.into_iter().collect())
    }
}
