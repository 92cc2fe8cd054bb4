//! Judges the figures of benchmarks. A figure above its aim is reported, and one above its limit fails.
use super::{ScenarioCheckStatus, ScenarioReport};

/// The highest values of a figure. The aim states what we want, and does not move with the results.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MeasurementBound {
    /// A higher figure prints "aim missed".
    pub aim: f64,
    /// A higher figure fails the benchmark.
    pub limit: f64,
}

impl MeasurementBound {
    /// Returns a bound whose aim is also its limit.
    #[must_use]
    pub const fn strict(limit: f64) -> Self {
        Self { aim: limit, limit }
    }
}

impl ScenarioReport {
    /// Compares a figure with its bound. A figure that is not a number fails.
    pub fn judge(&mut self, name: &str, figure: f64, bound: MeasurementBound, detail: &str) {
        self.judge_noisy(name, [figure, figure], bound, detail);
    }

    /// Compares the median of a noisy figure with the aim, and a lower quantile with the limit.
    pub fn judge_noisy(&mut self, name: &str, [median, low]: [f64; 2], MeasurementBound { aim, limit }: MeasurementBound, detail: &str) {
        let verdict = match (low <= limit, median <= aim) {
            (false, _) => ScenarioCheckStatus::Failed,
            (true, false) => ScenarioCheckStatus::AimMissed,
            (true, true) => ScenarioCheckStatus::Passed,
        };
        let [median, aim, limit] = [median, aim, limit].map(|value| (value * 1e3).round() / 1e3);
        let separator = if detail.is_empty() { "" } else { "; " };
        self.add_check(
            None,
            name,
            verdict,
            format!("{median} (aim {aim}, limit {limit}){separator}{detail}"),
        );
    }

    /// Records a comparison that could not be made. `way_out` says what it needs.
    pub fn skip(&mut self, name: &str, way_out: impl Into<String>) {
        self.add_check(None, name, ScenarioCheckStatus::Skipped, way_out.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_target_is_printed_and_only_missed_limit_fails() {
        let (mut report, bound) = (ScenarioReport::quiet("bench"), MeasurementBound { aim: 1.0, limit: 2.0 });
        for (name, figure) in [("a", 1.0), ("b", 2.0), ("c", 2.1), ("d", f64::NAN)] {
            report.judge(name, figure, bound, "");
        }
        report.judge_noisy("e", [3.0, 2.0], bound, "");
        report.skip("f", "install it");
        assert_eq!(report.finish(), (3, 2));
        let printed = report.told.lock().clone();
        for line in [
            "ok  a",
            "aim missed  b: 2 (aim 1, limit 2)",
            "FAILED  c",
            "FAILED  d",
            "aim missed  e",
            "SKIPPED  f",
            "2 aim missed; 1 skipped;",
        ] {
            assert!(printed.contains(line), "{line}: {printed}");
        }
    }
}
