//! Makes calls at random times, whether or not earlier calls have ended, and evaluates their results.
use std::time::Duration;

use futures::future::try_join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tower::{Service as _, ServiceExt as _};
use ursa_harness::processes::wait::pause_until;
use ursa_test_kit::workloads::{CallSpec, ObservedCall};

use super::testbed::{BalancedCaller, Contestant};

/// The calls that each contestant gets in a second.
pub(super) const RATE: f64 = 100.0;
/// A slower call fails.
const DEADLINE: Duration = Duration::from_secs(2);
/// Each contestant gets the same calls this much later than the one before, so that they do not wait for each other.
const STAGGER: Duration = Duration::from_millis(37);
/// The name of the instance that scenarios disturb.
const DISTURBED: &str = "backend-1";

/// The calls of one phase of a scenario.
#[derive(Clone, Copy)]
pub(super) struct Phase {
    pub seconds: u64,
    /// A path, and the share of the calls that go there.
    pub special: (&'static str, f64),
}

impl Phase {
    pub(super) fn of(seconds: u64) -> Self {
        Self {
            seconds,
            special: ("/", 0.0),
        }
    }

    /// Makes the calls for all contestants. Returns their results in the same order.
    pub(super) async fn run(self, contestants: &mut [Contestant]) -> anyhow::Result<Vec<PhaseResults>> {
        let start = Instant::now();
        let each = (0..).zip(contestants);
        try_join_all(each.map(|(index, one)| self.call(&mut one.callers, start + STAGGER * index))).await
    }

    async fn call(self, callers: &mut [BalancedCaller], start: Instant) -> anyhow::Result<PhaseResults> {
        let (mut random, mut running, mut second) = (StdRng::seed_from_u64(self.seconds), JoinSet::new(), 0.0);
        while Duration::from_secs_f64(second).as_secs() < self.seconds {
            pause_until(start + Duration::from_secs_f64(second)).await;
            let path = if random.random_bool(self.special.1) {
                self.special.0
            } else {
                "/usual"
            };
            let caller = callers[random.random_range(0..callers.len())].ready().await;
            let call = CallSpec::default().path(path).deadline(DEADLINE);
            running.spawn(caller.map_err(anyhow::Error::from_boxed)?.call(call));
            second -= (1.0 - random.random::<f64>()).ln() / RATE;
        }
        let calls: Result<Vec<_>, _> = running.join_all().await.into_iter().collect();
        let mut calls = calls.map_err(anyhow::Error::from_boxed)?;
        calls.sort_by_key(|call| call.started);
        Ok(PhaseResults { calls })
    }
}

/// The calls of one contestant in one [`Phase`], in the order of their start.
pub(super) struct PhaseResults {
    calls: Vec<ObservedCall>,
}

/// Returns the share of the calls for which `counts` holds.
fn share(calls: &[ObservedCall], counts: impl Fn(&ObservedCall) -> bool) -> f64 {
    let number = |count: usize| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
    number(calls.iter().filter(|call| counts(call)).count()) / number(calls.len())
}

impl PhaseResults {
    pub(super) fn good_share(&self) -> f64 {
        share(&self.calls, ObservedCall::is_ok)
    }

    /// The share of the calls that the disturbed instance has answered.
    pub(super) fn disturbed_share(&self) -> f64 {
        share(&self.calls, |call| call.instance.as_deref() == Some(DISTURBED))
    }

    /// The largest distance of an instance's share from a third, among all runs of 300 calls.
    pub(super) fn largest_swing(&self) -> f64 {
        let of_run = |run| (1..=3).map(move |number| share(run, |call| call.instance == Some(format!("backend-{number}"))));
        let shares = self.calls.as_chunks::<300>().0.iter().flat_map(|run| of_run(run.as_slice()));
        shares.map(|share| (share - 1.0 / 3.0).abs()).fold(0.0, f64::max)
    }

    /// A percentile of the durations of all calls, in milliseconds.
    pub(super) fn percentile(&self, percent: usize) -> f64 {
        let mut durations = Vec::from_iter(self.calls.iter().map(|call| call.duration));
        durations.sort_unstable();
        let found = durations.get(durations.len() * percent / 100);
        found.map_or(f64::NAN, |duration| duration.as_secs_f64() * 1000.0)
    }

    pub(super) fn describe(&self) -> String {
        let [p50, p95, p99] = [50, 95, 99].map(|percent| self.percentile(percent));
        let (disturbed, failed) = (self.disturbed_share() * 100.0, 100.0 - self.good_share() * 100.0);
        format!("{disturbed:4.1} % to {DISTURBED}, {failed:4.1} % failed, p50 {p50:.0} ms, p95 {p95:.0} ms, p99 {p99:.0} ms")
    }
}
