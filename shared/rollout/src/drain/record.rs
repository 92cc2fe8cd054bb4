//! The stored state of a zone's drain, and its transitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use ursa_model::{
    Kind, Resource, ResourceKey, Timestamp,
    drain::{DRAINED, TrafficShift},
    duration::GoDuration,
    kind::rollout::RolloutGate,
    labels,
};
use ursa_state::{
    ResourceCatalog, StoreView, WriteOp,
    records::{self, InternalRecordKind, StoredRecord, UnreadableRecord},
};

use super::zones::{self, Lag};

/// The percentage of calls that have moved after each step. A drain and an undrain use the same steps.
const STEPS: [u8; 3] = [10, 50, DRAINED];
/// Maximum number of entries in a drain's report of call statistics. If there are more, the first entry and the newest entries are kept.
const MAX_PERIODS: usize = 16;

/// The direction in which calls move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Goal")]
pub enum DrainDirection {
    /// Calls leave the zone.
    Drain,
    /// Calls come back to the zone.
    #[default]
    Undrain,
}

impl DrainDirection {
    /// The percentage of the zone's calls that go to other zones once this goal is reached.
    pub(super) fn percent(self) -> u8 {
        if self == Self::Drain { DRAINED } else { 0 }
    }

    /// `percent` is the share of calls that now go to other zones. Returns that share for the next step, or `None` if the drain or undrain
    /// is complete.
    fn step_after(self, percent: u8) -> Option<u8> {
        match self {
            Self::Drain => STEPS.into_iter().find(|step| *step > percent),
            Self::Undrain => STEPS.into_iter().map(|step| DRAINED - step).find(|step| *step < percent),
        }
    }
}

/// The progress of a drain or undrain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub enum DrainPhase {
    Draining,
    /// The calls have left the zone. If the drain is a drill (a timed test), they come back automatically at a set time.
    Drained,
    Undraining,
    /// The zone gets all its calls.
    #[default]
    Undrained,
    /// No further step begins. A failed health check (gate) can still roll back the drain or undrain.
    Paused,
    /// A health check (gate) failed, so the calls are routed as they were before the drain or undrain began.
    RolledBack,
}

/// Statistics of the calls that a drain affects, for one period: either the time before the drain, or one of its steps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Period")]
pub struct DrainPeriodStats {
    /// `before`, `draining`, `drained` or `undraining`.
    pub name: String,
    /// The percentage of the zone's calls that the proxies were configured to send to other zones.
    pub percent: u8,
    /// Length of the period, in seconds.
    pub seconds: u64,
    pub calls: u64,
    pub failed: u64,
    /// The 99th percentile of the latency, in whole milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p99: Option<f64>,
    /// Number of call attempts, by destination zone.
    pub zones: BTreeMap<String, u64>,
}

/// The stored state of a zone's newest drain or undrain. Zones read only its [`TrafficShift`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Record")]
pub struct DrainRecord {
    #[serde(flatten)]
    pub shift: TrafficShift,
    pub goal: DrainDirection,
    pub phase: DrainPhase,
    /// A sentence for users about the drain's last step and its reason.
    pub message: String,
    /// When the drain or undrain began (RFC 3339). The health checks (gates) compare each step with the calls before this time.
    pub started: String,
    /// When the current step began (RFC 3339).
    pub step_started: String,
    /// The percentage of calls that went to other zones when the drain or undrain began. If a health check (gate) fails, the rollback
    /// restores this value.
    pub from: u8,
    /// How long the traffic is monitored after each step, before the next step begins.
    pub bake: GoDuration,
    /// How much additional latency is tolerated. The health check (gate) for slow calls counts a call as slow only if its latency has grown
    /// by more than this.
    pub extra_latency: GoDuration,
    /// The health checks (gates) whose failure does not stop the drain.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ignore: BTreeSet<RolloutGate>,
    /// Whether the user forced the drain. A forced drain may finish even if no other zone can take the calls of a multi-zone service, if a
    /// proxy stays behind, or if a step has no calls.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub forced: bool,
    /// Zones that were offline or did not support drains when the user forced the drain. The drain does not wait for them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub without: BTreeSet<String>,
    /// Set if the drain is a drill, which is a test that undrains the zone automatically. The value is how long the zone stays drained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<GoDuration>,
    /// Why the drill failed, if this drain is a drill (a test drain that ends automatically) and it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Call statistics for the time before the first step, and for each finished step.
    pub report: Vec<DrainPeriodStats>,
}

impl StoredRecord for DrainRecord {
    const KIND: InternalRecordKind = InternalRecordKind::Drain;
}

impl DrainRecord {
    /// Whether the drain or undrain is running or paused. The leader must then supervise it.
    pub fn is_active(&self) -> bool {
        self.is_running() || self.phase == DrainPhase::Paused
    }

    /// Whether the next step begins automatically, without a user's action.
    pub fn is_running(&self) -> bool {
        matches!(self.phase, DrainPhase::Draining | DrainPhase::Undraining) || (self.phase == DrainPhase::Drained && self.drill.is_some())
    }

    pub(super) fn started(&self) -> Timestamp {
        Timestamp::parse_rfc3339(&self.started).unwrap_or_default()
    }

    pub(super) fn step_started(&self) -> Timestamp {
        Timestamp::parse_rfc3339(&self.step_started).unwrap_or_default()
    }

    /// Starts a drain or an undrain at `now`, from the current percentage of moved calls. The health checks will compare its steps with the
    /// calls before `now`.
    pub(super) fn turn(&mut self, goal: DrainDirection, now: Timestamp) {
        (self.goal, self.from, self.started) = (goal, self.shift.percent, now.rfc3339());
    }

    /// Begins a step in which `percent` of the zone's calls go to other zones. If that is the current step, its monitoring time starts
    /// again.
    pub(super) fn begin_step(&mut self, percent: u8, why: &str, now: Timestamp) {
        (self.shift.percent, self.step_started) = (percent, now.rfc3339());
        (self.phase, self.message) = match self.goal {
            DrainDirection::Drain => (DrainPhase::Draining, format!("{percent} % of its calls go to other zones")),
            DrainDirection::Undrain => (
                DrainPhase::Undraining,
                format!("{} % of its calls are back", DRAINED.saturating_sub(percent)),
            ),
        };
        self.explain(why);
    }

    /// Begins the next step, or finishes after the last one.
    pub(super) fn advance(&mut self, why: &str, now: Timestamp) {
        match self.goal.step_after(self.shift.percent) {
            Some(percent) => self.begin_step(percent, why, now),
            None => self.finish(why, now),
        }
    }

    /// Skips all remaining steps and sets the final state of the drain or undrain.
    pub(super) fn finish(&mut self, why: &str, now: Timestamp) {
        (self.shift.percent, self.step_started) = (self.goal.percent(), now.rfc3339());
        (self.phase, self.message) = match (self.goal, self.drill, &self.problem) {
            (DrainDirection::Drain, None, _) => (DrainPhase::Drained, "drained".to_owned()),
            (DrainDirection::Drain, Some(time), _) => (DrainPhase::Drained, format!("drained for a drill of {time}")),
            (DrainDirection::Undrain, None, _) => (DrainPhase::Undrained, "undrained".to_owned()),
            (DrainDirection::Undrain, Some(_), None) => (DrainPhase::Undrained, "undrained, and the drill has passed".to_owned()),
            (DrainDirection::Undrain, Some(_), Some(problem)) => {
                (DrainPhase::Undrained, format!("undrained, and the drill has failed ({problem})"))
            }
        };
        self.explain(why);
    }

    pub(super) fn pause(&mut self, why: &str) {
        self.phase = DrainPhase::Paused;
        self.message = format!("paused while {} % of its calls go to other zones: {why}", self.shift.percent);
    }

    pub(super) fn roll_back(&mut self, why: &str) {
        let state = match self.from {
            0 => "it gets all its calls again".to_owned(),
            percent => format!("{percent} % of its calls go to other zones again"),
        };
        (self.phase, self.shift.percent, self.message) = (DrainPhase::RolledBack, self.from, format!("rolled back, and {state}: {why}"));
    }

    pub(super) fn add_period(&mut self, period: DrainPeriodStats) {
        if self.report.len() >= MAX_PERIODS {
            self.report.remove(1);
        }
        self.report.push(period);
    }

    fn explain(&mut self, why: &str) {
        if !why.is_empty() {
            self.message = format!("{}: {why}", self.message);
        }
    }

    /// Returns the store operation that writes this record. The operation fails if the stored record has changed since `view` was read. The
    /// record is deleted together with its Zone.
    pub fn put(&self, zone: &str, view: &StoreView) -> Option<WriteOp> {
        let mut put = self.save(labels::WritingControlPlane::Global, &Self::KIND.named(zone), view)?;
        put.owner = ResourceKey::new(Kind::Zone, "", zone).ok();
        Some(WriteOp::Put(put))
    }
}

/// A zone's newest drain or undrain, as it is stored.
#[derive(Clone, Debug)]
pub struct ZoneDrain {
    pub zone: String,
    pub resource: Arc<Resource>,
    pub record: DrainRecord,
    /// Set if the stored record cannot be read. `record` then shows a paused drain, which only a user may replace.
    pub unreadable: Option<UnreadableRecord>,
}

impl ZoneDrain {
    /// Reads a stored drain. Returns `None` for any other resource.
    pub fn of(resource: &Arc<Resource>) -> Option<Self> {
        let (zone, parsed) = (records::drained_zone(resource)?.to_owned(), DrainRecord::parse(resource));
        let paused = |why: UnreadableRecord| DrainRecord {
            // Zones read only this part, so they may still follow it.
            shift: TrafficShift::parse(resource).unwrap_or_default(),
            phase: DrainPhase::Paused,
            message: why.explained(),
            ..DrainRecord::default()
        };
        Some(Self {
            zone,
            unreadable: parsed.as_ref().err().cloned(),
            record: parsed.unwrap_or_else(paused),
            resource: resource.clone(),
        })
    }

    /// Returns the drain of a zone, or `None` if it has never had one.
    pub fn get(view: &StoreView, zone: &str) -> Option<Self> {
        Self::of(records::get(view, &DrainRecord::KIND.named(zone))?)
    }

    /// Lists the drains of all zones, also those that have ended.
    pub fn all(view: &StoreView) -> impl Iterator<Item = Self> {
        DrainRecord::KIND.list(view).filter_map(Self::of)
    }

    /// Lists the drains that the leader supervises.
    pub fn active(view: &StoreView) -> impl Iterator<Item = Self> {
        Self::all(view).filter(|drain| drain.record.is_active() && drain.unreadable.is_none())
    }
}

/// The response to `GET /zones/{name}/_drain`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct DrainStatus {
    pub zone: String,
    #[serde(flatten)]
    pub record: DrainRecord,
    /// Whether the next step begins automatically, without a user's action.
    pub running: bool,
    /// One message for each zone whose proxies may not be applying the current step.
    pub not_following: Vec<String>,
}

impl DrainStatus {
    pub fn of(zone: &str, catalog: &ResourceCatalog) -> Self {
        let Some(drain) = ZoneDrain::get(&catalog.durable, zone) else {
            let mut status = Self::default();
            (status.zone, status.record.message) = (zone.to_owned(), "it has never been drained".to_owned());
            return status;
        };
        // After the drain has ended, do not report a zone that is connected and has only not stored the last step yet. Every zone needs a
        // moment for that.
        let is_relevant = |lag: Lag| drain.record.is_active() || (drain.record.shift.percent > 0 && lag != Lag::Behind);
        let lagging = zones::lagging(catalog, drain.resource.mod_revision).filter(|(_, lag)| is_relevant(*lag));
        Self {
            zone: zone.to_owned(),
            running: drain.record.is_running(),
            not_following: lagging.map(|(zone, lag)| lag.describe(zone)).collect(),
            record: drain.record,
        }
    }
}
