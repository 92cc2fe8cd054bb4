//! The commands of the replicated log, and their results.

use std::{fmt, str::FromStr, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use serde_json::{Map, Value};
use ursa_model::{Labels, Resource, ResourceKey, Timestamp};

use crate::tagged::tag_first;

/// A revision of this store: a Raft log index plus a base offset. Each changeset that changes something gets a higher revision. Revisions
/// can be compared only if they have the same [`HistoryId`].
pub type Revision = u64;

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = ParseHexIdError;

            fn from_str(s: &str) -> Result<Self, ParseHexIdError> {
                if s.len() != 32 || !s.bytes().all(|c| c.is_ascii_hexdigit()) {
                    return Err(ParseHexIdError($what));
                }
                u128::from_str_radix(s, 16).map(Self).map_err(|_| ParseHexIdError($what))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                s.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                String::deserialize(d)?.parse().map_err(D::Error::custom)
            }
        }
    };
}

/// The error for a text that is not an id of 32 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a {0} id (32 hexadecimal digits)")]
pub struct ParseHexIdError(&'static str);

id128! {
    /// Identifies a store's sequence of revisions (its history). A store gets a new ID when it is restored from a backup or recovered, so
    /// that old and new revision numbers are not confused.
    HistoryId, "history"
}
id128! {
    /// The idempotency key of a write request. The node that proposes the write chooses it. A retry with the same ID gets the result of the
    /// first attempt.
    RequestId, "request"
}

/// A revision of the global control plane's store, as a zone records it. It is a separate type, so that it cannot be confused with the zone's own
/// [`Revision`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GlobalRevision {
    pub history: HistoryId,
    pub revision: u64,
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", remote = "Self")]
pub enum StoreCommand {
    /// The first entry of a store, which sets its history id. Later `Init` entries change nothing.
    Init {
        history: HistoryId,
    },
    Change(Changeset),
    /// Forget history below this revision.
    Compact {
        floor: Revision,
    },
    /// Raise the feature level. A level below the current one changes nothing.
    RaiseFeatureLevel {
        level: u32,
    },
}

tag_first!(StoreCommand, "command", Change(Changeset) = "change");

/// What happens to a changeset when one of its ops is refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangesetMode {
    /// A refused op rejects the whole changeset. API writes use this.
    #[default]
    Atomic,
    /// A refused op is skipped and reported, and the others are applied. Zone sync uses this.
    Each,
    /// Like [`ChangesetMode::Each`], but the first op is a precondition: if it is refused, the whole changeset is rejected.
    Guarded,
}

/// Puts and deletes that are committed together as one revision. The node that proposes the changeset sets `id` and `at`, once.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Changeset {
    pub id: RequestId,
    pub at: Timestamp,
    #[serde(default)]
    pub mode: ChangesetMode,
    pub ops: Vec<WriteOp>,
    /// Set only in a zone's store: the revision of the global control plane up to which the zone has stored all changes once this changeset
    /// is applied. It advances [`crate::StoreView::global`] even when `ops` is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub global: Option<GlobalRevision>,
    /// The user who requested the change, for the audit trail. Empty for the control plane itself.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub actor: String,
    /// For each op, in order: the creation time of the resource, if the op creates it and that time is not `at`. Only a zone in Kubernetes
    /// sets it, when it restores resources from their objects. Its store has one node, so the field needs no feature level.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub created: Vec<Option<Timestamp>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", remote = "Self")]
pub enum WriteOp {
    Put(PutOp),
    Delete {
        key: ResourceKey,
        #[serde(default)]
        expect: WritePrecondition,
    },
}

tag_first!(WriteOp, "op", Put(PutOp) = "put");

/// Splits ops into batches of about `max_bytes` each, in order, so that the changes of a large zone fit into log entries. A single op may exceed
/// `max_bytes`.
pub fn pieces(ops: impl IntoIterator<Item = WriteOp>, max_bytes: usize) -> Vec<Vec<WriteOp>> {
    let mut out: Vec<Vec<WriteOp>> = Vec::new();
    let mut size = usize::MAX;
    for op in ops {
        let cost = op.cost();
        if size.saturating_add(cost) > max_bytes {
            out.push(Vec::new());
            size = 0;
        }
        size += cost;
        if let Some(last) = out.last_mut() {
            last.push(op);
        }
    }
    out
}

/// Creates or replaces a resource. The caller must normalize the spec first, because `apply` detects a change by plain equality with the
/// stored spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PutOp {
    pub key: ResourceKey,
    #[serde(default)]
    pub labels: Labels,
    pub spec: Value,
    /// The new status. `None` keeps the stored status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<Value>,
    /// The owner of the resource. Deleting the owner also deletes the resource. The owner must exist before the changeset, or an earlier op
    /// of the changeset must create it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<ResourceKey>,
    #[serde(default)]
    pub expect: WritePrecondition,
}

/// A precondition of a put or delete, checked against the resource that the operation writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WritePrecondition {
    #[default]
    Any,
    /// The resource must not exist.
    Absent,
    /// The resource must exist.
    Present,
    /// The resource must exist with this version.
    Version(u64),
}

/// Why an op was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum WriteOpError {
    #[error("{0} already exists")]
    Exists(ResourceKey),
    #[error("{0} does not exist")]
    Missing(ResourceKey),
    #[error("{key} has version {have}, not {want}")]
    Conflict { key: ResourceKey, have: u64, want: u64 },
    #[error("the owner {0} does not exist")]
    OwnerMissing(ResourceKey),
    #[error("{0} cannot own itself")]
    OwnerCycle(ResourceKey),
}

/// The result of one op.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteOpResult {
    Created,
    Updated,
    /// The content was the same, or the resource to delete did not exist; nothing was recorded.
    Unchanged,
    /// The number of deleted resources, including the one that the op names.
    Deleted(usize),
    Refused(WriteOpError),
}

/// The outcome of a command. It is the same on all replicas, and for every retry with the same request id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyOutcome {
    /// The store's revision after the changeset. It is unchanged if the changeset changed nothing.
    pub revision: Revision,
    /// The result of each op, in the order of the ops.
    pub results: Vec<WriteOpResult>,
    /// Set if the whole changeset was rejected and nothing changed: the index of the refused op, and the reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected: Option<(usize, WriteOpError)>,
}

/// The change of one resource: its key, and its values before and after.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResourceChange {
    pub key: ResourceKey,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Arc<Resource>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Arc<Resource>>,
}

impl ResourceChange {
    /// Whether a MeshService differs only in the list and the counts of its instances, as it does after each new Pod.
    pub fn is_of_instances(&self) -> bool {
        let (Some(before), Some(after), ursa_model::Kind::MeshService) = (&self.before, &self.after, self.key.kind()) else {
            return false;
        };
        let [old_labels, labels] = [before, after].map(|one| one.labels.iter().filter(|(key, _)| !ursa_model::instances::is_label(key)));
        let status = |one: &Resource| {
            let fields: Map<String, Value> = one.status().unwrap_or_default();
            fields.into_iter().filter(|(key, _)| key != "dataplaneProxies")
        };
        before.created == after.created && before.spec == after.spec && old_labels.eq(labels) && status(before).eq(status(after))
    }
}

/// Everything that one revision changed, at most once per key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RevisionChanges {
    pub revision: Revision,
    pub at: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub global: Option<GlobalRevision>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub actor: String,
    pub changes: Vec<ResourceChange>,
}

impl Changeset {
    /// Creates a changeset whose ops are applied all or not at all.
    pub fn atomic(id: RequestId, at: Timestamp, ops: Vec<WriteOp>) -> Self {
        Self {
            id,
            at,
            mode: ChangesetMode::Atomic,
            ops,
            ..Self::default()
        }
    }

    /// Creates a changeset whose ops succeed or fail independently.
    pub fn each(id: RequestId, at: Timestamp, ops: Vec<WriteOp>) -> Self {
        Self {
            id,
            at,
            mode: ChangesetMode::Each,
            ops,
            ..Self::default()
        }
    }
}

impl WriteOp {
    /// Estimates the op's size in the log, in bytes.
    fn cost(&self) -> usize {
        const FRAME: usize = 128;
        let key = self.key();
        let names = key.mesh().len() + key.name().len() + FRAME;
        match self {
            Self::Delete { .. } => names,
            Self::Put(put) => {
                let labels: usize = put.labels.iter().map(|(k, v)| k.len() + v.len() + 8).sum();
                let json = |v: &Value| serde_json::to_vec(v).map_or(0, |b| b.len());
                names + labels + json(&put.spec) + put.status.as_ref().map_or(0, json)
            }
        }
    }

    pub fn key(&self) -> &ResourceKey {
        match self {
            Self::Put(put) => &put.key,
            Self::Delete { key, .. } => key,
        }
    }

    /// An unconditional delete.
    pub fn delete(key: ResourceKey) -> Self {
        Self::Delete {
            key,
            expect: WritePrecondition::Any,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use ursa_model::{Kind, Labels};

    use super::*;

    #[test]
    fn change_is_instance_only_if_just_list_and_counts_differ() {
        let key = ResourceKey::new(Kind::MeshService, "default", "web").unwrap();
        let is_of_instances = |label: &str, spec: Value, status: Value| {
            let before = Resource::unstored(key.clone(), Labels::new(), json!({}));
            let mut after = Resource::unstored(key.clone(), Labels::from([(label.to_owned(), "abc".to_owned())]), spec);
            after.status = Some(status.into());
            ResourceChange {
                key: key.clone(),
                before: Some(before.into()),
                after: Some(after.into()),
            }
            .is_of_instances()
        };
        assert!(is_of_instances(
            "ursa.io/instances",
            json!({}),
            json!({"dataplaneProxies": {"total": 2}})
        ));
        assert!(!is_of_instances("team", json!({}), json!({})));
        assert!(!is_of_instances("ursa.io/instances", json!({"state": "Available"}), json!({})));
        assert!(!is_of_instances("ursa.io/instances", json!({}), json!({"vips": []})));
    }
}
