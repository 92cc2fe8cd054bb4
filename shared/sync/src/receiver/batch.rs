//! Turns the changes that were received from a peer into operations on the durable store, updates of the in-memory (observed) resources,
//! and pending deletions.
//!
//! The result is a [`KdsReceivedBatch`], which is computed without I/O. It touches only resources that belong to the peer. Upserts come first and
//! deletions last. Resources that are already stored unchanged are left out. A version that fails [`validation`] is refused, and the
//! stored version stays.
//!
//! **Resources that are missing from a first set**, the complete set of a kind with which a stream begins. They are deleted at once if the
//! peer is *proven* to have lost no data: its store has the same history id as before, and its revision did not decrease. An unmodified
//! Kuma peer, a global restored from a backup, or a zone that lost its disk is not proven. Deletions for such a peer stay pending and are
//! reported.
//!
//! A pending deletion is cancelled if the peer sends the resource again. It is carried out when the peer deletes the resource by name, or
//! when the resource is also missing from the initial sync of a peer that has provably lost no data. Most pending deletions are also
//! carried out after a grace period: 60 s at the global, and 10 min in a zone. The operator must confirm deletions of the kinds in
//! `ROOT_KINDS`, and deletions of more than a fifth of a kind's resources. In a zone, the operator must also confirm all deletions if the
//! global's history id has changed.
//!
//! **Resources from a backup** ([`crate::restored`]). A zone that is ahead of the backup does not store such a resource if it differs from
//! its own copy, or if it has none. The difference counts as a pending deletion, whose confirmation stores the backup's version.
//!
//! While any deletion is pending, the receiver assumes that the peer may have lost data, on this stream and on later ones. The zone's
//! recorded global revision does not advance, and no stream resumes. Kinds that are kept only in memory (the observed tier) have no pending
//! deletions, because the set that the zone sends always replaces them. The property test is
//! `nothing_is_deleted_early_or_after_it_was_resent`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use ursa_backend::validation;
use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::{StorageTier, mesh_trust::MeshTrust},
    labels::DISPLAY_NAME,
    wire::IncomingResource,
};
use ursa_state::{GlobalRevision, HistoryId, PutOp, ResourceCatalog, WriteOp, WritePrecondition, observed::ObservedStateChange, pieces};

use super::pending::{OfKind, Pending, Upsert};
use crate::{
    restored,
    scope::{KEPT_PREFIX, KdsReceiverRole},
};

/// Kinds whose resources are never deleted just because a grace period has ended. This applies when such a resource is missing from the
/// initial sync of a peer that may have lost data.
const ROOT_KINDS: [Kind; 4] = [Kind::Mesh, Kind::MeshIdentity, Kind::MeshTrust, Kind::Secret];
/// Limit for automatic deletions. If the initial sync of a peer that may have lost data lacks more than one fifth of a kind's stored
/// resources, the operator must confirm the deletions.
const HOLD_FRACTION: usize = 5;

/// The event that a pending deletion waits for. The deletion is cancelled if the peer sends the resource again before that event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionHoldReason {
    /// The deletion is carried out when the grace period ends.
    Grace,
    /// The deletion is carried out when the operator confirms it. It is also carried out when the peer reconnects and proves that it has
    /// lost no data: its history id is unchanged, and its revision has not decreased.
    Operator,
    /// The deletion is carried out only when the operator confirms it, because the peer's store has a different history id than before. An
    /// unchanged cluster id proves nothing here, because a global that is restored from a backup keeps its cluster id.
    OtherHistory,
}

/// Pending deletions of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingDeletions {
    pub keys: Vec<ResourceKey>,
    pub wait: DeletionHoldReason,
    /// The versions from a backup, for those keys whose confirmation stores a resource.
    pub from_backup: BTreeMap<ResourceKey, IncomingResource>,
}

impl PendingDeletions {
    pub fn new(keys: Vec<ResourceKey>, wait: DeletionHoldReason) -> Self {
        let from_backup = BTreeMap::new();
        Self { keys, wait, from_backup }
    }
}

/// The changes to store for one or more responses of the peer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KdsReceivedBatch {
    /// Operations on the durable store: first the upserts, then the deletions.
    pub ops: Vec<WriteOp>,
    pub observations: Vec<ObservedStateChange>,
    /// In a zone: the global's revision to record with this batch, if it is new. While deletions are pending, it may be a placeholder with
    /// an invalid history id. The next stream then also assumes that the global may have lost data.
    pub global: Option<GlobalRevision>,
    /// The revision of the peer's store up to which all changes are stored once this batch is stored. It is set only if the peer sends
    /// progress markers and no deletion is pending.
    pub peer: Option<GlobalRevision>,
    /// The pending deletions, for each kind whose initial complete set of resources is in this batch.
    pub deletions: BTreeMap<Kind, PendingDeletions>,
    /// The keys of the resources that the peer sent or removed in these responses.
    pub mentioned: BTreeSet<ResourceKey>,
}

impl KdsReceivedBatch {
    /// Whether there is nothing to store.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.observations.is_empty() && self.global.is_none()
    }

    /// Splits the ops into parts of about `max_bytes`, see [`pieces`].
    pub fn pieces(&self, max_bytes: usize) -> Vec<Vec<WriteOp>> {
        pieces(self.ops.iter().cloned(), max_bytes)
    }
}

/// Builds the batch to store from the received changes in `pending`. It also records in `pending` which resources this end rejects, and
/// which response contained each resource.
pub(super) fn build(
    pending: &mut Pending,
    site: &KdsReceiverRole,
    catalog: &ResourceCatalog,
    known: Option<GlobalRevision>,
) -> KdsReceivedBatch {
    let trusted = match (known, pending.global) {
        (Some(known), Some(at)) => known.history == at.history && at.revision >= known.revision,
        _ => false,
    };
    // A global that was restored from a backup or recovered lacks the resources that were created after the backup. The zone must not
    // delete those resources when a grace period ends.
    let other = match (site, known, pending.global) {
        (KdsReceiverRole::Zone, Some(known), Some(at)) => known.history != at.history && known.history != HistoryId::default(),
        _ => false,
    };
    let news = pending
        .global
        .filter(|at| matches!(site, KdsReceiverRole::Zone) && catalog.durable.global() != Some(*at));
    let mut batch = KdsReceivedBatch {
        global: news,
        peer: pending.global,
        ..KdsReceivedBatch::default()
    };
    let mut removals: Vec<ResourceKey> = Vec::new();
    for (kind, of_kind) in &mut pending.kinds {
        let from_backup = match known.filter(|_| other && of_kind.full) {
            Some(known) => hold_older(of_kind, site, catalog, known),
            None => BTreeMap::new(),
        };
        for incoming in std::mem::take(&mut of_kind.accepted) {
            let stored = catalog.get(&incoming.key);
            if !of_kind.upserts.contains_key(&incoming.key) && stored.is_none_or(|stored| site.owns(stored)) {
                batch.mentioned.insert(incoming.key.clone());
                put(&mut batch, site, catalog, stored.map(AsRef::as_ref), incoming);
            }
        }
        batch.mentioned.extend(of_kind.upserts.keys().chain(&of_kind.removals).cloned());
        let mut gone: BTreeSet<ResourceKey> = of_kind
            .removals
            .iter()
            .filter(|key| catalog.get(key).is_some_and(|stored| site.owns(stored)))
            .cloned()
            .collect();
        if of_kind.full {
            let (removed, mut deletions) = implied(*kind, of_kind, site, catalog, (trusted, other));
            deletions.keys.extend(from_backup.keys().cloned());
            deletions.from_backup = from_backup;
            gone.extend(removed);
            batch.deletions.insert(*kind, deletions);
        }
        removals.extend(gone);
        for (key, upsert) in std::mem::take(&mut of_kind.upserts) {
            let stored = catalog.get(&key);
            let Some(answer) = pending.answers.get_mut(upsert.answer) else {
                continue;
            };
            match stored {
                Some(stored) if !site.owns(stored) => match resolve_name_conflict(site, catalog, stored, &upsert.incoming) {
                    Some(kept) => {
                        batch.ops.extend(kept);
                        answer.keys.insert(key, upsert.wire_name);
                        put(&mut batch, site, catalog, Some(stored), upsert.incoming);
                    }
                    None => {
                        let why = format!("{key} exists already and was not made by this peer");
                        answer.refused.push((upsert.wire_name, why));
                    }
                },
                Some(stored) if same(stored, &upsert.incoming, site) => {}
                Some(stored)
                    if let Err(defects) = validation::check_replacement(stored, &upsert.incoming.labels, &upsert.incoming.spec) =>
                {
                    answer.refused.push((upsert.wire_name, defects.to_string()));
                }
                stored => {
                    answer.keys.insert(key, upsert.wire_name);
                    put(&mut batch, site, catalog, stored.map(AsRef::as_ref), upsert.incoming);
                }
            }
        }
    }
    // Delete a mesh's resources before the mesh.
    for key in removals.into_iter().rev() {
        match catalog.role.tier(key.kind()) {
            StorageTier::Durable => batch.ops.push(WriteOp::delete(key)),
            StorageTier::Observed => batch.observations.push(ObservedStateChange::Delete(key)),
        }
    }
    batch
}

/// Takes the versions from a backup out of a complete set, if they differ from what this zone has at its later revision `known`.
fn hold_older(
    of_kind: &mut OfKind,
    site: &KdsReceiverRole,
    catalog: &ResourceCatalog,
    known: GlobalRevision,
) -> BTreeMap<ResourceKey, IncomingResource> {
    let is_older = |key: &ResourceKey, upsert: &mut Upsert| {
        let differs = |stored: &Arc<Resource>| site.owns(stored) && !same(stored, &upsert.incoming, site);
        upsert.backup.is_some_and(|backup| restored::is_ahead(known, backup)) && catalog.get(key).is_none_or(differs)
    };
    let older: BTreeMap<_, _> = of_kind
        .upserts
        .extract_if(.., is_older)
        .map(|(key, old)| (key, old.incoming))
        .collect();
    of_kind.kept.extend(older.keys().cloned());
    older
}

/// Returns the deletions of the stored resources that are missing from the peer's complete set of a kind. They come in two groups: the
/// deletions to carry out now, and the pending ones.
fn implied(
    kind: Kind,
    of_kind: &OfKind,
    site: &KdsReceiverRole,
    catalog: &ResourceCatalog,
    (trusted, other): (bool, bool),
) -> (Vec<ResourceKey>, PendingDeletions) {
    let stored: Vec<_> = catalog.list(kind).into_iter().filter(|r| site.owns(r)).collect();
    let named = |key: &ResourceKey| of_kind.upserts.contains_key(key) || of_kind.kept.contains(key) || of_kind.removals.contains(key);
    let missing: Vec<ResourceKey> = stored.iter().map(|r| r.key.clone()).filter(|key| !named(key)).collect();
    let much = ROOT_KINDS.contains(&kind) || missing.len() * HOLD_FRACTION > stored.len();
    let wait = match (other, much) {
        (true, _) => DeletionHoldReason::OtherHistory,
        (false, true) => DeletionHoldReason::Operator,
        (false, false) => DeletionHoldReason::Grace,
    };
    if trusted || catalog.role.tier(kind) == StorageTier::Observed {
        return (missing, PendingDeletions::new(Vec::new(), wait));
    }
    (Vec::new(), PendingDeletions::new(missing, wait))
}

/// Resolves a name conflict between a local resource and one from the peer. Returns the ops to run before the local resource is replaced,
/// or `None` to keep it and refuse the peer's.
///
/// At the global, the local resource is replaced if it has the zone's label. Such a resource was imported from another global before the
/// zone connected here.
///
/// A standalone zone creates signing keys and a deployment id at its first start. Every global does the same, under the same names. The zone's
/// resources are replaced, because otherwise the global's tokens would not work in the zone. A replaced Secret is saved under a name with
/// [`KEPT_PREFIX`]. Kuma refuses the global's resource instead (`pkg/kds/store/sync.go`).
fn resolve_name_conflict(
    site: &KdsReceiverRole,
    catalog: &ResourceCatalog,
    stored: &Resource,
    incoming: &IncomingResource,
) -> Option<Vec<WriteOp>> {
    if let KdsReceiverRole::Global { zone, .. } = site {
        return (stored.zone() == Some(zone.as_str())).then(Vec::new);
    }
    if stored.kind().descriptor().hashed {
        return None;
    }
    if !matches!(stored.kind(), Kind::Secret | Kind::GlobalSecret) || stored.spec == incoming.spec {
        return Some(Vec::new());
    }
    let key = stored.key.renamed(&format!("{KEPT_PREFIX}{}", stored.name())).ok()?;
    if catalog.get(&key).is_some_and(|other| site.owns(other)) {
        return None;
    }
    let mut labels = stored.labels.clone();
    labels.insert(DISPLAY_NAME.into(), key.name().into());
    Some(vec![WriteOp::Put(PutOp {
        key,
        labels,
        spec: stored.spec.to_value(),
        status: None,
        owner: stored.owner.clone(),
        expect: WritePrecondition::Any,
    })])
}

/// Whether the resource is stored already. In a zone the status is ignored, since it is the zone's own.
fn same(stored: &Resource, incoming: &IncomingResource, site: &KdsReceiverRole) -> bool {
    let status = match site {
        KdsReceiverRole::Zone => true,
        KdsReceiverRole::Global { .. } => incoming.status.is_none() || stored.status_value() == incoming.status,
    };
    status && stored.spec == incoming.spec && stored.labels == incoming.labels
}

fn put(
    batch: &mut KdsReceivedBatch,
    site: &KdsReceiverRole,
    catalog: &ResourceCatalog,
    stored: Option<&Resource>,
    incoming: IncomingResource,
) {
    let owner = match site {
        KdsReceiverRole::Global { zone, .. } => ResourceKey::new(Kind::Zone, "", zone.as_str()).ok(),
        KdsReceiverRole::Zone => None,
    };
    let IncomingResource { key, labels, spec, status } = incoming;
    if catalog.role.tier(key.kind()) == StorageTier::Observed {
        batch.observations.push(ObservedStateChange::Put {
            key,
            labels,
            spec: spec.into(),
            status,
            owner,
        });
        return;
    }
    let status = if matches!(site, KdsReceiverRole::Zone) { None } else { status };
    let mut expect = if stored.is_some() {
        WritePrecondition::Any
    } else {
        WritePrecondition::Absent
    };
    // Recreate a MeshTrust whose trust domain changes, because its creation revision decides which zone owns the trust domain.
    let domain = |spec: &serde_json::Value| spec.get("trustDomain").and_then(|d| d.as_str()).map(str::to_ascii_lowercase);
    if key.kind() == Kind::MeshTrust
        && matches!(site, KdsReceiverRole::Global { .. })
        && stored.is_some_and(|s| s.spec::<MeshTrust>().is_err() || domain(&s.spec) != domain(&spec))
    {
        batch.ops.push(WriteOp::delete(key.clone()));
        expect = WritePrecondition::Absent;
    }
    batch.ops.push(WriteOp::Put(PutOp {
        key,
        labels,
        spec,
        status,
        owner,
        expect,
    }));
}
