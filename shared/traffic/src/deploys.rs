//! Recognises deploys among the instances that join and leave a zone, so that an alarm can name one as its cause.
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::edge::CallingWorkload;
use crate::verdict::UNKNOWN_SECONDS;

/// Maximum number of seconds between two steps of one deploy, and between its last step and the failures that it explains.
const GAP: u64 = 120;
/// Seconds by which the known start of an alarm can precede the deploy that caused it.
const MARGIN: u64 = 8;
/// Maximum number of recorded deploys and scalings. The oldest are dropped.
const MAX_DEPLOYS: usize = 200;
/// Maximum number of named instances in each list of a deploy.
const MAX_NAMES: usize = 3;

/// A series of starts and ends of one workload's instances.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WorkloadDeploy {
    pub mesh: String,
    pub workload: CallingWorkload,
    /// The first step, in seconds since 1970.
    pub at: u64,
    /// The last step, in seconds since 1970.
    pub until: u64,
    /// The first new instances.
    pub started: Vec<String>,
    /// The first earlier instances that have left.
    pub ended: Vec<String>,
    /// The version of the new instances. Empty if they have no such label.
    pub version: String,
    /// Whether the workload's other instances all had another version.
    pub is_new_version: bool,
}

impl WorkloadDeploy {
    /// Whether calls that got worse at `since` did so during this deploy, or just after it.
    pub fn precedes(&self, since: u64) -> bool {
        self.at <= since.saturating_add(MARGIN) && since <= self.until.saturating_add(GAP)
    }
}

/// The recent deploys of a zone.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DeployTracker(VecDeque<WorkloadDeploy>);

impl DeployTracker {
    /// Records one step, which names the instances that have started or ended at one time.
    pub fn add(&mut self, step: WorkloadDeploy) {
        let last = self
            .0
            .iter_mut()
            .rfind(|one| one.workload == step.workload && one.mesh == step.mesh);
        let goes_on = |last: &&mut WorkloadDeploy| {
            step.at <= last.until + GAP && (last.started.is_empty() || step.started.is_empty() || last.version == step.version)
        };
        let Some(last) = last.filter(goes_on) else {
            self.0.push_back(step);
            if self.0.len() > MAX_DEPLOYS {
                self.0.pop_front();
            }
            return;
        };
        if last.started.is_empty() {
            (last.version, last.is_new_version) = (step.version, step.is_new_version);
        }
        last.until = step.until;
        // An instance of this series can itself be replaced by a later one.
        let newest = last.started.last().cloned();
        last.started
            .retain(|name| Some(name) == newest.as_ref() || !step.ended.contains(name));
        last.ended
            .extend(step.ended.into_iter().filter(|name| !last.started.contains(name)));
        last.started.extend(step.started);
        last.started.truncate(MAX_NAMES);
        last.ended.truncate(MAX_NAMES);
    }

    /// Returns the series in which an instance has replaced another one, or has brought a new version. Scaling is no deploy.
    pub fn recent(&self, now: u64) -> impl Iterator<Item = &WorkloadDeploy> {
        let recent = self.0.iter().filter(move |one| one.until + UNKNOWN_SECONDS > now);
        recent.filter(|one| !one.started.is_empty() && (one.is_new_version || !one.ended.is_empty()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_counts_as_a_deploy_but_scaling_does_not() {
        let explains = |steps: &[(u64, &str)], since| {
            let mut deploys = DeployTracker::default();
            for (at, step) in steps {
                let [started, ended] = ['+', '-'].map(|sign| Vec::from_iter(step.strip_prefix(sign).map(str::to_owned)));
                deploys.add(WorkloadDeploy {
                    at: *at,
                    until: *at,
                    started,
                    ended,
                    ..WorkloadDeploy::default()
                });
            }
            deploys.recent(1000).any(|deploy| deploy.precedes(since))
        };
        let replaced = [(100, "+new"), (110, "-old")];
        assert_eq!([50, 105, 400].map(|since| explains(&replaced, since)), [false, true, false]);
        assert!(explains(&[(40, "+old"), (100, "+new"), (105, "-old")], 115));
        assert!(explains(&[(100, "-same"), (110, "+same")], 115));
        assert!(!explains(&[(100, "+new"), (110, "-new")], 115) && !explains(&[(100, "+new"), (400, "-old")], 405));
    }
}
