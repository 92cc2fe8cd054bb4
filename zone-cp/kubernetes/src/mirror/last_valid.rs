//! Keeps the last valid version of each policy, and of the other objects that users write, so that it survives a restart. This module does no I/O.
//!
//! The API server accepts an invalid object while the webhook is unreachable, and the zone's store is deleted with its Pod. So each valid
//! version is saved in a Secret in the control plane's namespace. There the object's owner cannot forge it, GitOps tools and
//! `kubectl replace` do not remove it, and its inline keys stay secret.
//!
//! Invariants:
//! - A saved version is validated again, under the name and namespace of the invalid object.
//! - A Secret is deleted only after a list has shown that its object is gone.
//! - Saving a version does not change the user's object, so it causes no further write.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine, engine::general_purpose::STANDARD};
use kube::{ResourceExt, api::DynamicObject};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use ursa_model::{Kind, Labels, ResourceOrigin, ownership::can_be_owned};

use crate::{
    objects::{self, ClusterResource, Installation, STORED},
    watch::Update,
};

/// The type of the Secrets, and the label that names the kind of their object.
const LAST_VALID: &str = "ursa.io/last-valid";
/// Annotation that tells people which object a Secret belongs to.
const OBJECT: &str = "ursa.io/object";

/// The parts of an object that decide its resource.
#[derive(Serialize, Deserialize)]
struct Version {
    labels: Labels,
    /// The annotation [`STORED`].
    stored: Option<String>,
    mesh: Value,
    spec: Value,
}

/// An object that exists in the cluster.
struct Entry {
    kind: Kind,
    /// The object as `namespace/name`.
    path: String,
    /// The encoded last valid [`Version`]. With `None`, this process has read none, and leaves the Secret as it is.
    version: Option<String>,
}

/// A pending write of one Secret.
#[derive(Debug)]
pub(super) struct SecretWrite {
    pub(super) name: String,
    /// The Secret to apply, or `None` to delete it.
    pub(super) secret: Option<Value>,
    /// The kind and the `namespace/name` of the object whose version is saved.
    pub(super) object: Option<(Kind, String)>,
}

/// The last valid versions, and the Secrets that hold them. All keys are names of Secrets.
#[derive(Default)]
pub(super) struct LastValid {
    objects: BTreeMap<String, Entry>,
    /// The kind and the encoded version in each Secret of the cluster.
    secrets: BTreeMap<String, (Kind, String)>,
    /// The kinds whose objects have been listed.
    listed: BTreeSet<Kind>,
    has_listed_secrets: bool,
    /// The Secrets that may differ from their object.
    due: BTreeSet<String>,
    writing: BTreeSet<String>,
}

/// Returns the name of an object's Secret. The hash is cryptographic, so that no namespace can choose a name that collides with another's.
fn secret_name(kind: Kind, object: &DynamicObject) -> String {
    let hash = Sha256::digest(format!("{kind}/{}", objects::path(object)));
    let hash: String = hash.iter().take(16).map(|byte| format!("{byte:02x}")).collect();
    format!("ursa-last-valid-{hash}")
}

/// Returns the kind and the encoded version in a Secret, or `None` if it is another Secret.
fn content(secret: &DynamicObject) -> Option<(Kind, String)> {
    let kind = secret.labels().get(LAST_VALID)?.parse().ok()?;
    Some((kind, secret.data["data"]["version"].as_str().unwrap_or_default().to_owned()))
}

impl LastValid {
    /// Applies a watch event of the Secrets in the control plane's namespace.
    pub(super) fn apply_secrets(&mut self, update: &Update<DynamicObject>) {
        match update {
            Update::Listed(all, _) => {
                let ours = all.iter().filter_map(|secret| Some((secret.name_any(), content(secret)?)));
                (self.secrets, self.has_listed_secrets) = (ours.collect(), true);
                self.retry();
            }
            Update::Applied(secret) => {
                if let Some(content) = content(secret) {
                    self.secrets.insert(secret.name_any(), content);
                    self.due.insert(secret.name_any());
                }
            }
            Update::Deleted(secret) => {
                let removed = self.secrets.remove_entry(&secret.name_any());
                self.due.extend(removed.map(|(name, _)| name));
            }
        }
    }

    /// Forgets the objects of a kind that are missing from its list.
    pub(super) fn keep_only(&mut self, kind: Kind, listed: &[DynamicObject]) {
        if can_be_owned(kind) {
            let names: BTreeSet<String> = listed.iter().map(|object| secret_name(kind, object)).collect();
            self.objects.retain(|name, entry| entry.kind != kind || names.contains(name));
            self.listed.insert(kind);
            let of_kind = self.secrets.iter().filter(|(_, (of, _))| *of == kind);
            self.due.extend(of_kind.map(|(name, _)| name.clone()));
        }
    }

    /// Saves a valid object. It skips generated objects and copies from the global control plane, which have another source.
    pub(super) fn remember(&mut self, object: &DynamicObject, resource: &ClusterResource) {
        let (kind, labels) = (resource.put.key.kind(), &resource.put.labels);
        if !can_be_owned(kind) || objects::is_made(labels) || ResourceOrigin::of(labels) == Some(ResourceOrigin::Global) {
            return self.forget(kind, object);
        }
        let version = Version {
            labels: object.labels().clone(),
            stored: object.annotations().get(STORED).cloned(),
            mesh: object.data["mesh"].clone(),
            spec: object.data["spec"].clone(),
        };
        let entry = Entry {
            kind,
            path: objects::path(object),
            version: Some(STANDARD.encode(json!(version).to_string())),
        };
        let name = secret_name(kind, object);
        self.due.insert(name.clone());
        self.objects.insert(name, entry);
    }

    /// Forgets an object that was deleted, or that no longer describes a resource of the zone.
    pub(super) fn forget(&mut self, kind: Kind, object: &DynamicObject) {
        if can_be_owned(kind) {
            let name = secret_name(kind, object);
            self.objects.remove(&name);
            self.due.insert(name);
        }
    }

    /// Returns the resource of an invalid object's last valid version, and keeps that version.
    pub(super) fn recall(&mut self, kind: Kind, object: &DynamicObject, place: &Installation) -> Option<ClusterResource> {
        if !can_be_owned(kind) {
            return None;
        }
        let name = secret_name(kind, object);
        let saved = self.secrets.get(&name).map(|(_, version)| version.clone());
        let entry = self.objects.entry(name).or_insert_with(|| Entry {
            kind,
            path: objects::path(object),
            version: None,
        });
        entry.version = entry.version.take().or(saved);
        let version: Version = serde_json::from_slice(&STANDARD.decode(entry.version.as_ref()?).ok()?).ok()?;
        let mut earlier = object.clone();
        earlier.metadata.labels = Some(version.labels);
        earlier.metadata.annotations = version.stored.map(|stored| [(STORED.to_owned(), stored)].into());
        let fields = [
            ("mesh", version.mesh),
            ("spec", version.spec),
            ("status", object.data["status"].clone()),
        ];
        earlier.data = fields.into_iter().filter(|(_, value)| !value.is_null()).collect();
        objects::read(kind, &earlier, place).ok()?.filter(|read| read.defects.is_empty())
    }

    /// Compares all Secrets again, which repeats the writes that failed.
    pub(super) fn retry(&mut self) {
        self.due.extend(self.objects.keys().chain(self.secrets.keys()).cloned());
    }

    /// Returns the next write. Pass it to [`LastValid::written`] when it has ended.
    pub(super) fn next_write(&mut self) -> Option<SecretWrite> {
        while self.has_listed_secrets {
            let name = self.due.difference(&self.writing).next()?.clone();
            self.due.remove(&name);
            if let Some(write) = self.needed_write(name) {
                self.writing.insert(write.name.clone());
                return Some(write);
            }
        }
        None
    }

    fn needed_write(&self, name: String) -> Option<SecretWrite> {
        let saved = self.secrets.get(&name);
        let Some(Entry { kind, path, version }) = self.objects.get(&name) else {
            return saved.filter(|(kind, _)| self.listed.contains(kind)).map(|_| SecretWrite {
                name,
                secret: None,
                object: None,
            });
        };
        let version = version
            .as_ref()
            .filter(|version| saved.is_none_or(|(_, saved)| saved != *version))?;
        let metadata = json!({"name": name, "labels": {LAST_VALID: kind.name()}, "annotations": {OBJECT: path}});
        Some(SecretWrite {
            secret: Some(
                json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": LAST_VALID, "data": {"version": version}}),
            ),
            object: Some((*kind, path.clone())),
            name,
        })
    }

    /// Records the end of a write. A failed write waits for [`LastValid::retry`].
    pub(super) fn written(&mut self, write: SecretWrite, has_succeeded: bool) {
        self.writing.remove(&write.name);
        if has_succeeded {
            let version = write.secret.as_ref().and_then(|secret| secret["data"]["version"].as_str());
            match write.object.zip(version) {
                Some(((kind, _), version)) => self.secrets.insert(write.name, (kind, version.to_owned())),
                None => self.secrets.remove(&write.name),
            };
        }
    }
}
