//! Rollout: a set of resource changes that is applied in steps ("waves"), each of which reaches more zones or proxies. The kind is specific
//! to Ursa, and exists only at the global control plane.
//!
//! The stored resources stay unchanged while a rollout runs. Once a zone's wave has begun, that zone receives the changed versions instead
//! of the stored ones. At the end, the rollout stores all its changes as one changeset.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Kind, ResourceSpec, common::validate_len};
use crate::{Labels, Resource, ResourceKey, Timestamp, duration::GoDuration, validate::FieldViolations};

/// The percentage that means all proxies of a zone.
pub const FULL_PERCENT: u8 = 100;
/// Maximum number of resources of one rollout.
pub const MAX_CHANGES: usize = 200;
/// Maximum number of waves of one rollout.
pub const MAX_WAVES: usize = 32;

/// A change that goes to the zones in waves, and is rolled back if calls get worse. `ursactl apply --rollout` creates it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rollout {
    /// The resources that the rollout writes or deletes.
    pub changes: Vec<RolloutChange>,
    /// The waves in order. The last one covers all zones.
    pub waves: Vec<RolloutWave>,
    /// The bake time: how long the rollout monitors each wave before it continues.
    pub bake: GoDuration,
    /// Minimum number of calls that the rollout must observe during a wave. With fewer calls, the wave cannot pass.
    pub min_calls: u64,
    /// The health checks ("gates") to ignore. The rollout continues even if these checks fail.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ignore: BTreeSet<RolloutGate>,
    /// Set by `ursactl upgrade proxies`: for each zone, the machines and Kubernetes workloads whose proxies get a new version, each with
    /// the number of its wave. Such a rollout changes no resources.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub upgrades: BTreeMap<String, BTreeMap<String, usize>>,
}

/// The desired state of one resource in the rollout's mesh.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "Change")]
pub struct RolloutChange {
    /// The kind of the resource.
    #[serde(rename = "type")]
    #[schemars(with = "String")]
    pub kind: Kind,
    /// The name of the resource.
    pub name: String,
    /// The new labels of the resource.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The new spec. Absent means that the change deletes the resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<Value>,
    /// The revision of the stored resource that the change replaces. Absent means that the change creates the resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<u64>,
}

/// One step of a rollout: the zones that get the changes at the same time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutWave {
    /// The zones of the wave. Empty means all zones, including those that join later.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub zones: BTreeSet<String>,
    /// The percentage of each zone's proxies that get the changes.
    ///
    /// See [`crate::share`].
    pub percent: u8,
}

/// A check that stops a rollout if it fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Gate")]
pub enum RolloutGate {
    /// Fails if more calls end with a 5xx status, or without a response, than before the wave began.
    Failed,
    /// Fails if more calls end with a 4xx status than before the wave began.
    Refused,
    /// Fails if calls take longer than before the wave began.
    Slow,
    /// Fails if a service receives fewer calls than before the wave began.
    Volume,
    /// Fails if an Envoy rejects its configuration.
    Config,
    /// Fails if proxies disconnect.
    Proxies,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub enum RolloutPhase {
    Running,
    /// The rollout does not start the next wave. If a health check (gate) fails, the changes are still rolled back.
    Paused,
    Succeeded,
    /// A gate failed, and the changes were rolled back.
    TakenBack,
    /// A user aborted the rollout.
    #[default]
    Aborted,
}

impl RolloutPhase {
    /// Whether the rollout is running or paused. In these phases, zones get the rollout's changes instead of the stored resources.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Paused)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "RolloutState")]
pub struct RolloutStatus {
    pub phase: RolloutPhase,
    /// The number of the current wave, counted from 1.
    pub wave: usize,
    /// A message for users that describes the rollout's latest event and its reason.
    pub message: String,
    /// When the wave began (RFC 3339). The gates compare the calls after this time with the calls before it.
    pub wave_started: String,
    /// When the rollout began to monitor the current wave (RFC 3339). The bake time counts from this moment. It is `None` until the wave's
    /// zones have received the changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watched_since: Option<String>,
    /// Number of proxies that receive the changes, counting only those that were connected when the current wave began.
    pub proxies: u64,
    /// Number of configurations that the proxies counted in `proxies` had already rejected when the wave began.
    pub rejections: u64,
    /// The proxies whose Envoy had already rejected a configuration when the current wave began. The key is the proxy's stored name. At
    /// most 200 are listed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub refusing: BTreeMap<String, NackCount>,
    /// Whether an upgrade of proxies has been stopped, and the machines of its last wave are still returning to their previous version.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub going_back: bool,
}

/// How many configurations an Envoy has rejected on one connection to its control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
#[schemars(rename = "Refusals")]
pub struct NackCount {
    /// When the connection began, in RFC 3339.
    pub connected: String,
    pub count: u64,
}

impl RolloutStatus {
    pub fn wave_started(&self) -> Timestamp {
        Timestamp::parse_rfc3339(&self.wave_started).unwrap_or_default()
    }

    pub fn watched_since(&self) -> Option<Timestamp> {
        Timestamp::parse_rfc3339(self.watched_since.as_deref()?)
    }
}

/// Returns the spec and status of a stored Rollout, or `None` if the rollout has ended.
pub fn active(resource: &Resource) -> Option<(Rollout, RolloutStatus)> {
    let status: RolloutStatus = resource.status().ok()?;
    status.phase.is_active().then(|| Some((resource.spec().ok()?, status)))?
}

/// Whether a rollout can change resources of this kind. Identities and secrets are excluded, because two zones with different versions of
/// those resources cannot call each other.
pub fn can_change(kind: Kind) -> bool {
    let others = [
        Kind::MeshExternalService,
        Kind::MeshMultiZoneService,
        Kind::MeshOpenTelemetryBackend,
    ];
    kind.descriptor().policy.is_some() || others.contains(&kind)
}

/// Returns the percentage of the zone's proxies that have the changes after `waves` have begun.
pub fn percent_in(waves: &[RolloutWave], zone: &str) -> u8 {
    let own = waves.iter().filter(|wave| wave.zones.is_empty() || wave.zones.contains(zone));
    own.map(|wave| wave.percent).max().unwrap_or(0)
}

impl Rollout {
    /// Whether the rollout gives proxies a new version.
    pub fn is_upgrade(&self) -> bool {
        !self.upgrades.is_empty()
    }

    /// Returns the first wave after `wave` that upgrades any proxies.
    pub fn upgrade_after(&self, wave: usize) -> Option<usize> {
        self.upgrades
            .values()
            .flat_map(BTreeMap::values)
            .copied()
            .filter(|own| *own > wave)
            .min()
    }

    /// The first `count` waves.
    pub fn first_waves(&self, count: usize) -> &[RolloutWave] {
        self.waves.get(..count).unwrap_or(&self.waves)
    }
}

impl RolloutChange {
    pub fn key(&self, mesh: &str) -> Option<ResourceKey> {
        ResourceKey::new(self.kind, mesh, &self.name).ok()
    }

    /// The desired resource, or `None` if the change deletes it.
    pub fn resource(&self, mesh: &str) -> Option<Resource> {
        Some(Resource::unstored(self.key(mesh)?, self.labels.clone(), self.spec.clone()?))
    }
}

impl ResourceSpec for Rollout {
    fn validate(&self, out: &mut FieldViolations) {
        validate_len("changes", &self.changes, MAX_CHANGES, out);
        validate_len("waves", &self.waves, MAX_WAVES, out);
        if self
            .waves
            .last()
            .is_none_or(|last| !last.zones.is_empty() || last.percent != FULL_PERCENT)
        {
            out.add("waves", "the last wave must have all zones");
        }
    }
}
