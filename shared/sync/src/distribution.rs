//! An immutable snapshot of the resources to send to one class of peers, with a log of the changes since earlier snapshots. A class is a
//! group of peers that get the same encoded resources. All streams of the class share the snapshot.
//!
//! Each catalog gives one [`KdsSnapshot`]. The code does no I/O and reads no clock. A changed resource is mapped and encoded once per class,
//! regardless of the number of connected zones. A stream keeps only a clone of the snapshot that it sent last.
//!
//! While a rollout applies a change to some zones only, zones of one class see different content, see [`KdsSnapshot::seen_by`]. Each step
//! of a rollout is logged as a change of the affected resources, so the sequence numbers and the log are valid for every zone.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;
use ursa_model::{
    Kind, ResourceKey,
    kind::{ALL, StorageTier},
};
use ursa_state::{GlobalRevision, ResourceCatalog, Revision};

use crate::{
    digest::{self, ResourceSetDigest},
    mapping::{
        EncodedKdsResource, KdsMappingContext, KdsMappingError, KdsPeerClass, KdsResourceKey, SyncRecipient, down::is_enabled, map,
        trust::TrustDomainOwners,
    },
    overlay::Overlay,
    peer::KdsPeerFeatures,
};

/// Maximum number of changes in the log. A stream that is further behind compares two snapshots instead, which is slower but gives the same
/// result.
const MAX_LOG: usize = 4096;

/// The digests of the resources of one kind, grouped by the features that a peer must support to receive those resources.
type Sums = BTreeMap<KdsPeerFeatures, ResourceSetDigest>;

/// A summary of one resource kind in a snapshot: the sequence number of its last change, and the digests of its resources.
#[derive(Clone, Debug, Default)]
struct OfKind {
    /// Sequence number of the last change of this kind.
    changed: u64,
    all: Sums,
    /// Digests of the resources that came from each zone, by zone name. They are kept separately because a zone is not sent its own
    /// resources.
    by_zone: RedBlackTreeMapSync<Arc<str>, Sums>,
    /// Digests of the secrets that only some zones get, by the name of each such zone. They are not part of `all`.
    for_zone: RedBlackTreeMapSync<Arc<str>, Sums>,
}

impl OfKind {
    fn count(&mut self, entry: &EncodedKdsResource, change: fn(&mut ResourceSetDigest, digest::KdsReceiveDecision)) {
        let (zones, of_zones) = match entry.only.as_deref() {
            Some(only) => (only, &mut self.for_zone),
            None => {
                change(self.all.entry(entry.needs).or_default(), entry.hash);
                (entry.from.as_slice(), &mut self.by_zone)
            }
        };
        for zone in zones {
            let mut sums = of_zones.get(zone).cloned().unwrap_or_default();
            change(sums.entry(entry.needs).or_default(), entry.hash);
            of_zones.insert_mut(zone.clone(), sums);
        }
    }

    /// Returns the digest of the entries that pass [`SyncRecipient::sees`].
    fn sum(&self, recipient: &SyncRecipient) -> ResourceSetDigest {
        let seen = |sums: &Sums| {
            let seen = sums.iter().filter(|(needs, _)| recipient.features.contains(**needs));
            seen.fold(ResourceSetDigest::default(), |all, (_, sum)| all.plus(*sum))
        };
        let own = recipient.zone.as_ref().and_then(|zone| self.by_zone.get(zone));
        let limited = recipient.zone.as_ref().and_then(|zone| self.for_zone.get(zone));
        seen(&self.all)
            .plus(limited.map(seen).unwrap_or_default())
            .minus(own.map(seen).unwrap_or_default())
    }
}

/// An immutable snapshot of the encoded resources to send to one `KdsPeerClass` of peers. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct KdsSnapshot {
    /// The id of the `KdsSnapshotBuilder` that made this snapshot. Sequence numbers can be compared only between snapshots with the same id.
    lineage: u64,
    at: GlobalRevision,
    sequence: u64,
    entries: RedBlackTreeMapSync<KdsResourceKey, Arc<EncodedKdsResource>>,
    kinds: Arc<BTreeMap<Kind, OfKind>>,
    log: RedBlackTreeMapSync<u64, Arc<[KdsResourceKey]>>,
    /// The log no longer contains the changes up to and including this sequence number.
    floor: u64,
    overlays: Arc<[Overlay]>,
    /// Cached variants of this snapshot with the changes of running rollouts applied. The key has one byte per rollout: the percentage of a
    /// zone's proxies that get its changes. A variant is built when a zone needs it, and kept until the next change.
    overlaid: Arc<Mutex<BTreeMap<Vec<u8>, Self>>>,
}

impl KdsSnapshot {
    /// The store's revision that the snapshot shows.
    pub fn at(&self) -> GlobalRevision {
        self.at
    }

    /// Returns the sequence number of the last change. Two snapshots from one distributor have equal content if their numbers are equal.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns this snapshot as the recipient sees it, with the changes of every rollout that has reached its zone.
    #[must_use]
    pub fn seen_by(&self, recipient: &SyncRecipient) -> Self {
        let percents: Vec<u8> = self.overlays.iter().map(|overlay| overlay.percent_for(recipient)).collect();
        if percents.iter().all(|percent| *percent == 0) {
            return self.clone();
        }
        let mut overlaid = self.overlaid.lock();
        let seen = overlaid.entry(percents).or_insert_with_key(|percents| {
            let mut seen = Self {
                overlays: Arc::default(),
                overlaid: Arc::default(),
                ..self.clone()
            };
            let replacements = self
                .overlays
                .iter()
                .zip(percents)
                .filter_map(|(overlay, percent)| overlay.at(*percent));
            replacements.flatten().for_each(|(wire, entry)| seen.set(wire, entry.clone()));
            seen
        });
        Self {
            at: self.at,
            ..seen.clone()
        }
    }

    pub fn get(&self, key: &KdsResourceKey) -> Option<&Arc<EncodedKdsResource>> {
        self.entries.get(key)
    }

    /// All entries of a kind, ordered by name.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = (&KdsResourceKey, &Arc<EncodedKdsResource>)> {
        let start: KdsResourceKey = (kind, "".into());
        self.entries
            .range((Bound::Included(start), Bound::Unbounded))
            .take_while(move |((k, _), _)| *k == kind)
    }

    /// Returns the digest of the resources of a kind that the recipient sees. Returns `None` if the recipient will refuse some of them.
    pub fn sum(&self, kind: Kind, recipient: &SyncRecipient) -> Option<digest::ResourceHash> {
        self.whole_sum(kind, recipient).known()
    }

    fn whole_sum(&self, kind: Kind, recipient: &SyncRecipient) -> ResourceSetDigest {
        self.kinds.get(&kind).map(|of_kind| of_kind.sum(recipient)).unwrap_or_default()
    }

    /// Returns a snapshot of the resources that a peer already has, if the peer's digest `sum` for these kinds matches this snapshot.
    /// Resources that the peer rejects are left out, so that they are sent again. Returns `None` if the digest does not match.
    pub fn held_by(&self, kinds: &[Kind], recipient: &SyncRecipient, sum: digest::ResourceHash) -> Option<Self> {
        let whole = kinds.iter().map(|kind| self.whole_sum(*kind, recipient));
        let whole = whole.fold(ResourceSetDigest::default(), ResourceSetDigest::plus);
        if !whole.is_held_by(sum) {
            return None;
        }
        let mut held = self.clone();
        if whole.has_refused() {
            let refused = self
                .entries
                .iter()
                .filter(|((kind, _), entry)| kinds.contains(kind) && matches!(entry.hash, digest::KdsReceiveDecision::Refused(_)));
            let refused: Vec<KdsResourceKey> = refused.map(|(wire, _)| wire.clone()).collect();
            // Give the modified snapshot a new `lineage` id, so that `changed_since` does not use the log of changes, which does not apply
            // to it.
            held.lineage = lineage();
            refused.iter().for_each(|wire| held.set(wire, None));
        }
        Some(held)
    }

    /// Sets or removes an entry. The change gets the next sequence number.
    fn set(&mut self, wire: &KdsResourceKey, entry: Option<Arc<EncodedKdsResource>>) {
        let of_kind = Arc::make_mut(&mut self.kinds).entry(wire.0).or_default();
        of_kind.changed = self.sequence + 1;
        if let Some(old) = self.entries.get(wire) {
            of_kind.count(old, ResourceSetDigest::remove);
        }
        match entry {
            Some(new) => {
                of_kind.count(&new, ResourceSetDigest::add);
                self.entries.insert_mut(wire.clone(), new);
            }
            None => {
                self.entries.remove_mut(wire);
            }
        }
    }

    /// Returns the names of a kind that may differ between `older` and this snapshot. The result is exact if both come from one distributor
    /// and its log reaches back to `older`. Otherwise it lists all names.
    pub fn changed_since(&self, older: &Self, kind: Kind) -> BTreeSet<Arc<str>> {
        let related = older.lineage == self.lineage;
        let changed = self.kinds.get(&kind).map_or(0, |of_kind| of_kind.changed);
        if related && (older.sequence == self.sequence || (changed..self.sequence).contains(&older.sequence)) {
            return BTreeSet::new();
        }
        let of_kind = |(k, name): &KdsResourceKey| (*k == kind).then(|| name.clone());
        if related && older.sequence >= self.floor && older.sequence < self.sequence {
            let later = self.log.range((Bound::Excluded(older.sequence), Bound::Unbounded));
            return later.flat_map(|(_, keys)| keys.iter()).filter_map(of_kind).collect();
        }
        let all = older.of_kind(kind).chain(self.of_kind(kind)).map(|(key, _)| key);
        all.filter_map(of_kind).collect()
    }
}

/// The source of unique ids for the distributors in this process.
static LINEAGES: AtomicU64 = AtomicU64::new(1);

fn lineage() -> u64 {
    LINEAGES.fetch_add(1, Ordering::Relaxed)
}

/// Removes from `keys` every Zone resource whose enabled state is the same in `old` and `new`. A Zone resource also changes whenever the
/// zone connects to another node, but such a change does not affect what other zones see.
fn keep_switched_zones(keys: &mut BTreeSet<ResourceKey>, old: &ResourceCatalog, new: &ResourceCatalog) {
    keys.retain(|key| key.kind() != Kind::Zone || is_enabled(old, key.name()) != is_enabled(new, key.name()));
}

/// Keeps the `KdsSnapshot` for one `KdsPeerClass` of peers up to date as the store changes.
#[derive(Clone, Debug)]
pub struct KdsSnapshotBuilder {
    class: KdsPeerClass,
    catalog: Option<ResourceCatalog>,
    trust: TrustDomainOwners,
    by_source: BTreeMap<ResourceKey, Arc<EncodedKdsResource>>,
    /// Resources that are not sent because another resource maps to the same name on the wire. The resource with the smallest key in the
    /// store is sent. The others are kept here, in case that resource is removed.
    waiting: BTreeMap<KdsResourceKey, BTreeMap<ResourceKey, Arc<EncodedKdsResource>>>,
    problems: BTreeMap<ResourceKey, KdsMappingError>,
    current: KdsSnapshot,
}

impl KdsSnapshotBuilder {
    /// Creates a distributor. It is empty until the first [`KdsSnapshotBuilder::update`].
    pub fn new(class: KdsPeerClass) -> Self {
        Self {
            class,
            catalog: None,
            trust: TrustDomainOwners::default(),
            by_source: BTreeMap::new(),
            waiting: BTreeMap::new(),
            problems: BTreeMap::new(),
            current: KdsSnapshot {
                lineage: lineage(),
                ..KdsSnapshot::default()
            },
        }
    }

    /// The newest snapshot; `None` before the first update.
    pub fn current(&self) -> Option<&KdsSnapshot> {
        self.catalog.as_ref().map(|_| &self.current)
    }

    /// Resources that should be sent but cannot be, by key.
    pub fn problems(&self) -> &BTreeMap<ResourceKey, KdsMappingError> {
        &self.problems
    }

    /// Updates the snapshot to a newer catalog. The cost depends on the number of changes, and not on the number of resources.
    pub fn update(&mut self, catalog: ResourceCatalog) -> KdsSnapshot {
        let suspects = self.suspects(&catalog);
        self.take(catalog, suspects)
    }

    /// Rebuilds the snapshot as it was at the earlier revision `at`. Resources that are kept only in memory have no history, so their
    /// current state is used. Returns `None` if `at` is from another history, if the changes since then are no longer known, or if there
    /// are more than `max_changes`, so that sending everything is cheaper. It costs one step per change, plus a copy of the index.
    pub fn at(&self, at: GlobalRevision, max_changes: usize) -> Option<KdsSnapshot> {
        let catalog = self.catalog.as_ref()?;
        let newest = catalog.durable.at_global();
        if at.history != newest.history || at.revision > newest.revision {
            return None;
        }
        if at.revision == newest.revision {
            return Some(self.current.clone());
        }
        let mut suspects = self.changed_keys(catalog, at.revision)?;
        // Count only changes to kinds that are sent to the peers. Otherwise the many changes to Zone resources, one for each reconnect of a
        // zone, could exceed the limit.
        if suspects.iter().filter(|key| self.class.sends(key.kind())).count() > max_changes {
            return None;
        }
        let durable = catalog.durable.at(at.revision).ok()?;
        let older = ResourceCatalog {
            durable,
            ..catalog.clone()
        };
        keep_switched_zones(&mut suspects, &older, catalog);
        self.add_dependants(&mut suspects, catalog);
        self.add_dependants(&mut suspects, &older);
        suspects.retain(|key| self.depends_on(key.kind()));
        if suspects.is_empty() {
            let at = older.durable.at_global();
            return Some(KdsSnapshot {
                at,
                ..self.current.clone()
            });
        }
        let mut back = self.clone();
        back.current.lineage = lineage();
        Some(back.take(older, suspects))
    }

    /// Keys that changed after `revision`; `None` if that is no longer known.
    fn changed_keys(&self, newer: &ResourceCatalog, revision: Revision) -> Option<BTreeSet<ResourceKey>> {
        let changes = newer.durable.changes_since(revision).ok()?;
        Some(changes.flat_map(|c| c.changes.iter().map(|c| c.key.clone())).collect())
    }

    /// Converts the resources in `suspects` to their wire form again, from this catalog, and returns the new snapshot.
    fn take(&mut self, catalog: ResourceCatalog, suspects: BTreeSet<ResourceKey>) -> KdsSnapshot {
        if suspects.iter().any(|key| key.kind() == Kind::MeshTrust) || self.catalog.is_none() {
            self.trust = TrustDomainOwners::of(&catalog);
        }
        let mut touched: BTreeSet<KdsResourceKey> = BTreeSet::new();
        let mut replaced = self.current.overlays.iter().flat_map(Overlay::sources);
        if suspects.iter().any(|key| key.kind() == Kind::Rollout) || replaced.any(|key| suspects.contains(key)) {
            self.follow_rollouts(&catalog, &mut touched);
        }
        for key in suspects {
            let entry = match catalog.get(&key) {
                None => None,
                Some(resource) => match map(
                    &KdsMappingContext {
                        catalog: &catalog,
                        trust: &self.trust,
                    },
                    &self.class,
                    resource,
                ) {
                    Ok(entry) => {
                        self.problems.remove(&key);
                        entry
                    }
                    Err(problem) => {
                        self.problems.insert(key.clone(), problem);
                        None
                    }
                },
            };
            if catalog.get(&key).is_none() {
                self.problems.remove(&key);
            }
            self.place(key, entry, &mut touched);
        }
        if !touched.is_empty() {
            self.current.sequence += 1;
            self.current.overlaid = Arc::default();
            self.current.log.insert_mut(self.current.sequence, touched.into_iter().collect());
            while self.current.log.size() > MAX_LOG {
                let Some(oldest) = self.current.log.first().map(|(s, _)| *s) else {
                    break;
                };
                self.current.log.remove_mut(&oldest);
                self.current.floor = oldest;
            }
        }
        self.current.at = catalog.durable.at_global();
        self.catalog = Some(catalog);
        self.current.clone()
    }

    /// Rebuilds the overlays, which hold the resources that running rollouts send instead of the stored ones. If an overlay was added,
    /// removed or extended to more zones, its resources are marked as changed.
    fn follow_rollouts(&mut self, catalog: &ResourceCatalog, touched: &mut BTreeSet<KdsResourceKey>) {
        let trust = &self.trust;
        let new: Arc<[Overlay]> = Overlay::all(&KdsMappingContext { catalog, trust }, &self.class).into();
        let old = std::mem::replace(&mut self.current.overlays, new.clone());
        self.current.overlaid = Arc::default();
        let gone = old.iter().filter(|overlay| !new.contains(overlay));
        let come = new.iter().filter(|overlay| !old.contains(overlay));
        for wire in gone.chain(come).flat_map(Overlay::names) {
            let stored = self.current.get(wire).cloned();
            self.current.set(wire, stored);
            touched.insert(wire.clone());
        }
    }

    /// Whether a change to a resource of this kind can affect what this class of peers receives.
    fn depends_on(&self, kind: Kind) -> bool {
        self.class.sends(kind) || (kind == Kind::Rollout && matches!(self.class, KdsPeerClass::ToZones { .. }))
    }

    /// Returns the keys of the resources whose wire form may have changed in the catalog `new`.
    fn suspects(&self, new: &ResourceCatalog) -> BTreeSet<ResourceKey> {
        let Some(old) = &self.catalog else { return self.everything(new) };
        if old.durable.history_id() != new.durable.history_id() || new.durable.revision() < old.durable.revision() {
            return self.everything(new);
        }
        let Some(mut out) = self.changed_keys(new, old.durable.revision()) else {
            return self.everything(new);
        };
        if let Some(keys) = new.observed.changed_keys(&old.observed) {
            out.extend(keys.filter(|key| new.role.tier(key.kind()) == StorageTier::Observed).cloned());
        } else {
            for kind in self.class.kinds().filter(|k| new.role.tier(*k) == StorageTier::Observed) {
                let seen = old.observed.sequence();
                out.extend(new.observed.list(kind).filter(|r| r.mod_revision > seen).map(|r| r.key.clone()));
                out.extend(self.sources(kind).filter(|key| new.observed.get(key).is_none()));
            }
        }
        keep_switched_zones(&mut out, old, new);
        self.add_dependants(&mut out, new);
        out.retain(|key| self.depends_on(key.kind()));
        out
    }

    fn everything(&self, catalog: &ResourceCatalog) -> BTreeSet<ResourceKey> {
        let kinds = ALL.iter().copied().filter(|kind| self.depends_on(*kind));
        let mut all: BTreeSet<ResourceKey> = kinds.flat_map(|k| catalog.list(k)).map(|r| r.key.clone()).collect();
        all.extend(self.current.overlays.iter().flat_map(Overlay::sources).cloned());
        all.extend(self.by_source.keys().cloned());
        all
    }

    fn sources(&self, kind: Kind) -> impl Iterator<Item = ResourceKey> + '_ {
        self.by_source
            .range(ResourceKey::first(kind, "")..)
            .map(|(key, _)| key)
            .take_while(move |key| key.kind() == kind)
            .cloned()
    }

    /// Adds to `out` the resources that depend on a changed resource in `out`. Enabling or disabling a Zone changes which of its resources
    /// other zones see. A MeshTrust can decide whether another MeshTrust is sent, and a signing key whether the private half of another is.
    fn add_dependants(&self, out: &mut BTreeSet<ResourceKey>, catalog: &ResourceCatalog) {
        let zones: BTreeSet<String> = out.iter().filter(|k| k.kind() == Kind::Zone).map(|k| k.name().to_owned()).collect();
        if !zones.is_empty() {
            for kind in self.class.kinds().filter(|k| k.descriptor().flags.across_zones()) {
                let theirs = catalog
                    .list(kind)
                    .into_iter()
                    .filter(|r| r.label(ursa_model::labels::ORIGIN) == Some("zone"));
                out.extend(theirs.filter(|r| r.zone().is_none_or(|z| zones.contains(z))).map(|r| r.key.clone()));
            }
        }
        let is_key = ursa_backend::proxy_key::is_named;
        for mesh in BTreeSet::from_iter(out.iter().filter(|k| is_key(k)).map(|k| k.mesh().to_owned())) {
            out.extend(
                catalog
                    .durable
                    .list_in(Kind::Secret, &mesh)
                    .map(|r| &r.key)
                    .filter(|k| is_key(k))
                    .cloned(),
            );
        }
        if out.iter().any(|k| k.kind() == Kind::MeshTrust) && matches!(self.class, KdsPeerClass::ToZones { .. }) {
            out.extend(catalog.list(Kind::MeshTrust).iter().map(|r| r.key.clone()));
        }
    }

    /// Replaces the wire form of one resource, or removes it if `entry` is `None`.
    fn place(&mut self, source: ResourceKey, entry: Option<EncodedKdsResource>, touched: &mut BTreeSet<KdsResourceKey>) {
        let old = self.by_source.get(&source).cloned();
        if let (Some(old), Some(new)) = (&old, &entry)
            && (&old.name, &old.version, &old.from, &old.only, old.needs) == (&new.name, &new.version, &new.from, &new.only, new.needs)
        {
            return;
        }
        let kind = source.kind();
        if let Some(old) = old {
            let wire: KdsResourceKey = (kind, old.name.clone());
            if self.current.entries.get(&wire).is_some_and(|e| e.source == source) {
                let next = self.waiting.get_mut(&wire).and_then(BTreeMap::pop_first);
                self.current.set(&wire, next.map(|(_, next)| next));
                touched.insert(wire.clone());
            } else if let Some(waiting) = self.waiting.get_mut(&wire) {
                waiting.remove(&source);
            }
            if self.waiting.get(&wire).is_some_and(BTreeMap::is_empty) {
                self.waiting.remove(&wire);
            }
            self.by_source.remove(&source);
        }
        let Some(entry) = entry.map(Arc::new) else { return };
        self.by_source.insert(source, entry.clone());
        let wire: KdsResourceKey = (kind, entry.name.clone());
        match self.current.entries.get(&wire).cloned() {
            Some(holder) if holder.source < entry.source => {
                self.waiting.entry(wire).or_default().insert(entry.source.clone(), entry);
            }
            holder => {
                if let Some(holder) = holder {
                    self.waiting.entry(wire.clone()).or_default().insert(holder.source.clone(), holder);
                }
                self.current.set(&wire, Some(entry));
                touched.insert(wire);
            }
        }
    }
}
