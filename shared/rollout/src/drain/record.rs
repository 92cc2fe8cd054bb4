//! The stored state of a zone's drain, and its transitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use serde_json::json;
use ursa_model::{
    Kind, Labels, Resource, ResourceKey, Timestamp,
    drain::{self, DRAINED, Shift},
    duration::GoDuration,
    kind::rollout::Gate,
    labels,
};
use ursa_state::{Catalog, Expect, Op, Put, View};

use super::zones::{self, Lag};

/// Per cent of the calls that have moved after each step, in either direction.
const STEPS: [u8; 3] = [10, 50, DRAINED];
/// Maximum number of periods in a report. The first one and the newest ones are kept.
const MAX_PERIODS: usize = 16;

/// The direction in which calls move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Goal {
    /// Calls leave the zone.
    Drain,
    /// Calls come back to the zone.
    #[default]
    Undrain,
}

impl Goal {
    /// Per cent of the zone's calls that go to other zones at the end.
    pub(super) fn percent(self) -> u8 {
        if self == Self::Drain { DRAINED } else { 0 }
    }

    /// The step after `percent`, or `None` if the goal is reached.
    fn step_after(self, percent: u8) -> Option<u8> {
        match self {
            Self::Drain => STEPS.into_iter().find(|step| *step > percent),
            Self::Undrain => STEPS.into_iter().map(|step| DRAINED - step).find(|step| *step < percent),
        }
    }
}

/// How far a drain or undrain is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Draining,
    /// The calls have left the zone. In a drill, they come back at a set time.
    Drained,
    Undraining,
    /// The zone gets all its calls.
    #[default]
    Undrained,
    /// No further step begins. The gates can still roll back.
    Paused,
    /// A gate failed, and the calls go where they went before.
    RolledBack,
}

/// The calls that a drain affects, before it or during one of its steps.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Period {
    /// `before`, `draining`, `drained` or `undraining`.
    pub name: String,
    /// Per cent of the zone's calls that were told to go to other zones.
    pub percent: u8,
    /// Seconds that the numbers cover.
    pub seconds: u64,
    pub calls: u64,
    pub failed: u64,
    /// The 99th percentile of the latency, in whole milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p99: Option<f64>,
    /// Attempts by the zone that they went to.
    pub zones: BTreeMap<String, u64>,
}

/// The stored state of a zone's newest drain or undrain. Zones read only its [`Shift`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    #[serde(flatten)]
    pub shift: Shift,
    pub goal: Goal,
    pub phase: Phase,
    /// A sentence for users about the drain's last step and its reason.
    pub message: String,
    /// When the calls began to move towards the goal (RFC 3339). The gates compare calls with those before this time.
    pub started: String,
    /// When the current step began (RFC 3339).
    pub step_started: String,
    /// The per cent to which a failed gate rolls back.
    pub from: u8,
    /// How long each step is watched.
    pub bake: GoDuration,
    /// How much longer a call may take before the gate for slow calls counts it.
    pub extra_latency: GoDuration,
    /// Gates that do not stop the drain.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ignore: BTreeSet<Gate>,
    /// The user has accepted that services stay in the zone although other zones have them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub forced: bool,
    /// Zones that the user has accepted to be offline, or unable to follow.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub without: BTreeSet<String>,
    /// In a drill, how long the zone stays drained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drill: Option<GoDuration>,
    /// Why a drill has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The calls before the first step, and during each finished one.
    pub report: Vec<Period>,
}

impl Record {
    /// Whether the leader must watch it.
    pub fn is_active(&self) -> bool {
        self.is_running() || self.phase == Phase::Paused
    }

    /// Whether a next step follows without a person.
    pub fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Draining | Phase::Undraining) || (self.phase == Phase::Drained && self.drill.is_some())
    }

    pub(super) fn started(&self) -> Timestamp {
        Timestamp::parse_rfc3339(&self.started).unwrap_or_default()
    }

    pub(super) fn step_started(&self) -> Timestamp {
        Timestamp::parse_rfc3339(&self.step_started).unwrap_or_default()
    }

    /// Sets a new goal. The calls before `now` become the baseline.
    pub(super) fn turn(&mut self, goal: Goal, now: Timestamp) {
        (self.goal, self.from, self.started) = (goal, self.shift.percent, now.rfc3339());
    }

    /// Begins a step, or watches the current one again.
    pub(super) fn begin_step(&mut self, percent: u8, why: &str, now: Timestamp) {
        (self.shift.percent, self.step_started) = (percent, now.rfc3339());
        (self.phase, self.message) = match self.goal {
            Goal::Drain => (Phase::Draining, format!("{percent} % of its calls go to other zones")),
            Goal::Undrain => (
                Phase::Undraining,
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

    /// Goes to the goal at once.
    pub(super) fn finish(&mut self, why: &str, now: Timestamp) {
        (self.shift.percent, self.step_started) = (self.goal.percent(), now.rfc3339());
        (self.phase, self.message) = match (self.goal, self.drill, &self.problem) {
            (Goal::Drain, None, _) => (Phase::Drained, "drained".to_owned()),
            (Goal::Drain, Some(time), _) => (Phase::Drained, format!("drained for a drill of {time}")),
            (Goal::Undrain, None, _) => (Phase::Undrained, "undrained".to_owned()),
            (Goal::Undrain, Some(_), None) => (Phase::Undrained, "undrained, and the drill has passed".to_owned()),
            (Goal::Undrain, Some(_), Some(problem)) => (Phase::Undrained, format!("undrained, and the drill has failed ({problem})")),
        };
        self.explain(why);
    }

    pub(super) fn pause(&mut self, why: &str) {
        self.phase = Phase::Paused;
        self.message = format!("paused while {} % of its calls go to other zones: {why}", self.shift.percent);
    }

    pub(super) fn roll_back(&mut self, why: &str) {
        let state = match self.from {
            0 => "it gets all its calls again".to_owned(),
            percent => format!("{percent} % of its calls go to other zones again"),
        };
        (self.phase, self.shift.percent, self.message) = (Phase::RolledBack, self.from, format!("rolled back, and {state}: {why}"));
    }

    pub(super) fn add_period(&mut self, period: Period) {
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

    /// Returns the op that stores this record, if the stored one is still that of `view`. It is deleted with its Zone.
    pub fn put(&self, zone: &str, view: &View) -> Option<Op> {
        let key = drain::key(zone)?;
        Some(Op::Put(Put {
            labels: labels::computed(labels::Site::Global, Kind::Config, "", key.name(), Labels::new(), None),
            spec: json!({"config": serde_json::to_string(self).ok()?}),
            status: None,
            owner: ResourceKey::new(Kind::Zone, "", zone).ok(),
            expect: view.get(&key).map_or(Expect::Absent, |stored| Expect::Version(stored.version)),
            key,
        }))
    }
}

/// A zone's newest drain or undrain, as it is stored.
#[derive(Clone, Debug)]
pub struct Drain {
    pub zone: String,
    pub resource: Arc<Resource>,
    pub record: Record,
}

impl Drain {
    /// Reads a stored drain. Returns `None` for any other resource.
    pub fn of(resource: &Arc<Resource>) -> Option<Self> {
        Some(Self {
            zone: drain::zone_of(resource)?.to_owned(),
            record: drain::read(resource).ok()?,
            resource: resource.clone(),
        })
    }

    /// Returns the drain of a zone, or `None` if it has never had one.
    pub fn get(view: &View, zone: &str) -> Option<Self> {
        Self::of(view.get(&drain::key(zone)?)?)
    }

    /// Lists the drains of all zones, also those that have ended.
    pub fn all(view: &View) -> impl Iterator<Item = Self> {
        view.list(Kind::Config).filter_map(Self::of)
    }
}

/// The answer of `GET /zones/{name}/_drain`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub zone: String,
    #[serde(flatten)]
    pub record: Record,
    /// Whether a next step follows without a person.
    pub running: bool,
    /// A message for each zone whose callers may not follow the current step.
    pub not_following: Vec<String>,
}

impl Status {
    pub fn of(zone: &str, catalog: &Catalog) -> Self {
        let Some(drain) = Drain::get(&catalog.durable, zone) else {
            let mut status = Self::default();
            (status.zone, status.record.message) = (zone.to_owned(), "it has never been drained".to_owned());
            return status;
        };
        // A connected zone stores the last step a moment after it was taken.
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
