//! The resources that a running rollout sends instead of the stored ones. A rollout applies a change in stages (waves), and only the zones
//! that a wave has reached get these resources.
//!
//! The entries are computed from a catalog without I/O, and encoded once for all zones of a class. Zones get ordinary resources and need not
//! know about rollouts. Only a wave for a percentage of the proxies needs [`KdsPeerFeatures::ROLLOUT_SHARES`]. Zones without that feature are skipped
//! in such a wave. A [`RolloutRecord`] travels with the resources.

use std::{collections::BTreeMap, sync::Arc};

use ursa_model::{
    Kind, Resource, ResourceKey,
    kind::rollout::{self, RolloutChange, RolloutWave, percent_in},
    share::{self, FULL_PERCENT, RolloutShare},
};

use crate::{
    mapping::{EncodedKdsResource, KdsMappingContext, KdsPeerClass, KdsResourceKey, SyncRecipient, map},
    peer::KdsPeerFeatures,
    rollout_record::RolloutRecord,
};

/// The entries that replace the stored ones, by wire name. `None` means that the zone gets no resource of that name.
pub(crate) type Replacements = BTreeMap<KdsResourceKey, Option<Arc<EncodedKdsResource>>>;

/// The resources that one running rollout sends instead of the stored ones, and the zones that get them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Overlay {
    /// The stages (waves) of the rollout that have begun. They determine which zones get the changes.
    waves: Vec<RolloutWave>,
    by_percent: BTreeMap<u8, Replacements>,
    /// The stored resources that the rollout replaces.
    sources: Vec<ResourceKey>,
}

impl Overlay {
    /// The overlays of all running rollouts.
    pub(crate) fn all(context: &KdsMappingContext<'_>, class: &KdsPeerClass) -> Vec<Self> {
        let of = |stored: &Arc<Resource>| {
            let (spec, status) = rollout::active(stored)?;
            let (mesh, waves) = (stored.mesh(), spec.first_waves(status.wave));
            let record = RolloutRecord::config(stored, &spec.changes).and_then(|config| map(context, class, &config).ok()?);
            let record = record.map(|entry| ((Kind::Config, entry.name.clone()), Some(Arc::new(entry))));
            let mut by_percent = BTreeMap::new();
            for wave in waves {
                by_percent.entry(wave.percent).or_insert_with(|| {
                    let each = spec
                        .changes
                        .iter()
                        .map(|change| replace(context, class, stored, change, wave.percent));
                    each.flatten().chain(record.clone()).collect()
                });
            }
            Some(Self {
                waves: waves.to_vec(),
                by_percent,
                sources: spec.changes.iter().filter_map(|change| change.key(mesh)).collect(),
            })
        };
        context.catalog.durable.list(Kind::Rollout).filter_map(of).collect()
    }

    /// Per cent of the recipient's proxies that get the changes.
    pub(crate) fn percent_for(&self, recipient: &SyncRecipient) -> u8 {
        let percent = recipient.zone.as_ref().map_or(0, |zone| percent_in(&self.waves, zone));
        match percent == FULL_PERCENT || recipient.features.contains(KdsPeerFeatures::ROLLOUT_SHARES) {
            true => percent,
            false => 0,
        }
    }

    /// Returns the resources to send instead of the stored ones, for a zone in which `percent` per cent of the proxies get the rollout's
    /// changes. Returns `None` if nothing is replaced.
    pub(crate) fn at(&self, percent: u8) -> Option<&Replacements> {
        self.by_percent.get(&percent)
    }

    /// Every name that the rollout replaces for some zone.
    pub(crate) fn names(&self) -> impl Iterator<Item = &KdsResourceKey> {
        self.by_percent.values().flat_map(BTreeMap::keys)
    }

    pub(crate) fn sources(&self) -> &[ResourceKey] {
        &self.sources
    }
}

/// Returns the entries to send instead of the stored resource that `change` modifies. If only a percentage of the proxies gets the change,
/// the stored resource is still sent under another name, for the remaining proxies.
fn replace(context: &KdsMappingContext<'_>, class: &KdsPeerClass, rollout: &Resource, change: &RolloutChange, percent: u8) -> Replacements {
    let mesh = rollout.mesh();
    // The new version is as old as its rollout, so a zone can tell whether it comes from a backup.
    let new = change.resource(mesh).map(|new| Resource {
        mod_revision: rollout.create_revision,
        ..new
    });
    let entry = |resource: &Resource, share: Option<RolloutShare>| {
        let mut resource = resource.clone();
        resource
            .labels
            .extend(share.map(|share| (share::LABEL.to_owned(), share.to_string())));
        // A resource that cannot be encoded is not sent. Stored resources are treated the same way.
        let entry = map(context, class, &resource).ok()??;
        Some(((change.kind, entry.name.clone()), Some(Arc::new(entry))))
    };
    let stored = change.key(mesh).and_then(|key| context.catalog.get(&key));
    let is_share = percent < FULL_PERCENT;
    let mut replacements = Replacements::new();
    replacements.extend(stored.and_then(|old| entry(old, None)).map(|(name, _)| (name, None)));
    replacements.extend(
        stored
            .filter(|_| is_share)
            .and_then(|old| entry(old, Some(RolloutShare::Out(percent)))),
    );
    replacements.extend(new.and_then(|new| entry(&new, is_share.then_some(RolloutShare::In(percent)))));
    replacements
}

#[cfg(test)]
mod tests;
