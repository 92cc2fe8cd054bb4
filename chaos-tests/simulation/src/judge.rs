//! Collects the findings of the oracles. The first finding ends the run.
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use ursa_runtime::CancellationToken;

use crate::note;
use crate::trace::SimulationTrace;

/// Number of findings that are kept. Those after the first few rarely add information.
const KEEP: usize = 20;

/// A violation of a correctness rule that an oracle found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OracleViolation {
    /// Name of the oracle that reported the violation.
    pub oracle: String,
    pub what: String,
}

/// Collects the findings of a run. Clones share them.
#[derive(Clone, Debug)]
pub struct ViolationCollector {
    trace: SimulationTrace,
    findings: Arc<Mutex<Vec<OracleViolation>>>,
    failed: CancellationToken,
}

impl ViolationCollector {
    pub fn new(trace: SimulationTrace) -> Self {
        Self {
            trace,
            findings: Arc::default(),
            failed: CancellationToken::new(),
        }
    }

    /// Records that `oracle` found a violation of its rule. `what` describes the violation.
    pub fn report(&self, oracle: &'static str, what: impl Into<String>) {
        let what = what.into();
        note!(self.trace, "FAILED {oracle}: {what}");
        let mut findings = self.findings.lock();
        if findings.len() < KEEP {
            findings.push(OracleViolation {
                oracle: oracle.to_owned(),
                what,
            });
        }
        self.failed.cancel();
    }

    /// Returns a token that is cancelled when an oracle reports the first violation.
    pub fn failed(&self) -> CancellationToken {
        self.failed.clone()
    }

    pub fn findings(&self) -> Vec<OracleViolation> {
        self.findings.lock().clone()
    }
}
