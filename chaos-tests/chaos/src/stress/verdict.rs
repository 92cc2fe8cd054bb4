//! Compares a chain in the mesh with the same chain without it.
use std::fmt;

use tokio::time::Instant;
use ursa_test_kit::workloads::{ObservedCall, WorkloadProtocol};

use super::chain::{Chain, TIMEOUT};

/// The mesh must have at least this share of the successful calls without it.
const MIN_SUCCESS: f64 = 0.95;
/// A service in the mesh may get at most this many times its requests without the mesh.
const MAX_LOAD: f64 = 1.2;
pub(super) const HEADINGS: &str = "PROTOCOL  CALLS  GOOD IN MESH  GOOD DIRECT  RATIO  LOAD";

/// What happened in one chain during a trial.
#[derive(Clone, Copy)]
pub(super) struct Tally {
    calls: usize,
    good: usize,
    /// The requests that each service got.
    requests: [usize; 3],
    /// Whether calls were made at the end, and all of them succeeded.
    has_recovered: bool,
}

impl Tally {
    /// Counts the calls since the trial `began`. `before` has the chain's requests at that time.
    pub(super) fn of(chain: &Chain, before: [usize; 3], began: Instant, recovery: Instant) -> Self {
        let (outcomes, requests) = (chain.client().outcomes(), chain.requests());
        let since = |time: Instant| outcomes.iter().filter(move |outcome| outcome.started >= time);
        let is_good = |outcome: &ObservedCall| outcome.is_ok() && outcome.duration <= TIMEOUT;
        Self {
            calls: since(began).count(),
            good: since(began).filter(|outcome| is_good(outcome)).count(),
            requests: [0, 1, 2].map(|service| requests[service] - before[service]),
            has_recovered: since(recovery).next().is_some() && since(recovery).all(is_good),
        }
    }
}

/// The result of one trial for one protocol.
pub(super) struct Verdict {
    pub protocol: WorkloadProtocol,
    pub mesh: Tally,
    pub direct: Tally,
    /// Whether an instance was down. The mesh may deliver the requests that it would have got.
    pub lost_an_instance: bool,
}

impl Verdict {
    fn success(&self) -> f64 {
        self.mesh.good as f64 / self.direct.good.max(1) as f64
    }

    /// Returns the highest ratio of a service's requests in the mesh to those without it.
    fn load(&self) -> f64 {
        let due = if self.lost_an_instance { self.direct.calls } else { 1 };
        let pairs = self.mesh.requests.into_iter().zip(self.direct.requests);
        pairs.map(|(mesh, direct)| mesh as f64 / direct.max(due) as f64).fold(0.0, f64::max)
    }

    /// Returns the rules that the trial broke.
    pub(super) fn faults(&self) -> Vec<&'static str> {
        let rules = [
            (self.success() >= MIN_SUCCESS, "FEWER GOOD CALLS"),
            (self.load() <= MAX_LOAD, "MORE LOAD"),
            (self.mesh.has_recovered, "NO RECOVERY"),
            (self.direct.has_recovered, "NO BASELINE: direct calls did not recover"),
        ];
        rules.into_iter().filter(|(holds, _)| !holds).map(|(_, fault)| fault).collect()
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (protocol, Tally { calls, good, .. }, direct) = (format!("{:?}", self.protocol), self.mesh, self.direct.good);
        let (success, load, faults) = (self.success(), self.load(), self.faults().join(", "));
        write!(f, "{protocol:8} {calls:6} {good:13} {direct:12} {success:6.2} {load:5.2}  {faults}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stress_rule_can_fail_alone() {
        let tally = |good, last, has_recovered| Tally {
            calls: 200,
            good,
            requests: [200, 200, last],
            has_recovered,
        };
        for (mesh, lost_an_instance, faults) in [
            (tally(95, 120, true), false, ""),
            (tally(94, 100, true), false, "FEWER GOOD CALLS"),
            (tally(100, 121, true), false, "MORE LOAD"),
            (tally(200, 200, true), true, ""),
            (tally(200, 241, true), true, "MORE LOAD"),
            (tally(100, 100, false), false, "NO RECOVERY"),
        ] {
            let (protocol, direct) = (WorkloadProtocol::Tcp, tally(100, 100, true));
            assert_eq!(
                Verdict {
                    protocol,
                    mesh,
                    direct,
                    lost_an_instance
                }
                .faults()
                .concat(),
                faults
            );
        }
    }
}
