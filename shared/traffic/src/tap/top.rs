//! Sums up the calls of a tap by path, instance or caller.
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::{CallResult, TappedCall};
use crate::counts::CallCounts;
use crate::picture::{ListOptions, TrafficStats, sorted};

/// The longest period that is summed, in seconds.
pub const MAX_WINDOW: u64 = 120;

/// The property by which calls are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TapGroupBy {
    Path,
    Instance,
    Caller,
}

/// The sums of a tap's newest calls.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct TapSummary {
    /// Seconds that the sums cover.
    pub seconds: u64,
    /// The number of groups. `groups` lists only the first ones.
    pub group_count: usize,
    pub groups: Vec<TapGroup>,
}

/// The calls with one path, instance or caller.
#[derive(Clone, Debug, Default, Serialize, Deserialize, schemars::JsonSchema)]
pub struct TapGroup {
    pub name: String,
    #[serde(flatten)]
    pub figures: TrafficStats,
    /// Why the newest bad call went wrong.
    pub reason: String,
}

/// The sums of a tap, second by second.
#[derive(Debug)]
pub struct TapAggregator {
    by: TapGroupBy,
    window: u64,
    options: ListOptions,
    /// The time of each round, with the counts and the newest reason of each group.
    rounds: VecDeque<(u64, Sums)>,
}

type Sums = BTreeMap<String, (CallCounts, String)>;

fn add_to(sums: &mut Sums, name: String, counts: &CallCounts, reason: &str) {
    let (sum, newest) = sums.entry(name).or_default();
    sum.add(counts);
    if !reason.is_empty() {
        reason.clone_into(newest);
    }
}

/// Replaces the segments of a path that are numbers or hexadecimal ids, so that `/orders/17` and `/orders/18` are one group.
fn pattern(path: &str) -> String {
    let is_id = |segment: &str| {
        let is_number = !segment.is_empty() && segment.bytes().all(|byte| byte.is_ascii_digit());
        is_number || (segment.len() >= 16 && segment.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
    };
    Vec::from_iter(path.split('/').map(|segment| if is_id(segment) { "{id}" } else { segment })).join("/")
}

impl TapAggregator {
    /// Creates sums over the last `window` seconds.
    pub fn new(by: TapGroupBy, window: u64, options: ListOptions) -> Self {
        Self {
            by,
            window,
            options,
            rounds: VecDeque::new(),
        }
    }

    /// Adds the calls that have arrived `now` seconds after the start of the tap, and returns the new sums.
    pub fn add(&mut self, now: u64, calls: &[TappedCall]) -> TapSummary {
        let mut round = Sums::new();
        for call in calls {
            let name = match self.by {
                TapGroupBy::Path if call.method.is_empty() => "TCP".to_owned(),
                TapGroupBy::Path => format!("{} {}", call.method, pattern(&call.path)),
                TapGroupBy::Instance if call.instance.is_empty() => "no instance".to_owned(),
                TapGroupBy::Instance => call.instance.clone(),
                TapGroupBy::Caller => format!("{} in {}", call.from, call.from.zone),
            };
            let with = |result| if call.result == result { call.weight } else { 0 };
            let mut counts = CallCounts {
                requests: call.weight,
                status_4xx: with(CallResult::Refused),
                status_5xx: with(CallResult::Failed),
                sent_bytes: call.sent_bytes.saturating_mul(call.weight),
                received_bytes: call.received_bytes.saturating_mul(call.weight),
                ..CallCounts::default()
            };
            counts
                .latency
                .count(u32::try_from(call.duration_ms).unwrap_or(u32::MAX).into(), call.weight);
            add_to(
                &mut round,
                name,
                &counts,
                if call.result == CallResult::Ok { "" } else { &call.reason },
            );
        }
        self.rounds.push_back((now, round));
        self.rounds.retain(|(at, _)| at + self.window > now);
        let mut sums = Sums::new();
        for (name, (counts, reason)) in self.rounds.iter().flat_map(|(_, round)| round) {
            add_to(&mut sums, name.clone(), counts, reason);
        }
        let (seconds, group_count) = (now.min(self.window), sums.len());
        let group = |(name, (counts, reason))| TapGroup {
            name,
            figures: TrafficStats::of(&counts, 0, seconds),
            reason,
        };
        let groups = sorted(sums.into_iter().map(group).collect(), self.options, |group| &group.figures);
        TapSummary {
            seconds,
            group_count,
            groups,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_with_ids_are_one_group_until_they_leave_the_window() {
        let call = |path: &str, result, weight| TappedCall {
            method: "GET".to_owned(),
            path: path.to_owned(),
            result,
            weight,
            ..TappedCall::default()
        };
        let mut top = TapAggregator::new(TapGroupBy::Path, 10, ListOptions::default());
        let rows = |summary: TapSummary| {
            Vec::from_iter(
                summary
                    .groups
                    .iter()
                    .map(|one| format!("{} {} {}", one.name, one.figures.calls, one.figures.failed)),
            )
        };
        top.add(1, &[call("/v2/orders/17", CallResult::Ok, 30)]);
        let later = [
            call("/", CallResult::Ok, 90),
            call("/v2/orders/0b9e4c1a-77aa-4f00", CallResult::Failed, 1),
        ];
        assert_eq!(rows(top.add(2, &later)), ["GET /v2/orders/{id} 31 1", "GET / 90 0"]);
        assert_eq!(rows(top.add(11, &[])), ["GET /v2/orders/{id} 1 1", "GET / 90 0"]);
    }
}
