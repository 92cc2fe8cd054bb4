//! Collects the changes that were received but are not stored yet: the newest state of each resource, and the ACKs and NACKs that are due. A
//! later response replaces an earlier one. Within a response, an upsert replaces a removal.

use std::collections::{BTreeMap, BTreeSet};

use ursa_model::{Kind, ResourceKey, wire::IncomingResource};
use ursa_state::GlobalRevision;

use crate::{PROGRESS_TYPE_URL, digest::ResourceHash};

/// Bytes of overhead that each response, resource and removal adds to the size of the changes that wait to be stored.
pub(super) const COST: usize = 256;

/// Maximum number of resources that one NACK names.
const MAX_NAMED: usize = 256;
/// Maximum length of the reason for one resource in a NACK.
const MAX_REASON: usize = 512;

/// A received resource, valid and with the labels it will be stored with.
#[derive(Clone, Debug)]
pub(super) struct Upsert {
    pub(super) incoming: IncomingResource,
    pub(super) wire_name: String,
    /// The response that contained this resource, as an index into the list of ACKs and NACKs to send (`Pending::answers`).
    pub(super) answer: usize,
    /// The revision of the backup from which the peer has restored the resource, if it has not changed since.
    pub(super) backup: Option<GlobalRevision>,
}

/// The ACK or NACK that is due for one response.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub(super) type_url: String,
    pub(super) nonce: String,
    /// Whether the response is the first part of a complete set of its kind, and not an incremental update.
    pub(super) full: bool,
    /// The wire names of the resources that the response removed, and of the upserts that could be decoded.
    pub(super) named: Vec<String>,
    /// The wire name of each refused resource, with the reason.
    pub(super) refused: Vec<(String, String)>,
    /// The wire name of each upsert in the response, by key. A NACK needs these names if the store rejects a resource. They are filled in
    /// when the batch is built.
    pub(super) keys: BTreeMap<ResourceKey, String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct OfKind {
    /// Whether a complete set was received. Stored resources that are missing from it are to be deleted.
    pub(super) full: bool,
    pub(super) upserts: BTreeMap<ResourceKey, Upsert>,
    pub(super) removals: BTreeSet<ResourceKey>,
    /// Refused resources. Their stored copies are neither changed nor deleted.
    pub(super) kept: BTreeSet<ResourceKey>,
    /// The versions from a backup that the operator has accepted.
    pub(super) accepted: Vec<IncomingResource>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Pending {
    pub(super) kinds: BTreeMap<Kind, OfKind>,
    pub(super) answers: Vec<Answer>,
    /// The peer's revision up to which all changes have been received. It comes from a progress marker.
    pub(super) global: Option<GlobalRevision>,
    /// The peer's digests by kind, from a progress marker. The local digests must match them once these changes are stored.
    pub(super) digests: BTreeMap<Kind, ResourceHash>,
    pub(super) bytes: usize,
}

impl Pending {
    pub(super) fn of_response(kind: Kind, full: bool, nonce: String) -> Self {
        let bytes = COST + nonce.len();
        let answer = Answer {
            type_url: kind.name().to_owned(),
            nonce,
            full,
            named: Vec::new(),
            refused: Vec::new(),
            keys: BTreeMap::new(),
        };
        Self {
            kinds: BTreeMap::from([(kind, OfKind { full, ..OfKind::default() })]),
            answers: vec![answer],
            bytes,
            ..Self::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.answers.is_empty() && self.kinds.is_empty()
    }

    pub(super) fn upsert(&mut self, upsert: Upsert) {
        let key = upsert.incoming.key.clone();
        let of_kind = self.kinds.entry(key.kind()).or_default();
        of_kind.removals.remove(&key);
        of_kind.kept.remove(&key);
        of_kind.upserts.insert(key, upsert);
    }

    /// Records that the response upserted or removed this resource.
    pub(super) fn names(&mut self, wire_name: String) {
        if let Some(answer) = self.answers.last_mut() {
            answer.named.push(wire_name);
        }
    }

    pub(super) fn remove(&mut self, key: ResourceKey) {
        self.kinds.entry(key.kind()).or_default().removals.insert(key);
    }

    /// Records that the operator accepts the version of a resource that the peer has restored from a backup.
    pub(super) fn accept(&mut self, incoming: IncomingResource) {
        self.kinds.entry(incoming.key.kind()).or_default().accepted.push(incoming);
    }

    pub(super) fn refuse(&mut self, key: Option<ResourceKey>, wire_name: String, reason: String) {
        if let Some(key) = key {
            let of_kind = self.kinds.entry(key.kind()).or_default();
            of_kind.removals.remove(&key);
            of_kind.upserts.remove(&key);
            of_kind.kept.insert(key);
        }
        if let Some(answer) = self.answers.last_mut() {
            answer.refused.push((wire_name, reason));
        }
    }

    /// Whether the peer has upserted or removed the resource, or sent a version that was refused.
    pub(super) fn mentions(&self, key: &ResourceKey) -> bool {
        self.kinds
            .get(&key.kind())
            .is_some_and(|k| k.upserts.contains_key(key) || k.removals.contains(key) || k.kept.contains(key))
    }

    /// Records a progress marker, which says that all changes up to revision `at` have been received.
    pub(super) fn mark(&mut self, at: GlobalRevision, nonce: String, digests: BTreeMap<Kind, ResourceHash>) {
        self.global = Some(at);
        self.digests = digests;
        self.bytes += COST + nonce.len();
        self.answers.push(Answer {
            type_url: PROGRESS_TYPE_URL.to_owned(),
            nonce,
            full: false,
            named: Vec::new(),
            refused: Vec::new(),
            keys: BTreeMap::new(),
        });
    }

    /// Merges changes that arrived later into these.
    pub(super) fn append(&mut self, later: Self) {
        let offset = self.answers.len();
        for (kind, new) in later.kinds {
            let old = self.kinds.entry(kind).or_default();
            old.full |= new.full;
            if new.full {
                // A complete set replaces all upserts that were received before it.
                old.upserts.clear();
                old.kept.clear();
            }
            for key in new.removals {
                old.upserts.remove(&key);
                old.kept.remove(&key);
                old.removals.insert(key);
            }
            for (key, mut upsert) in new.upserts {
                old.removals.remove(&key);
                old.kept.remove(&key);
                upsert.answer += offset;
                old.upserts.insert(key, upsert);
            }
            // If a later response has an invalid version of a resource, the valid version from an earlier response is still stored.
            old.kept.extend(new.kept);
        }
        self.answers.extend(later.answers);
        if later.global.is_some() {
            self.global = later.global;
            self.digests = later.digests;
        }
        self.bytes += later.bytes;
    }
}

/// Builds the text of a NACK, `user error: <name>: <reason>; ...`, with the wire name of each refused resource. Kuma uses that prefix for
/// errors that are the sender's fault.
pub(super) fn nack_text(refused: &[(String, String)]) -> String {
    let named: Vec<String> = refused
        .iter()
        .take(MAX_NAMED)
        .map(|(name, reason)| format!("{name}: {}", reason.chars().take(MAX_REASON).collect::<String>()))
        .collect();
    let more = refused.len().saturating_sub(MAX_NAMED);
    let more = if more > 0 { format!("; and {more} more") } else { String::new() };
    format!("user error: {}{more}", named.join("; "))
}
