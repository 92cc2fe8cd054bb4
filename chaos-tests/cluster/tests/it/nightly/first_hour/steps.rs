//! Runs shell commands, and collects the failed expectations, so that one long run finds many faults.
//!
//! A command may end in `# expect: TEXT`. It must then print that text.
use std::cell::RefCell;
use std::fmt::Display;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::{Instant, sleep, timeout};
use ursa_test_kit::cluster::CommandFailure;
use ursa_test_kit::patience;

use super::shell;

/// The longest command, `ursactl add`, restarts nine Pods one after the other.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The calls that may fail during a step.
#[derive(Clone, Copy)]
pub enum AllowedCallFailures {
    Nothing,
    /// Redis' primary restarts. That causes one outage, also without the mesh.
    RedisRestart,
    /// `lock` closes each TCP connection once.
    TcpClose,
    /// The test makes `cart` fail.
    CartOutage,
    /// A failing release of `cart` and of `pay` gets calls. Another zone calls only that of `pay`.
    FailingRelease,
}

impl AllowedCallFailures {
    fn covers(self, target: &str, tally: &Value) -> bool {
        match (self, target) {
            (Self::RedisRestart, "redis") | (Self::CartOutage, "redis" | "cart") => tally["outages"] == 1,
            // Each of the two Pods of `frontend` has one connection for these calls.
            (Self::TcpClose, "redis" | "files" | "files-443") => tally["failed"].as_u64().is_some_and(|failed| failed <= 2),
            (Self::FailingRelease, "cart" | "pay" | "remote-pay") => true,
            _ => false,
        }
    }
}

/// The commands of one test, and their failed expectations.
pub struct CommandSteps {
    /// The file with the commands' shell functions, below `chaos-tests/cluster`.
    functions: &'static str,
    failures: RefCell<Vec<String>>,
}

/// The result of one run of a command.
struct Attempt {
    succeeded: bool,
    output: String,
}

impl Attempt {
    async fn of(functions: &str, script: &str) -> Self {
        let command = shell(&format!("source \"$REPOSITORY/chaos-tests/cluster/{functions}\"\n{script}"));
        let (succeeded, output) = match timeout(patience::scaled(COMMAND_TIMEOUT), command.output()).await {
            Ok(Ok(output)) => (true, output.stdout),
            Ok(Err(CommandFailure(output))) => (false, output + "\n"),
            Err(_) => panic!("`{script}` has not ended"),
        };
        Self { succeeded, output }
    }

    /// Says how the result differs from the expected one.
    fn fault(&self, script: &str, must_succeed: bool) -> Option<&'static str> {
        let expected = script.split_once("# expect: ").map_or("", |(_, text)| text);
        match (self.succeeded, must_succeed) {
            (false, true) => Some("has failed"),
            (true, false) => Some("has succeeded"),
            _ => (!self.output.contains(expected)).then_some("has printed something else"),
        }
    }
}

impl CommandSteps {
    pub fn new(functions: &'static str) -> Self {
        let failures = RefCell::default();
        Self { functions, failures }
    }

    /// Records a failure unless `holds` is true.
    pub fn expect(&self, holds: bool, failure: impl Display) {
        if !holds {
            println!("FAILED  {failure}");
            self.failures.borrow_mut().push(failure.to_string());
        }
    }

    /// Runs a command that must succeed, and returns its output.
    pub async fn run(&self, script: &str) -> String {
        self.judge(script, true, Duration::ZERO).await.output
    }

    /// Runs a command without which the test cannot go on.
    pub async fn require(&self, script: &str) {
        if !self.judge(script, true, Duration::ZERO).await.succeeded {
            self.assert_all_held();
        }
    }

    /// Runs a command that must fail, and returns its output.
    pub async fn refused(&self, script: &str) -> String {
        self.judge(script, false, Duration::ZERO).await.output
    }

    /// Repeats a command until it succeeds.
    pub async fn eventually(&self, script: &str) {
        self.judge(script, true, patience::deadline()).await;
    }

    async fn judge(&self, script: &str, must_succeed: bool, retry_for: Duration) -> Attempt {
        let begun = Instant::now();
        let mut attempt = Attempt::of(self.functions, script).await;
        while attempt.fault(script, must_succeed).is_some() && begun.elapsed() < retry_for {
            sleep(RETRY_PAUSE).await;
            attempt = Attempt::of(self.functions, script).await;
        }
        println!("$ {script}\n{}({:.0?})", attempt.output, begun.elapsed());
        if let Some(fault) = attempt.fault(script, must_succeed) {
            self.expect(false, format!("`{script}` {fault}"));
        }
        attempt
    }

    /// Judges the calls of a Pod since its last report, and returns a tally for each target. The last call of each must have succeeded.
    pub async fn calls(&self, caller: &str, step: &str, excused: AllowedCallFailures) -> Map<String, Value> {
        let report = Attempt::of(self.functions, &format!("report {caller}")).await.output;
        let tallies: Map<String, Value> = serde_json::from_str(&report).unwrap_or_default();
        self.expect(!tallies.is_empty(), format!("{step}: {caller} has no report: {report}"));
        let counts = tallies
            .iter()
            .map(|(target, tally)| format!("{target} {} of {}", tally["failed"], tally["calls"]));
        println!("{step}: failed calls of {caller}: {}", Vec::from_iter(counts).join(", "));
        for (target, tally) in &tallies {
            let is_excused = excused.covers(target, tally) && tally["lastResponse"] != "";
            self.expect(
                tally["failed"] == 0 || is_excused,
                format!("{step}: calls of {caller} to {target} have failed: {tally:#}"),
            );
        }
        tallies
    }

    /// Panics with the list of all failed expectations, if there are any.
    pub fn assert_all_held(&self) {
        let failures = self.failures.borrow();
        assert!(
            failures.is_empty(),
            "{} expectations have failed:\n- {}",
            failures.len(),
            failures.join("\n- ")
        );
    }
}
