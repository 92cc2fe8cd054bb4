//! The judges, and the count of their comparisons.
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::time::Duration;

use tokio::time::Instant;
use ursa_harness::processes::wait::pause_until;
use ursa_test_kit::patience;

/// A disagreement counts if it lasts this long. The model knows no ejections, and a caller avoids an instance for up to 30 s after it has
/// failed (`zone-cp/envoy/src/policy/failover.rs`). The report lists each agreement that came late.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(35);
const PAUSE: Duration = Duration::from_millis(250);

/// A comparison of two things that must agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConsistencyCheck {
    /// Each call ends in a way that the model allows.
    Model,
    /// The verdict of `why` fits real calls.
    Why,
    /// A plan names the resources that then change in each Envoy, and no others.
    Plan,
    /// A restart leads to the configuration that many single changes have made.
    Restart,
    /// A call that works before and after a step works during it.
    Load,
    /// A connection that was open before a step follows the new policies, and closes only if it must.
    Connections,
    /// Every proxy runs its configuration and refuses none, and `GET /_in-effect` claims no more than that.
    InEffect,
    /// A harmful rollout never succeeds, and a harmless one is never rolled back.
    Gates,
    /// `ursactl check` fails only for a reason, names what a restore has left behind, and recovers.
    Check,
    /// A valid command succeeds, no program crashes, and the revisions stand still at the end.
    Programs,
}

/// A judge's description of a disagreement, or `None` if both sides agree.
pub type ConsistencyMismatch = Option<String>;

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    compared: usize,
    late: usize,
    disagreed: usize,
}

/// The counts of a run.
#[derive(Debug, Default)]
pub struct ConsistencyCheckCounts {
    judges: BTreeMap<ConsistencyCheck, Counts>,
    events: BTreeMap<String, usize>,
}

impl ConsistencyCheckCounts {
    /// Counts one comparison, and prints it if it is a disagreement.
    pub fn record(&mut self, judge: ConsistencyCheck, subject: impl Display, problem: ConsistencyMismatch) {
        let counts = self.judges.entry(judge).or_default();
        counts.compared += 1;
        if let Some(problem) = problem {
            counts.disagreed += 1;
            println!("  DISAGREEMENT of judge {judge:?} about {subject}: {problem}");
        }
    }

    /// Counts one comparison that has agreed only after a while.
    pub fn record_late(&mut self, judge: ConsistencyCheck, subject: impl Display, problem: &str, after: Duration) {
        println!("  judge {judge:?} agreed after {after:.1?} about {subject}; at first: {problem}");
        self.judges.entry(judge).or_default().late += 1;
        self.record(judge, subject, None);
    }

    /// Counts something that has happened, such as a kind of step.
    pub fn count(&mut self, event: impl Into<String>) {
        *self.events.entry(event.into()).or_default() += 1;
    }

    /// Returns the number of disagreements of all judges.
    pub fn disagreements(&self) -> usize {
        self.judges.values().map(|counts| counts.disagreed).sum()
    }
}

impl Display for ConsistencyCheckCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (event, count) in &self.events {
            writeln!(f, "{count:>7} {event}")?;
        }
        writeln!(
            f,
            "\n{:<12} {:>11} {:>11} {:>13}",
            "judge", "comparisons", "agreed late", "disagreements"
        )?;
        for (judge, Counts { compared, late, disagreed }) in &self.judges {
            writeln!(f, "{:<12} {compared:>11} {late:>11} {disagreed:>13}", format!("{judge:?}"))?;
        }
        Ok(())
    }
}

/// The time that the comparisons of one judge have, after one step, to come to agree.
pub struct ConvergenceDeadline {
    pub began: Instant,
}

impl ConvergenceDeadline {
    pub fn new() -> Self {
        Self { began: Instant::now() }
    }

    /// Pauses before the next attempt. Returns false, at once, if the time is over.
    pub async fn remains(&self) -> bool {
        let remains = self.began.elapsed() < patience::scaled(CONVERGENCE_TIMEOUT);
        if remains {
            pause_until(Instant::now() + PAUSE).await;
        }
        remains
    }
}
