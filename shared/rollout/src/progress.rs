//! The progress report of a rollout: its waves, and statistics of the calls through changed proxies. The report compares these calls with
//! earlier calls and with calls through unchanged proxies.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ursa_model::{
    Resource, Timestamp,
    kind::rollout::{Rollout, RolloutPhase, RolloutStatus},
};
use ursa_questions::question::DiagnosticQueryHandler;
use ursa_state::ResourceCatalog;
use ursa_traffic::picture::{MissingZone, TrafficStats};

use crate::{
    ActiveRollout, RolloutScope, TrafficSample, WaveBaseline,
    effect::{self, Effect},
    gates::RolloutGateInput,
    sample::{Statistics, seconds},
    scope::Exposure,
    supervisor::gates,
    upgrade::describe,
    waves::some_of,
};

/// Maximum number of detected problems that a progress report shows.
const FINDINGS: usize = 5;

/// A rollout's state for display: its phase, its waves and its call statistics.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Progress")]
pub struct RolloutProgress {
    pub mesh: String,
    pub name: String,
    pub phase: RolloutPhase,
    /// The state in one line.
    pub summary: String,
    /// The newest wave that has begun. The first is 1.
    pub wave: usize,
    pub waves: Vec<String>,
    /// Whether the rollout gives proxies a new version. If it is stopped, only its last wave goes back.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_upgrade: bool,
    /// Whether machines are still returning to their previous version.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub going_back: bool,
    /// Describes the last step and its reason. `since` and `revision` are the time and the revision of that step.
    pub message: String,
    pub since: String,
    pub revision: u64,
    /// Seconds of the bake time that are left. Set only while the bake time is running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_left: Option<u64>,
    /// Zones of the wave that do not have the changes yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waiting_for: Vec<String>,
    /// Names the proxies of the wave that do not run the changes yet, although their zones have them.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waiting_for_proxies: String,
    /// Call statistics. Present only while the rollout is active.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub calls: Option<RolloutCallStats>,
}

/// Statistics of the calls that the rollout's changes affect.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(rename = "Calls")]
pub struct RolloutCallStats {
    /// Calls through proxies that have the changes, since they run them but at most in the last two minutes.
    pub with: TrafficStats,
    /// Calls between the same callers and callees as in `with`, but from before the wave began.
    pub before: TrafficStats,
    /// Calls in the same period as `with`, through proxies that get the changes later.
    pub without: TrafficStats,
    /// Problems that the gates have found in the calls, but that have not stopped the rollout so far.
    pub findings: Vec<String>,
    /// Zones that did not report their calls.
    pub missing: Vec<MissingZone>,
}

impl RolloutProgress {
    /// Builds the report. It has no call statistics without `zones`, or after the rollout has ended.
    pub async fn of(stored: &Arc<Resource>, catalog: &ResourceCatalog, zones: Option<&dyn DiagnosticQueryHandler>, now: Timestamp) -> Self {
        let (spec, status): (Rollout, RolloutStatus) = (stored.spec().unwrap_or_default(), stored.status().unwrap_or_default());
        let mut progress = Self {
            mesh: stored.mesh().to_owned(),
            name: stored.name().to_owned(),
            phase: status.phase,
            summary: status.message.clone(),
            wave: status.wave,
            waves: (1..=spec.waves.len()).map(|wave| describe(&spec, wave)).collect(),
            is_upgrade: spec.is_upgrade(),
            going_back: status.going_back,
            since: stored.modified.rfc3339(),
            revision: stored.mod_revision,
            seconds_left: status
                .watched_since()
                .map(|since| spec.bake.0.as_secs().saturating_sub(seconds(since, now))),
            message: status.message,
            ..Self::default()
        };
        let Some(rollout) = ActiveRollout::of(stored) else {
            return progress;
        };
        if let Some(zones) = zones {
            progress.calls = Some(RolloutCallStats::of(&rollout, catalog, zones, now).await);
        }
        let is_switching = progress.is_upgrade && progress.seconds_left.is_none();
        if progress.phase == RolloutPhase::Running && !is_switching {
            if progress.seconds_left.is_none() {
                progress.waiting_for = rollout.waiting_for(catalog);
                if let Some(zones) = zones.filter(|_| progress.waiting_for.is_empty()) {
                    let effect = Box::pin(Effect::ask(None, catalog, zones)).await;
                    let scope = RolloutScope::of(&rollout, catalog);
                    let lagging = effect.lagging(0).filter(|(zone, lag)| scope.of_proxy(zone, lag).has_changes());
                    progress.waiting_for_proxies = effect::names(&Vec::from_iter(lagging));
                }
            }
            progress.summary = progress.running();
        }
        progress
    }

    /// Summarizes a running rollout, as in `wave 2 of 3 (west), failed 0.2 % against 0.2 % before, p99 31 against 30 ms, next step in 3 min`.
    fn running(&self) -> String {
        let zones = self.waves.get(self.wave.saturating_sub(1)).map_or("", String::as_str);
        let mut parts = vec![format!("wave {} of {} ({zones})", self.wave, self.waves.len())];
        match &self.calls {
            Some(RolloutCallStats { with, before, .. }) if with.calls > 0 => {
                let against = match before.calls {
                    0 => String::new(),
                    _ => format!(" against {:.1} % before", before.failed_share * 100.0),
                };
                parts.push(format!("{} calls, failed {:.1} %{against}", with.calls, with.failed_share * 100.0));
                parts.extend(
                    with.latency
                        .zip(before.latency)
                        .map(|(with, before)| format!("p99 {} against {} ms", with.p99, before.p99)),
                );
            }
            Some(_) => parts.push("no calls yet".to_owned()),
            None => {}
        }
        match self.seconds_left {
            Some(left @ ..120) => parts.push(format!("next step in {left} s")),
            Some(left) => parts.push(format!("next step in {} min", left.div_ceil(60))),
            None if !self.waiting_for_proxies.is_empty() => parts.push(format!("waiting for {}", self.waiting_for_proxies)),
            None if self.waiting_for.is_empty() => {}
            None => parts.push(format!("waiting for {}", some_of(self.waiting_for.iter().map(String::as_str)))),
        }
        parts.join(", ")
    }
}

impl RolloutCallStats {
    async fn of(rollout: &ActiveRollout, catalog: &ResourceCatalog, zones: &dyn DiagnosticQueryHandler, now: Timestamp) -> Self {
        let mut scope = RolloutScope::of(rollout, catalog);
        let mut baseline = WaveBaseline::default();
        baseline.complete(rollout, catalog, zones, now).await;
        // A paused rollout does not store since when its proxies run the changes.
        let since = match rollout.status.phase {
            RolloutPhase::Running => rollout.status.watched_since().unwrap_or(now),
            _ => rollout.status.wave_started(),
        };
        let sample = Statistics::of(rollout, zones).since(since, now).await;
        let age = seconds(since, now);
        scope.note_baked(age);
        scope.follow(&baseline.wave);
        scope.follow(&sample);
        let scope = &scope;
        let figures = |sample: &TrafficSample, is_wanted: fn(Exposure) -> bool| {
            let seconds = sample.seconds.values().copied().max().unwrap_or(0);
            TrafficStats::of(&sample.sum(|edge| is_wanted(scope.of_edge(edge))), 0, seconds)
        };
        let comparison = RolloutGateInput {
            scope,
            before: &baseline,
            now: &sample,
        };
        let findings = comparison.findings(&gates(rollout, &sample, age));
        // Normal failure rates differ between pairs of caller and callee. So take the baseline only from the pairs that have calls now.
        let earlier = sample
            .edges
            .keys()
            .filter_map(|edge| Some((edge.clone(), baseline.of(edge)?.clone())));
        let before = TrafficSample {
            edges: earlier.collect(),
            seconds: baseline.wave.seconds.clone(),
            ..TrafficSample::default()
        };
        Self {
            with: figures(&sample, Exposure::has_changes),
            before: figures(&before, Exposure::has_changes),
            without: figures(&sample, |exposure| exposure == Exposure::Later),
            findings: findings.into_iter().take(FINDINGS).map(|finding| finding.text).collect(),
            // In the first second, only the baseline has asked the zones.
            missing: if age == 0 { baseline.wave.missing } else { sample.missing },
        }
    }
}
