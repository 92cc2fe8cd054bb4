//! Compares a figure with that of earlier programs, whatever their version.
//!
//! A ratio allows a little more in each release. So figures that do not depend on the machine's speed also have an absolute limit.
use ursa_harness::report::{MeasurementBound, ScenarioReport};

/// Judges the ratio of a figure to that of the earlier programs, or reports that they were not measured.
pub(super) fn judge_ratio(name: &str, ratio: Option<f64>, limit: f64, report: &mut ScenarioReport) {
    let name = format!("{name}, against the earlier programs");
    match ratio {
        Some(ratio) => report.judge(&name, ratio, MeasurementBound { aim: 1.0, limit }, ""),
        None => report.skip(&name, "give their folder with OLD=FOLDER"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn judge_ratio_fails_above_the_limit_and_skips_without_earlier_programs() {
        for (ratio, failures) in [(Some(1.25), 0), (Some(1.26), 1), (Some(f64::NAN), 1), (None, 0)] {
            let mut report = ScenarioReport::quiet("");
            judge_ratio("time", ratio, 1.25, &mut report);
            assert_eq!(report.failures().len(), failures, "{ratio:?}");
        }
    }
}
