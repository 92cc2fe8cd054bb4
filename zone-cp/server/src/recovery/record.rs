//! The stored record of a recovery, and the removal of the roots whose keys were lost.

use serde::{Deserialize, Serialize};
use ursa_model::{Timestamp, ZoneName, labels::WritingControlPlane};
use ursa_pki::TrustBundle;
use ursa_state::{
    StoreView, WriteOp,
    records::{self, InternalRecordKind, StoredRecord, UnreadableRecord},
};
use ursa_zone_world::{authority::CaState, world::ZoneSnapshot};

use crate::derive::trust;

/// The name of the Config.
const NAME: &str = InternalRecordKind::Recovery.name();

/// The newest recovery of this zone.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Record {
    /// The history of the store that has taken its kit. A restore begins another history.
    pub(super) history: String,
    pub(super) has_settled: bool,
    /// Whether only a part of the kit is stored yet. After a restart, the zone then asks for its kit again.
    pub(super) is_partial: bool,
    /// No certificate from a lost root was issued after this time, in milliseconds since 1970.
    began_ms: u64,
    /// The root certificates whose keys are lost, as PEM.
    lost_roots: Vec<String>,
}

impl StoredRecord for Record {
    const KIND: InternalRecordKind = InternalRecordKind::Recovery;
}

impl Record {
    pub(super) fn begin(lost_roots: Vec<String>) -> Self {
        Self {
            began_ms: Timestamp::now().0,
            lost_roots,
            ..Self::default()
        }
    }

    pub(super) fn partial() -> Self {
        Self {
            is_partial: true,
            ..Self::default()
        }
    }

    /// Reads the record. An unreadable one from a backup is no obstacle, because a restore begins a new recovery whatever it says.
    pub(super) fn of(view: &StoreView) -> Result<Option<Self>, UnreadableRecord> {
        match Self::load(view, NAME) {
            Err(_) if records::get(view, NAME).is_some_and(|stored| view.is_from_backup(stored)) => Ok(None),
            read => read,
        }
    }

    /// Returns the operation that stores the record for the history of `view`, or `None` if it would replace an unreadable one.
    pub(super) fn put(mut self, zone: &ZoneName, view: &StoreView, has_settled: bool) -> Option<WriteOp> {
        Self::of(view).ok()?;
        (self.history, self.has_settled) = (view.history_id().to_string(), has_settled);
        records::put(WritingControlPlane::Zone(zone.as_str()), NAME, &serde_json::to_string(&self).ok()?).map(WriteOp::Put)
    }
}

/// Returns the operations that stop trusting a lost root of a generated CA, once all of its certificates have expired.
pub(crate) fn expired_roots(world: &ZoneSnapshot, view: &StoreView, now: Timestamp) -> Vec<WriteOp> {
    let Ok(Some(record @ Record { has_settled: true, .. })) = Record::of(view) else {
        return Vec::new();
    };
    let roots: Vec<TrustBundle> = record.lost_roots.iter().filter_map(|pem| TrustBundle::parse(pem).ok()).collect();
    let passed = u128::from(now.0.saturating_sub(record.began_ms));
    let mut ops = Vec::new();
    for mesh in world.meshes.values() {
        for identity in mesh.identities.iter().filter(|identity| identity.spec.generates_ca()) {
            if matches!(mesh.authority(identity), CaState::Ready(_)) && passed > identity.spec.certificate_lifetime().as_millis() {
                ops.extend(roots.iter().find_map(|root| trust::unpublish(world, mesh, identity, root)));
            }
        }
    }
    ops
}

#[cfg(test)]
mod tests {
    use ursa_state::{Changeset, HistoryId, HistoryOriginKind, NewHistoryParams, REVISION_GAP, RequestId, StoreCommand, StoreState};

    use super::*;

    fn state_with(text: &str) -> StoreState {
        let (mut state, put) = (
            StoreState::default(),
            records::put(WritingControlPlane::Zone("east"), NAME, text).unwrap(),
        );
        state.apply(
            1,
            &StoreCommand::Change(Changeset::atomic(RequestId(1), Timestamp(1), vec![WriteOp::Put(put)])),
        );
        state
    }

    #[test]
    fn stored_recovery_record_format_round_trips_unchanged() {
        let text = r#"{"history":"h","hasSettled":true,"isPartial":true,"beganMs":5,"lostRoots":["pem"]}"#;
        assert_eq!(serde_json::to_string(&Record::of(state_with(text).view()).unwrap()).unwrap(), text);
    }

    #[test]
    fn only_a_restore_replaces_an_unreadable_record() {
        let state = state_with("{");
        let restored = state.with_new_history(&NewHistoryParams {
            by: HistoryOriginKind::Restore,
            history: HistoryId(8),
            index: 0,
            gap: REVISION_GAP,
            at: Timestamp(2),
            forget: Vec::new(),
        });
        let is_replaced = |state: StoreState| Record::partial().put(&"east".parse().unwrap(), state.view(), false).is_some();
        assert_eq!([state, restored].map(is_replaced), [false, true]);
    }
}
