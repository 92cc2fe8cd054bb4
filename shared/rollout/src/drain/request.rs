//! Turns a user's request to drain or undrain a zone into the next stored state.

use std::{collections::BTreeSet, ops::RangeInclusive, time::Duration};

use serde::{Deserialize, Serialize};
use ursa_model::{FieldViolations, Timestamp, duration::GoDuration, kind::rollout::RolloutGate};
use ursa_state::ResourceCatalog;

use super::{
    DrainDirection, DrainPhase, DrainPlan, DrainRecord, DrainStatus, ZoneDrain,
    services::Services,
    zones::{self, Lag},
};

/// Default bake time: how long each step of a drain is monitored before the next step begins.
const BAKE: Duration = Duration::from_secs(60);
/// Default of [`DrainRequest::extra_latency`]: a round trip between two continents.
const EXTRA_LATENCY: Duration = Duration::from_millis(200);
/// Minimum and maximum bake time (how long each step is monitored). Sidecars report their call statistics at most once every 2 s.
const BAKE_LIMITS: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(3600);
/// Minimum and maximum duration of a drill (a drain that is undone automatically). The maximum exists because a new leader must read the
/// traffic statistics from before the drill, and zones keep those for only one day.
const DRILL_LIMITS: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(12 * 3600);
const EXTRA_LATENCY_LIMITS: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(60);

/// The body of `POST /zones/{name}/_drain` and `_undrain`. Unknown fields are rejected, so that a misspelt `dryRun` cannot start a drain.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct DrainRequest {
    /// Return the plan, and do not start the drain.
    pub dry_run: bool,
    /// How long each step of the drain is monitored before the next step begins.
    pub bake: Option<GoDuration>,
    /// How much longer than before a call may take during the drain without counting as slow.
    pub extra_latency: Option<GoDuration>,
    /// The health checks (gates) to ignore. Their failure does not stop the drain.
    pub ignore: Option<BTreeSet<RolloutGate>>,
    /// If set, the drain is a drill: traffic returns to the zone automatically after the zone has been drained for this duration.
    #[serde(rename = "for")]
    pub drill: Option<GoDuration>,
    /// Move all calls at once, without steps and gates.
    pub now: bool,
    /// Proceed even if the plan lists obstacles.
    pub force: bool,
}

/// The response to `POST /zones/{name}/_drain` and `_undrain`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct DrainResult {
    /// The plan of a drain. An undrain has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<DrainPlan>,
    pub status: DrainStatus,
    pub warnings: Vec<String>,
}

/// Why a drain or undrain does not start.
#[derive(Clone, Debug)]
pub enum DrainStartError {
    /// The request must be corrected.
    Invalid(FieldViolations),
    /// The current state of the zones does not allow the request. The text says how to continue.
    Conflict(String),
}

impl DrainRequest {
    /// Checks the request's own fields.
    ///
    /// # Errors
    /// [`DrainStartError::Invalid`].
    pub fn validate(&self, goal: DrainDirection) -> Result<(), DrainStartError> {
        let mut found = FieldViolations::default();
        for (field, given, limits) in [
            ("bake", self.bake, BAKE_LIMITS),
            ("for", self.drill, DRILL_LIMITS),
            ("extraLatency", self.extra_latency, EXTRA_LATENCY_LIMITS),
        ] {
            if given.is_some_and(|given| !limits.contains(&given.0)) {
                let (least, most) = (GoDuration(*limits.start()), GoDuration(*limits.end()));
                found.add(field, format!("must be from {least} to {most}"));
            }
        }
        if goal == DrainDirection::Undrain && self.drill.is_some() {
            found.add("for", "only a drain can be a drill");
        }
        let mut ignored = self.ignore.iter().flatten();
        if ignored.any(|gate| !matches!(gate, RolloutGate::Failed | RolloutGate::Refused | RolloutGate::Slow)) {
            found.add("ignore", "a drain has the gates failed, refused and slow");
        }
        if found.is_empty() {
            Ok(())
        } else {
            Err(DrainStartError::Invalid(found))
        }
    }

    /// Returns the zone's stored drain. No step can follow an unreadable one, so only a request with `now` and `force` may replace that.
    fn stored(&self, zone: &str, catalog: &ResourceCatalog) -> Result<DrainRecord, DrainStartError> {
        match ZoneDrain::get(&catalog.durable, zone) {
            Some(ZoneDrain { unreadable: Some(why), .. }) if !(self.now && self.force) => Err(DrainStartError::Conflict(why.explained())),
            drain => Ok(drain.map(|drain| drain.record).unwrap_or_default()),
        }
    }

    /// Returns the record to store in order to begin or continue a drain. Returns `None` if the zone is already drained.
    ///
    /// # Errors
    /// [`DrainStartError::Conflict`].
    pub fn drain(
        &self,
        zone: &str,
        plan: &DrainPlan,
        catalog: &ResourceCatalog,
        now: Timestamp,
    ) -> Result<Option<DrainRecord>, DrainStartError> {
        let stored = self.stored(zone, catalog)?;
        if self.drill.is_some() && stored.shift.percent > 0 {
            return Err(DrainStartError::Conflict(format!(
                "a drill begins with all calls in the zone: run `ursactl zone undrain {zone}` first"
            )));
        }
        if !stored.is_active() && stored.shift.percent == DrainDirection::Drain.percent() {
            return Ok(None);
        }
        if !plan.obstacles.is_empty() && !self.force {
            return Err(needs_force(&plan.obstacles.join("; ")));
        }
        let mut record = stored.clone();
        let services = Services::of(zone, catalog);
        record.shift.gateways = services.leaving_gateways();
        let mut record = self.start(record, DrainDirection::Drain, catalog, now);
        if let Some(warning) = services.relay_warning().filter(|_| record.phase == DrainPhase::Drained) {
            record.message = format!("{}; {warning}", record.message);
        }
        Ok(Some(record))
    }

    /// Returns the record to store in order to begin or continue an undrain. Returns `None` if no traffic is shifted away from the zone.
    ///
    /// # Errors
    /// [`DrainStartError::Conflict`].
    pub fn undrain(&self, zone: &str, catalog: &ResourceCatalog, now: Timestamp) -> Result<Option<DrainRecord>, DrainStartError> {
        let stored = self.stored(zone, catalog)?;
        if !stored.is_active() && stored.shift.percent == 0 {
            return Ok(None);
        }
        if !zones::is_online(catalog, zone) && !self.force {
            return Err(needs_force(&format!("zone {zone} is offline, and may be unable to take calls")));
        }
        Ok(Some(self.start(stored, DrainDirection::Undrain, catalog, now)))
    }

    /// Returns the record that starts moving traffic towards `goal`. If `record` is already active with the same goal, monitoring of its
    /// current step restarts, and settings that the request omits keep their values.
    fn start(&self, mut record: DrainRecord, goal: DrainDirection, catalog: &ResourceCatalog, now: Timestamp) -> DrainRecord {
        let continues = record.is_active() && record.goal == goal;
        if !continues {
            record = DrainRecord {
                shift: record.shift,
                bake: GoDuration(BAKE),
                extra_latency: GoDuration(EXTRA_LATENCY),
                ..DrainRecord::default()
            };
            record.turn(goal, now);
        }
        let is_holding = record.phase == DrainPhase::Drained;
        record.bake = self.bake.unwrap_or(record.bake);
        record.extra_latency = self.extra_latency.unwrap_or(record.extra_latency);
        record.ignore = self.ignore.clone().unwrap_or(record.ignore);
        (record.drill, record.problem, record.forced) = (self.drill, None, self.force);
        let absent = zones::lagging(catalog, 0).filter(|(_, lag)| self.force && *lag != Lag::Behind);
        record.without = absent.map(|(zone, _)| zone.to_owned()).collect();
        match continues {
            _ if self.now => record.finish("at once, without gates", now),
            true if is_holding => record.finish("the drill has become a drain", now),
            true => record.begin_step(record.shift.percent, "the step is watched again", now),
            false => record.advance("", now),
        }
        record
    }
}

fn needs_force(why: &str) -> DrainStartError {
    DrainStartError::Conflict(format!(
        "{why}. To continue in spite of this, add --force (\"force\": true at the API)"
    ))
}
