//! Describes the resources that a zone holds although the global control plane lacks them, and carries out the global's decision about them.

use std::sync::Arc;

use ursa_api::deletions::{BackupDifference, HeldDrain, ResourcePendingDeletion, ZonePendingDeletions};
use ursa_model::{Kind, Resource, ResourceKey, drain::TrafficShift, labels, share};
use ursa_questions::question::PendingDeletionAction;
use ursa_state::{
    StoreView,
    records::{self, InternalRecordKind, StoredRecord},
};
use ursa_sync::{
    deletions::{GLOBAL, PendingDeletionInfo},
    receiver::DeletionHoldReason,
    rollout_record::RolloutRecord,
};

use super::{MAX_NAMES, PendingDeletions};

/// Maximum number of resources in an export. It equals the limit of one changeset.
const MAX_EXPORTED: usize = 5_000;
/// An export ends after the resource with which its labels and specs reach this size in bytes.
const MAX_EXPORTED_BYTES: usize = 2 * 1024 * 1024;

/// Describes the first `limit` pending changes of each kind. Each comes with the stored resource, or else with the backup's version.
pub(super) fn describe(view: &StoreView, pending: &[PendingDeletionInfo], limit: usize) -> Vec<(ResourcePendingDeletion, Arc<Resource>)> {
    let rollouts = Vec::from_iter(
        InternalRecordKind::Rollout
            .list(view)
            .filter_map(|config| RolloutRecord::parse(config).ok()),
    );
    let one = |(of_kind, key): (&PendingDeletionInfo, &ResourceKey)| {
        let (shared, in_backup) = match (view.get(key), of_kind.from_backup.get(key)) {
            (Some(stored), older) => (stored.clone(), older.map(|_| BackupDifference::Older)),
            (None, Some(old)) => (
                Arc::new(Resource::unstored(key.clone(), old.labels.clone(), old.spec.clone())),
                Some(BackupDifference::DeletedSince),
            ),
            (None, None) => return None,
        };
        let resource = &shared;
        // A zone gives both labels to its resources. A user of the global control plane may set the zone alone.
        let zone = resource.zone().filter(|_| resource.label(labels::ENV).is_some());
        let sender = rollouts.iter().find(|rollout| zone.is_none() && rollout.changes(resource)).cloned();
        let own = || {
            (InternalRecordKind::of(key) == Some(InternalRecordKind::Rollout)).then(|| RolloutRecord::parse(resource).unwrap_or_default())
        };
        let rollout = sender.or_else(own).map(|rollout| rollout.name);
        // An unreadable drain is listed as a plain Config, which a restore leaves out.
        let drain = records::drained_zone(resource).and_then(|zone| {
            let (zone, shift) = (zone.to_owned(), TrafficShift::parse(resource).ok()?);
            Some(HeldDrain { zone, shift })
        });
        let held = ResourcePendingDeletion {
            kind: resource.kind().name().to_owned(),
            mesh: resource.mesh().to_owned(),
            name: resource.display_name().to_owned(),
            zone: zone.unwrap_or_default().to_owned(),
            rollout: rollout.or_else(|| resource.label(share::LABEL).map(|_| String::new())),
            drain,
            in_backup,
            content: None,
        };
        Some((held, shared))
    };
    let keys = pending
        .iter()
        .flat_map(|of_kind| of_kind.keys.iter().take(limit).map(move |key| (of_kind, key)));
    keys.filter_map(one).collect()
}

impl PendingDeletions {
    /// Carries out `action` in this zone, and lists the resources that the zone held before.
    pub(crate) fn held(&self, zone: &str, action: PendingDeletionAction) -> ZonePendingDeletions {
        let mut held = ZonePendingDeletions {
            zone: zone.to_owned(),
            ..ZonePendingDeletions::default()
        };
        let Some(deletions) = self.deletions.get() else { return held };
        let (pending, view) = (deletions.list(), self.plane.store.view());
        let mut all = describe(&view, &pending, usize::MAX);
        held.of_zones = all
            .iter()
            .map(|(item, _)| &item.zone)
            .filter(|zone| !zone.is_empty())
            .cloned()
            .collect();
        held.count = all.len();
        held.needs_decision = pending
            .iter()
            .any(|of_kind| of_kind.kept || of_kind.wait != DeletionHoldReason::Grace);
        match action {
            PendingDeletionAction::Confirm(kind) => held.confirmed = deletions.confirm(GLOBAL, kind).unwrap_or(0),
            PendingDeletionAction::Keep if held.count > 0 => deletions.keep(GLOBAL, true),
            PendingDeletionAction::Keep | PendingDeletionAction::List | PendingDeletionAction::Export => {}
        }
        if action != PendingDeletionAction::Export {
            all.sort_by_key(|(item, _)| (item.drain.is_none(), !item.directs_calls(), item.rollout.is_none()));
            held.items = all.into_iter().take(MAX_NAMES).map(|(item, _)| item).collect();
            return held;
        }
        held.items = export(&view, all);
        held
    }
}

/// Returns the held resources that fit into one export, with their contents.
fn export(view: &StoreView, mut all: Vec<(ResourcePendingDeletion, Arc<Resource>)>) -> Vec<ResourcePendingDeletion> {
    // Export the resources that a restore can store first, so that a repeated restore gets the rest. A Mesh and its signing key must
    // be in the first export.
    let is_left_out = |item: &ResourcePendingDeletion| !item.zone.is_empty() || item.rollout.is_some();
    all.sort_by_key(|(item, resource)| (is_left_out(item), resource.kind() != Kind::Mesh, resource.kind() != Kind::Secret));
    // Beside an unreadable record, any resource may come from a rollout that never passed its gates.
    let is_known = RolloutRecord::unreadable(view).is_empty();
    let (mut items, mut bytes) = (Vec::new(), 0);
    for (mut item, resource) in all.into_iter().take(MAX_EXPORTED) {
        item.content = is_known.then(|| (resource.labels.clone(), resource.spec.to_value()));
        bytes += serde_json::to_vec(&item).map_or(0, |text| text.len());
        items.push(item);
        if bytes >= MAX_EXPORTED_BYTES {
            break;
        }
    }
    items
}

#[cfg(test)]
mod tests {
    use ursa_model::{Timestamp, labels::WritingControlPlane};
    use ursa_state::WriteOp;

    use super::*;

    /// Returns the export of a zone that holds one record.
    fn exported(name: &str, text: &str) -> ResourcePendingDeletion {
        let view = StoreView::default()
            .preview(vec![WriteOp::Put(records::put(WritingControlPlane::Global, name, text).unwrap())])
            .unwrap()
            .0;
        let pending = PendingDeletionInfo {
            peer: GLOBAL.into(),
            kind: Kind::Config,
            keys: Vec::from_iter(records::key(name)),
            from_backup: Arc::default(),
            wait: DeletionHoldReason::Grace,
            since: Timestamp(0),
            ends: None,
            connected: true,
            kept: false,
        };
        export(&view, describe(&view, &[pending], 1)).remove(0)
    }

    #[test]
    fn restore_trusts_no_unreadable_rollout_record() {
        let text = r#"{"mesh":"m","name":"r","changes":[["MeshTimeout","t"]]}"#;
        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<RolloutRecord>(text).unwrap()).unwrap(),
            text
        );
        for (name, text, title, has_content) in [
            ("ursa-rollout-x", text, "the record of rollout r", true),
            ("ursa-rollout-x", "{", "the record of a rollout", false),
            ("ursa-zone-drain-east", "{}", "the record of an ended drain of zone east", true),
            ("ursa-zone-drain-east", "{", "Config ursa-zone-drain-east", true),
        ] {
            let item = exported(name, text);
            assert_eq!((item.title().as_str(), item.content.is_some()), (title, has_content));
        }
    }
}
