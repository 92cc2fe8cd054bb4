//! The calls of a mesh during one period, as its zones report them.

use std::collections::BTreeMap;

use ursa_model::Timestamp;
use ursa_state::question::Respondent;
use ursa_traffic::{Counts, Edge, Query, Window, ledger::RECENT, picture::Missing};

use crate::Active;

/// Length of the baseline before a wave in seconds, while the zones still have it in memory.
const BASELINE: u64 = 90;
/// Length of the baseline in seconds when it comes from the zones' history, which has whole minutes.
const SAVED_BASELINE: u64 = 300;

/// Call counts per edge for one period, merged from the zones' reports.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    pub(crate) edges: BTreeMap<Edge, Counts>,
    /// The time that the numbers of each zone cover. A zone counts the calls that its proxies make.
    pub(crate) seconds: BTreeMap<String, u64>,
    pub(crate) missing: Vec<Missing>,
}

/// Whole seconds from one time to a later one.
pub(crate) fn seconds(from: Timestamp, to: Timestamp) -> u64 {
    to.0.saturating_sub(from.0) / 1000
}

impl Sample {
    /// Adds the answers of zones that are not in it yet.
    pub fn add(&mut self, answers: Vec<Result<Window, Missing>>) {
        self.missing.clear();
        for answer in answers {
            match answer {
                Ok(window) if !self.seconds.contains_key(&window.zone) => {
                    self.seconds.insert(window.zone, window.seconds);
                    self.edges.extend(window.flows.into_iter().map(|flow| (flow.edge, flow.counts)));
                }
                Err(missing) if !self.seconds.contains_key(&missing.zone) => self.missing.push(missing),
                _ => {}
            }
        }
    }

    /// The calls of the last `window` seconds.
    pub(crate) async fn last(window: u64, rollout: &Active, zones: &dyn Respondent) -> Self {
        let mut sample = Self::default();
        sample.add(zones.traffic(query(rollout, window.max(1), None)).await);
        sample
    }

    /// The calls since the wave began, at most of the last two minutes.
    pub(crate) async fn of_wave(rollout: &Active, zones: &dyn Respondent, now: Timestamp) -> Self {
        Self::last(seconds(rollout.status.wave_started(), now).min(RECENT), rollout, zones).await
    }

    /// Adds the calls before the wave began.
    pub(crate) async fn add_baseline(&mut self, rollout: &Active, zones: &dyn Respondent, now: Timestamp) {
        // One more second, so that rounding lets no call of the wave in.
        let ago = seconds(rollout.status.wave_started(), now) + 1;
        let window = if ago + BASELINE <= RECENT { BASELINE } else { SAVED_BASELINE };
        self.add(zones.traffic(query(rollout, window, Some(ago))).await);
    }

    /// The sum of some edges.
    pub(crate) fn sum(&self, is_wanted: impl Fn(&Edge) -> bool) -> Counts {
        let mut sum = Counts::default();
        self.edges
            .iter()
            .filter(|(edge, _)| is_wanted(edge))
            .for_each(|(_, counts)| sum.add_calls(counts));
        sum
    }
}

fn query(rollout: &Active, window: u64, ago: Option<u64>) -> Query {
    Query {
        mesh: Some(rollout.resource.mesh().to_owned()),
        window,
        ago,
        ..Query::default()
    }
}
