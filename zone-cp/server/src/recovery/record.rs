//! The stored record of a recovery, and the removal of the roots whose keys were lost.

use serde::{Deserialize, Serialize};
use ursa_backend::defaults;
use ursa_model::{Kind, ResourceKey, Timestamp, ZoneName, kind::config::Config, labels::Site};
use ursa_pki::Bundle;
use ursa_state::{Op, View};
use ursa_zone_world::{authority::Authority, world::World};

use crate::{derive::trust, issuer};

/// The name of the Config.
const NAME: &str = "ursa-recovery";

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

    pub(super) fn of(view: &View) -> Option<Self> {
        let stored = view.get(&ResourceKey::new(Kind::Config, "", NAME).ok()?)?;
        serde_json::from_str(&stored.spec::<Config>().ok()?.config).ok()
    }

    /// Returns the operation that stores the record for the history of `view`.
    pub(super) fn put(self, zone: &ZoneName, view: &View, has_settled: bool) -> Option<Op> {
        let history = view.history_id().to_string();
        let text = serde_json::to_string(&Self {
            history,
            has_settled,
            ..self
        })
        .ok()?;
        defaults::set_config(Site::Zone(zone.as_str()), NAME, &text)
    }
}

/// Returns the operations that stop trusting a lost root of a generated CA, once all of its certificates have expired.
pub(crate) fn expired_roots(world: &World, view: &View, now: Timestamp) -> Vec<Op> {
    let Some(record) = Record::of(view).filter(|record| record.has_settled) else {
        return Vec::new();
    };
    let roots: Vec<Bundle> = record.lost_roots.iter().filter_map(|pem| Bundle::parse(pem).ok()).collect();
    let passed = u128::from(now.0.saturating_sub(record.began_ms));
    let mut ops = Vec::new();
    for mesh in world.meshes.values() {
        for identity in mesh.identities.iter().filter(|identity| identity.spec.generates_ca()) {
            if matches!(mesh.authority(identity), Authority::Ready(_)) && passed > issuer::expiry(&identity.spec).as_millis() {
                ops.extend(roots.iter().find_map(|root| trust::unpublish(world, mesh, identity, root)));
            }
        }
    }
    ops
}
