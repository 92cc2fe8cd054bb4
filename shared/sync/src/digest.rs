//! Digests: an additive hash over a set of resources, so that both ends of a stream can check with a few bytes whether they have the same content.
//!
//! Equal sets have equal digests in any order, and one change costs one addition. The hash covers kind, mesh, name, labels and spec. It
//! leaves out the status, because a zone keeps its own status. Kinds that either end keeps only in memory (the observed tier) have no
//! digest ([`is_covered`]), because that tier has no log of changes to update a digest from.
//!
//! The sender includes its digests in every progress marker and heartbeat, and the receiver compares them with its own ([`crate::sender`],
//! [`crate::receiver`]). If the digests of a kind differ, a metric is incremented and all resources of that kind are sent again. Resources
//! that a receiver refuses are left out of the comparison, and do not prevent a stream from resuming.

use std::collections::BTreeMap;

use serde_json::Value;
use sha2::{Digest, Sha256};
use ursa_model::{Kind, Labels, Resource, ResourceKey, kind as kinds, kind::StorageTier};
use ursa_state::{ControlPlaneRole, HistoryId, ResourceCatalog, Revision};

use crate::scope::KdsReceiverRole;

/// Hash of one resource.
pub type ResourceHash = u128;

/// Whether both ends of a sync stream keep a digest for this resource kind. Kinds that one end holds only in memory have none.
pub fn is_covered(kind: Kind) -> bool {
    [ControlPlaneRole::Global, ControlPlaneRole::Zone]
        .iter()
        .all(|role| role.tier(kind) == StorageTier::Durable)
}

/// Hash of a resource as a receiver stores it.
pub fn hash(key: &ResourceKey, labels: &Labels, spec: &Value) -> ResourceHash {
    let mut hasher = Sha256::new();
    for text in [key.kind().name(), key.mesh(), key.name()] {
        feed_text(&mut hasher, text);
    }
    for (label, value) in labels {
        feed_text(&mut hasher, label);
        feed_text(&mut hasher, value);
    }
    feed(&mut hasher, spec);
    let digest = hasher.finalize();
    digest.iter().take(16).fold(0, |hash, byte| hash << 8 | ResourceHash::from(*byte))
}

/// Hashes a text with its length first, so that different pairs of texts never give the same bytes.
fn feed_text(hasher: &mut Sha256, text: &str) {
    hasher.update((text.len() as u64).to_be_bytes());
    hasher.update(text);
}

fn feed(hasher: &mut Sha256, value: &Value) {
    match value {
        Value::Null => hasher.update(b"n"),
        Value::Bool(true) => hasher.update(b"t"),
        Value::Bool(false) => hasher.update(b"f"),
        Value::Number(number) => {
            hasher.update(b"#");
            feed_text(hasher, &number.to_string());
        }
        Value::String(text) => {
            hasher.update(b"s");
            feed_text(hasher, text);
        }
        Value::Array(items) => {
            hasher.update(b"[");
            items.iter().for_each(|item| feed(hasher, item));
            hasher.update(b"]");
        }
        Value::Object(fields) => {
            hasher.update(b"{");
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(name, _)| *name);
            for (name, field) in fields {
                feed_text(hasher, name);
                feed(hasher, field);
            }
            hasher.update(b"}");
        }
    }
}

/// The digest of a set of resources: the sum of their hashes. Resources that the receiver rejects are summed separately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceSetDigest {
    total: ResourceHash,
    /// The number of resources in the set that an Ursa receiver rejects. `refused_sum` is the sum of their hashes. That sum is needed
    /// because the receiver may have stored these resources earlier, when it still accepted them.
    refused: usize,
    refused_sum: ResourceHash,
}

impl ResourceSetDigest {
    pub(crate) fn add(&mut self, hash: KdsReceiveDecision) {
        match hash {
            KdsReceiveDecision::Taken(hash) => self.total = self.total.wrapping_add(hash),
            KdsReceiveDecision::Refused(hash) => {
                self.refused += 1;
                self.refused_sum = self.refused_sum.wrapping_add(hash);
            }
        }
    }

    pub(crate) fn remove(&mut self, hash: KdsReceiveDecision) {
        match hash {
            KdsReceiveDecision::Taken(hash) => self.total = self.total.wrapping_sub(hash),
            KdsReceiveDecision::Refused(hash) => {
                self.refused = self.refused.saturating_sub(1);
                self.refused_sum = self.refused_sum.wrapping_sub(hash);
            }
        }
    }

    /// Digest of the union of two disjoint sets.
    #[must_use]
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            total: self.total.wrapping_add(other.total),
            refused: self.refused + other.refused,
            refused_sum: self.refused_sum.wrapping_add(other.refused_sum),
        }
    }

    /// Returns the digest of this set without the subset `part`.
    #[must_use]
    pub(crate) fn minus(self, part: Self) -> Self {
        Self {
            total: self.total.wrapping_sub(part.total),
            refused: self.refused.saturating_sub(part.refused),
            refused_sum: self.refused_sum.wrapping_sub(part.refused_sum),
        }
    }

    /// Returns the digest that the receiver should have. Returns `None` if the receiver rejects some resources of the set, because the
    /// sender then cannot know what the receiver has stored.
    pub(crate) fn known(self) -> Option<ResourceHash> {
        (self.refused == 0).then_some(self.total)
    }

    /// Whether a receiver with the digest `sum` is in sync with this set. The receiver must have every resource that it accepts. Of the
    /// resources that it rejects, it must have either none, or unchanged copies of all.
    pub(crate) fn is_held_by(self, sum: ResourceHash) -> bool {
        sum == self.total || sum == self.total.wrapping_add(self.refused_sum)
    }

    pub(crate) fn has_refused(self) -> bool {
        self.refused > 0
    }
}

/// What a receiver does with a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KdsReceiveDecision {
    /// The receiver stores the resource, with this hash.
    Taken(ResourceHash),
    /// The receiver refuses the resource. The hash is that of the sender's copy.
    Refused(ResourceHash),
}

/// Formats a hash as 32 hexadecimal digits.
pub(crate) fn format(hash: ResourceHash) -> String {
    // Zero has a fast path, because most kinds are empty and `format!` pads one character at a time.
    if hash == 0 { "0".repeat(32) } else { format!("{hash:032x}") }
}

/// The reverse of `format`. `None` for any other text.
pub(crate) fn parse(text: &str) -> Option<ResourceHash> {
    let digits = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
    digits.then(|| ResourceHash::from_str_radix(text, 16).ok())?
}

/// Digests of the stored resources that came from one peer. They are updated incrementally as the store changes.
#[derive(Clone, Debug)]
pub struct StoredResourceDigests {
    site: KdsReceiverRole,
    at: Option<(HistoryId, Revision)>,
    sums: BTreeMap<Kind, ResourceSetDigest>,
}

impl StoredResourceDigests {
    pub fn new(site: KdsReceiverRole) -> Self {
        Self {
            site,
            at: None,
            sums: BTreeMap::new(),
        }
    }

    /// Updates the digests to the state in `catalog`. If the store's history still has all changes since the last update, only those
    /// changes are processed. Otherwise the digests are computed from scratch.
    pub fn update(&mut self, catalog: &ResourceCatalog) {
        let view = &catalog.durable;
        let now = (view.history_id(), view.revision());
        let known = self
            .at
            .replace(now)
            .filter(|(history, revision)| *history == now.0 && *revision <= now.1);
        match known.map(|(_, revision)| view.changes_since(revision)) {
            Some(Ok(changes)) => {
                for change in changes.flat_map(|c| &c.changes) {
                    if let Some(before) = change.before.as_deref().and_then(|r| self.count(r)) {
                        self.sums
                            .entry(change.key.kind())
                            .or_default()
                            .remove(KdsReceiveDecision::Taken(before));
                    }
                    if let Some(after) = change.after.as_deref().and_then(|r| self.count(r)) {
                        self.sums
                            .entry(change.key.kind())
                            .or_default()
                            .add(KdsReceiveDecision::Taken(after));
                    }
                }
            }
            _ => {
                self.sums.clear();
                for resource in kinds::ALL.iter().filter(|k| is_covered(**k)).flat_map(|k| view.list(*k)) {
                    if let Some(hash) = self.count(resource) {
                        self.sums.entry(resource.kind()).or_default().add(KdsReceiveDecision::Taken(hash));
                    }
                }
            }
        }
    }

    /// Returns the hash that `resource` contributes to the digests. Returns `None` if the resource did not come from the peer, or if its
    /// kind has no digest.
    fn count(&self, resource: &Resource) -> Option<ResourceHash> {
        (is_covered(resource.kind()) && self.site.owns(resource)).then(|| hash(&resource.key, &resource.labels, &resource.spec.value()))
    }

    /// Digest of one kind.
    pub fn sum(&self, kind: Kind) -> ResourceHash {
        self.sums.get(&kind).map_or(0, |s| s.total)
    }

    /// Digest of several kinds together.
    pub fn total(&self, kinds: impl IntoIterator<Item = Kind>) -> ResourceHash {
        kinds.into_iter().fold(0, |total, kind| total.wrapping_add(self.sum(kind)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{InMemoryResourceStores, key, labels_of};
    use proptest::prelude::*;
    use serde_json::json;
    use ursa_model::labels::ORIGIN;

    #[test]
    fn hash_ignores_field_order() {
        let key = key(Kind::Mesh, "", "a");
        let of = |spec: Value| hash(&key, &Labels::new(), &spec);
        let (one, other): (Value, Value) = (
            serde_json::from_str(r#"{"a": 1, "b": {"c": [1, 2], "d": null}}"#).unwrap(),
            serde_json::from_str(r#"{"b": {"d": null, "c": [1, 2]}, "a": 1}"#).unwrap(),
        );
        assert_eq!(of(one.clone()), of(other));
        for different in [
            json!({"a": 1, "b": {"c": [2, 1], "d": null}}),
            json!({"a": "1", "b": {"c": [1, 2], "d": null}}),
            json!({"a": 1, "b": {"c": [[1], 2], "d": null}}),
            json!({}),
        ] {
            assert_ne!(of(one.clone()), of(different.clone()), "{different}");
        }
        assert_eq!(parse(&format(of(one.clone()))), Some(of(one)));
        assert_eq!(parse("+0000000000000000000000000000001"), None);
    }

    proptest! {
        /// A digest that was updated step by step equals one that is computed from scratch, and only the peer's resources count.
        #[test]
        fn incremental_digest_equals_a_fresh_one(steps in proptest::collection::vec((0..6_usize, 0..3_u8, any::<bool>(), any::<bool>()), 1..40)) {
            let memory = InMemoryResourceStores::new(ControlPlaneRole::Zone, 1);
            let mut tally = StoredResourceDigests::new(KdsReceiverRole::Zone);
            for (slot, variant, delete, look) in steps {
                let name = format!("a{slot}");
                if delete {
                    memory.delete(Kind::MeshZoneAddress, "default", &name);
                } else {
                    let origin = if slot == 0 { "zone" } else { "global" };
                    let spec = json!({"address": "127.0.0.1", "port": 100 + u32::from(variant)});
                    memory.put_with(key(Kind::MeshZoneAddress, "default", &name), labels_of(&[(ORIGIN, origin)]), spec);
                }
                if look {
                    tally.update(&memory.catalog());
                }
            }
            tally.update(&memory.catalog());
            let mut fresh = StoredResourceDigests::new(KdsReceiverRole::Zone);
            fresh.update(&memory.catalog());
            prop_assert_eq!(tally.sum(Kind::MeshZoneAddress), fresh.sum(Kind::MeshZoneAddress));
            memory.delete(Kind::MeshZoneAddress, "default", "a0");
            fresh.update(&memory.catalog());
            prop_assert_eq!(tally.sum(Kind::MeshZoneAddress), fresh.sum(Kind::MeshZoneAddress), "a0 is the zone's own");
        }
    }
}
