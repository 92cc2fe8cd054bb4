//! The time series of `GET /traffic/history`, built from the [`TrafficWindow`]s of one zone or of all zones.
use crate::counts::CallCounts;
use crate::ledger::TrafficWindow;
use crate::picture::{MissingZone, TrafficStats};

/// The response of `GET /traffic/history`.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[schemars(rename = "TrafficHistory")]
pub struct History {
    /// The length of a step, in seconds.
    pub step: u64,
    pub steps: Vec<TrafficStep>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<MissingZone>,
}

/// The calls of one step of a [`History`].
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
pub struct TrafficStep {
    /// Start of the step, in RFC 3339.
    pub at: String,
    #[serde(flatten)]
    pub figures: TrafficStats,
}

/// Returns the steps of the `window` before `now`, oldest first, each with its start time. Includes steps without calls. The last step is incomplete,
/// so its rate covers only the elapsed time. All times are in seconds.
pub fn of(zones: &[TrafficWindow], now: u64, window: u64, step: u64) -> Vec<(u64, TrafficStats)> {
    let step = step.max(1);
    let figures = |number: u64| {
        let begin = number * step;
        let mut sum = CallCounts::default();
        zones
            .iter()
            .filter_map(|zone| zone.steps.get(&begin))
            .for_each(|counts| sum.add_calls(counts));
        (begin, TrafficStats::of(&sum, 0, (now - begin).clamp(1, step)))
    };
    (now.saturating_sub(window) / step..=now / step).map(figures).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_sums_zones_and_includes_empty_steps() {
        let zone = |steps: &[(u64, u64)]| {
            let counts = |requests| CallCounts {
                requests,
                ..CallCounts::default()
            };
            TrafficWindow {
                steps: steps.iter().map(|(begin, requests)| (*begin, counts(*requests))).collect(),
                ..TrafficWindow::default()
            }
        };
        let steps = of(&[zone(&[(0, 1), (60, 60), (180, 30)]), zone(&[(60, 120)])], 190, 120, 60);
        let rates: Vec<(u64, f64)> = steps.iter().map(|(begin, figures)| (*begin, figures.calls_per_second)).collect();
        assert_eq!(rates, [(60, 3.0), (120, 0.0), (180, 3.0)]);
    }
}
