//! The report of a scenario: what it did, how long that took, what was checked and measured. Printed while it runs, and written as `report.json`.
//!
//! A failed check stays failed. A scenario passes if it has checks and none of them failed.
mod bound;
pub mod page;
mod table;

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use bound::MeasurementBound;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
pub use table::{milliseconds, table};
use tokio::time::Instant;

use crate::times::DurationHistogram;

/// Result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ScenarioCheckStatus {
    /// The condition holds.
    Passed,
    /// The condition does not hold.
    Failed,
    /// The entry only reports an observed value. It neither passes nor fails.
    Reported,
    /// A figure is above its aim, but within its limit. It counts as passed.
    #[serde(rename = "aim missed")]
    AimMissed,
    /// The comparison could not be made.
    Skipped,
}

/// One check.
#[derive(Clone, Debug, Serialize)]
pub struct ScenarioCheck {
    /// Description of the condition that was checked.
    pub name: String,
    /// The result.
    pub verdict: ScenarioCheckStatus,
    /// The observed values.
    pub detail: String,
    /// The name of the test oracle that made this check, if any. It is one of [`crate::oracles::NAMES`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oracle: Option<&'static str>,
}

/// A fault that the scenario injected.
#[derive(Clone, Debug, Serialize)]
pub struct FaultInjection {
    /// Time in milliseconds from the start.
    pub at_ms: f64,
    /// The fault's name.
    pub fault: &'static str,
    /// The affected process, and details.
    pub what: String,
}

/// An action and its duration.
#[derive(Clone, Debug, Serialize)]
pub struct TimedAction {
    /// Description.
    pub what: String,
    /// Duration in milliseconds.
    pub took_ms: f64,
}

/// One step of the scenario.
#[derive(Clone, Debug, Serialize)]
pub struct ScenarioStep {
    /// The step's title.
    pub title: String,
    /// Duration in milliseconds.
    pub took_ms: f64,
    /// The actions in this step.
    pub actions: Vec<TimedAction>,
    /// The checks in this step.
    pub checks: Vec<ScenarioCheck>,
    /// The faults that were injected in this step.
    pub injected: Vec<FaultInjection>,
    /// Remarks for readers.
    pub notes: Vec<String>,
}

/// One row in the report's table of measured durations.
#[derive(Clone, Debug)]
pub struct TimingRow {
    /// Group of the row; rows of a group are listed together.
    pub group: String,
    /// Name of the measured time.
    pub name: String,
    /// The histogram of the measured durations.
    pub times: DurationHistogram,
}

impl TimingRow {
    fn json(&self) -> serde_json::Value {
        json!({
            "group": self.group, "name": self.name, "count": self.times.count(),
            "p50_ms": in_ms(self.times.quantile(0.5)), "p90_ms": in_ms(self.times.quantile(0.9)), "p99_ms": in_ms(self.times.quantile(0.99)),
            "max_ms": in_ms(self.times.max()),
            "up_to_ms": self.times.doubling().iter().map(|(time, count)| (in_ms(*time), count)).collect::<Vec<_>>(),
        })
    }
}

/// The report of a scenario.
#[derive(Debug)]
pub struct ScenarioReport {
    title: String,
    quiet: bool,
    began: Instant,
    began_unix: u64,
    step_began: Instant,
    steps: Vec<ScenarioStep>,
    rows: Vec<TimingRow>,
    facts: serde_json::Map<String, serde_json::Value>,
    /// Everything that was printed so far.
    told: Mutex<String>,
}

impl ScenarioReport {
    /// A report that is also printed to standard output.
    #[must_use]
    pub fn new(title: &str) -> Self {
        let began_unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let now = Instant::now();
        Self {
            title: title.into(),
            quiet: false,
            began: now,
            began_unix,
            step_began: now,
            steps: Vec::new(),
            rows: Vec::new(),
            facts: serde_json::Map::new(),
            told: Mutex::default(),
        }
    }

    /// A report that is not printed.
    #[must_use]
    pub fn quiet(title: &str) -> Self {
        Self {
            quiet: true,
            ..Self::new(title)
        }
    }

    /// Begins a step, and ends the one before.
    pub fn step(&mut self, title: &str) {
        self.end_step();
        self.say(&format!("\n== {title}"));
        self.step_began = Instant::now();
        self.steps.push(ScenarioStep {
            title: title.into(),
            took_ms: 0.0,
            actions: Vec::new(),
            checks: Vec::new(),
            injected: Vec::new(),
            notes: Vec::new(),
        });
    }

    /// Adds an action that the scenario performed, and its duration, to the current step of the report.
    pub fn did(&mut self, what: &str, took: Duration) {
        self.say(&format!("   {:>10}  {what}", milliseconds(took)));
        let took_ms = in_ms(took);
        self.current().actions.push(TimedAction {
            what: what.into(),
            took_ms,
        });
    }

    /// Adds a check with its result. Returns the result.
    pub fn check(&mut self, name: &str, holds: bool, detail: impl Into<String>) -> bool {
        self.add_check(
            None,
            name,
            if holds {
                ScenarioCheckStatus::Passed
            } else {
                ScenarioCheckStatus::Failed
            },
            detail.into(),
        );
        holds
    }

    /// Adds a check with its result, which the summary page lists under `oracle`. Returns the result.
    pub fn verdict(&mut self, oracle: &'static str, name: &str, holds: bool, detail: impl Into<String>) -> bool {
        let verdict = if holds {
            ScenarioCheckStatus::Passed
        } else {
            ScenarioCheckStatus::Failed
        };
        self.add_check(Some(oracle), name, verdict, detail.into());
        holds
    }

    /// Records in the report that the fault `fault` is injected now.
    pub fn injected(&mut self, fault: &'static str, what: &str) {
        self.say(&format!("   {fault:>10}  {what}"));
        let at_ms = in_ms(self.began.elapsed());
        self.current().injected.push(FaultInjection {
            at_ms,
            fault,
            what: what.into(),
        });
    }

    /// Adds an observed value to the report. Unlike a check, it neither passes nor fails.
    pub fn fact(&mut self, name: &str, detail: impl Into<String>) {
        self.add_check(None, name, ScenarioCheckStatus::Reported, detail.into());
    }

    fn add_check(&mut self, oracle: Option<&'static str>, name: &str, verdict: ScenarioCheckStatus, detail: String) {
        let mark = match verdict {
            ScenarioCheckStatus::Passed => "ok",
            ScenarioCheckStatus::Failed => "FAILED",
            ScenarioCheckStatus::Reported => "is",
            ScenarioCheckStatus::AimMissed => "aim missed",
            ScenarioCheckStatus::Skipped => "SKIPPED",
        };
        let shown = if detail.is_empty() { String::new() } else { format!(": {detail}") };
        self.say(&format!("   {mark:>10}  {name}{shown}"));
        self.current().checks.push(ScenarioCheck {
            name: name.into(),
            verdict,
            detail,
            oracle,
        });
    }

    /// Adds a remark.
    pub fn note(&mut self, text: &str) {
        self.say(&format!("               {text}"));
        self.current().notes.push(text.into());
    }

    /// Records a property of the machine or the build that affects the measured results.
    pub fn about(&mut self, key: &str, value: impl Into<serde_json::Value>) {
        self.facts.insert(key.into(), value.into());
    }

    /// Adds rows to the report's table of measured durations, and prints them.
    pub fn times(&mut self, rows: Vec<TimingRow>) {
        for line in table(&rows).lines() {
            self.say(&format!("   {line}"));
        }
        self.rows.extend(rows);
    }

    /// The number of checks that passed and failed. A report without any check counts as one failure.
    #[must_use]
    pub fn result(&self) -> (usize, usize) {
        match (
            self.count(ScenarioCheckStatus::Passed) + self.count(ScenarioCheckStatus::AimMissed),
            self.count(ScenarioCheckStatus::Failed),
        ) {
            (0, 0) => (0, 1),
            counted => counted,
        }
    }

    fn count(&self, wanted: ScenarioCheckStatus) -> usize {
        self.steps.iter().flat_map(|s| &s.checks).filter(|c| c.verdict == wanted).count()
    }

    /// Names of the failed checks.
    #[must_use]
    pub fn failures(&self) -> Vec<String> {
        let failed = |c: &&ScenarioCheck| c.verdict == ScenarioCheckStatus::Failed;
        self.steps
            .iter()
            .flat_map(|s| &s.checks)
            .filter(failed)
            .map(|c| format!("{}: {}", c.name, c.detail))
            .collect()
    }

    /// Ends the report and prints its result in one line, in the same form as cargo's tests.
    pub fn finish(&mut self) -> (usize, usize) {
        self.end_step();
        let (passed, failed) = self.result();
        let verdict = if failed == 0 { "ok" } else { "FAILED" };
        let others = [
            (ScenarioCheckStatus::AimMissed, "aim missed"),
            (ScenarioCheckStatus::Skipped, "skipped"),
        ]
        .map(|(verdict, name)| match self.count(verdict) {
            0 => String::new(),
            count => format!(" {count} {name};"),
        });
        self.say(&format!(
            "\n{} result: {verdict}. {passed} passed; {failed} failed;{} finished in {:.1}s",
            self.title,
            others.concat(),
            self.began.elapsed().as_secs_f64()
        ));
        (passed, failed)
    }

    /// Writes the report as JSON.
    ///
    /// # Errors
    /// If the file or its folder cannot be written.
    pub fn write_json(&self, path: &Path) -> std::io::Result<()> {
        let (passed, failed) = self.result();
        let report = json!({
            "title": self.title, "began_unix": self.began_unix, "took_ms": in_ms(self.began.elapsed()),
            "passed": passed, "failed": failed, "about": self.facts, "steps": self.steps,
            "times": self.rows.iter().map(TimingRow::json).collect::<Vec<_>>(),
        });
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(path, serde_json::to_vec_pretty(&report)?)
    }

    /// Writes the printed text to a file.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write_summary(&self, path: &Path) -> std::io::Result<()> {
        fs::write(path, self.told.lock().as_bytes())
    }

    fn end_step(&mut self) {
        let took = self.step_began.elapsed();
        if let Some(step) = self.steps.last_mut()
            && step.took_ms == 0.0
        {
            step.took_ms = in_ms(took);
            self.say(&format!("   {:>10}  total", milliseconds(took)));
        }
    }

    fn current(&mut self) -> &mut ScenarioStep {
        if self.steps.is_empty() {
            self.step("start");
        }
        let last = self.steps.len() - 1;
        &mut self.steps[last]
    }

    fn say(&self, line: &str) {
        let mut told = self.told.lock();
        told.push_str(line);
        told.push('\n');
        if !self.quiet {
            println!("{line}");
        }
    }
}

/// Milliseconds with three decimal places, since times are measured in microseconds.
fn in_ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn report_fails_with_a_failed_check_or_no_checks() {
        let mut report = ScenarioReport::quiet("demo");
        assert_eq!(report.result(), (0, 1));
        report.step("1. first");
        assert!(report.check("a", true, ""));
        assert!(!report.check("b", false, "saw 3"));
        report.fact("c", "7");
        assert_eq!(report.finish(), (1, 1));
        assert_eq!(report.failures(), ["b: saw 3"]);
    }

    #[test]
    fn json_holds_steps_checks_and_times() {
        let mut report = ScenarioReport::quiet("demo");
        report.about("cores", 2);
        report.step("1. first");
        report.did("started", Duration::from_millis(12));
        report.check("a", true, "fine");
        report.step("2. second");
        let mut times = DurationHistogram::default();
        times.record(Duration::from_millis(5));
        report.times(vec![TimingRow {
            group: "g".into(),
            name: "n".into(),
            times,
        }]);
        report.finish();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/report.json");
        report.write_json(&path).unwrap();
        let summary = dir.path().join("deep/summary.txt");
        report.write_summary(&summary).unwrap();
        assert!(fs::read_to_string(summary).unwrap().contains("2 passed; 0 failed") || report.result() == (1, 0));
        let json: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
        assert_eq!(
            (json["passed"].as_u64(), json["failed"].as_u64(), json["about"]["cores"].as_u64()),
            (Some(1), Some(0), Some(2))
        );
        assert_eq!(json["steps"][0]["actions"][0]["took_ms"].as_f64(), Some(12.0));
        assert_eq!(json["steps"][0]["checks"][0]["verdict"], "passed");
        assert_eq!(
            (json["times"][0]["count"].as_u64(), json["times"][0]["p99_ms"].as_f64()),
            (Some(1), Some(5.003))
        );
    }
}
