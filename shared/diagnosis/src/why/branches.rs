//! Joins the findings of the ways that one call can take: several routes, backends or zones.

use ursa_model::Kri;

use super::{CallFinding, CallStep, ReceivingProxy};
use crate::CheckStatus;

/// Maximum number of branches that are followed at one fork.
pub(super) const MAX_BRANCHES: usize = 16;

/// The findings along a call's way, and where it leads.
#[derive(Default)]
pub(super) struct Trail {
    pub(super) findings: Vec<CallFinding>,
    pub(super) backends: Vec<Kri>,
    /// One of the proxies that receive the call.
    pub(super) called: Option<ReceivingProxy>,
}

impl Trail {
    /// Creates the trail of a call that ends with this finding.
    pub(super) fn ending(finding: CallFinding) -> Self {
        Self {
            findings: vec![finding],
            ..Self::default()
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.findings.iter().any(CallFinding::has_failed)
    }

    /// Puts the findings of earlier steps in front.
    pub(super) fn after(mut self, earlier: impl IntoIterator<Item = CallFinding>) -> Self {
        self.findings.splice(0..0, earlier);
        self
    }
}

/// Joins the branches of a fork. Each comes with a name for its calls, such as `Calls to zone west`. A failure stays one only if every
/// branch fails; otherwise it becomes a warning about the calls of its branch. `step` is the step that forks.
pub(super) fn join(step: CallStep, branches: impl IntoIterator<Item = (String, Trail)>) -> Trail {
    let mut branches: Vec<(String, Trail)> = branches.into_iter().take(MAX_BRANCHES + 1).collect();
    let is_complete = branches.len() <= MAX_BRANCHES;
    let all_fail = is_complete && branches.iter().all(|(_, trail)| trail.has_failed());
    branches.truncate(MAX_BRANCHES);
    let mut joined = Trail::default();
    for (calls, trail) in branches {
        for mut finding in trail.findings {
            if finding.has_failed() && !all_fail {
                (finding.verdict, finding.decides) = (CheckStatus::Warning, true);
                finding.message = format!("{calls} fail: {}", finding.message);
            }
            if !joined.findings.contains(&finding) {
                joined.findings.push(finding);
            }
        }
        let new = Vec::from_iter(trail.backends.into_iter().filter(|port| !joined.backends.contains(port)));
        joined.backends.extend(new);
        joined.called = joined.called.or(trail.called);
    }
    if !is_complete {
        let message = format!("The call can take more than {MAX_BRANCHES} ways, and only the first ones were checked");
        let advice = "To check one route, name the service by a URL with a path";
        joined.findings.push(CallFinding::unknown(step, message, advice));
    }
    joined
}
