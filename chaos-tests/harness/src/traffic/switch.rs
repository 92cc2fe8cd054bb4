//! Measures when a policy change takes effect for traffic. Sends one request per millisecond until a response shows that the new policy
//! applies.
//!
//! Requests start on schedule, without waiting for the previous response. A kept-alive HTTP/1.1 connection allows only one request at a
//! time, so there the next request waits for the next free time slot. After the first response that follows the new policy, a few more
//! requests check that the old policy does not come back.
use std::time::Duration;

use anyhow::bail;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{Pool, RequestTemplate, fire, in_words};
use crate::client::{ConnectionMode, Error, TimedResponse};
use crate::processes::wait::RateSchedule;

/// Interval between two probe requests. It is much shorter than the propagation times that the probe measures.
const PERIOD: Duration = Duration::from_millis(1);
/// Maximum number of new connections that the probe has open at once. With more connections, the probe would measure queueing on this
/// machine instead of the propagation time of the policy change.
const OVERLAP: usize = 16;
/// Number of extra requests that are sent after the first response that follows the new policy. They check that the old policy does not
/// come back.
const AFTERWARDS: u32 = 10;

/// Whether a response follows the policy from before the measured change, or the policy from after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObservedPolicyVersion {
    /// The response follows the policy from before the change.
    Old,
    /// The response follows the policy from after the change.
    New,
    /// The request failed, so the response follows neither the old nor the new policy.
    Wrong(String),
}

/// The probe's observations while one policy change took effect.
#[derive(Clone, Debug, Default)]
pub struct PolicySwitchOutcome {
    /// Time from sending the policy change until the first response that followed the new policy.
    pub first_new: Duration,
    /// Number of stale responses. A response is stale if it follows the old policy, although an earlier response had shown the new policy
    /// before the request was sent.
    pub old_after_new: u64,
    /// Failed requests.
    pub wrong: Vec<String>,
    /// Duration of each answered request.
    pub requests: Vec<Duration>,
}

/// A probe that measures when a policy change takes effect, using either new or kept-alive connections. In kept-alive mode, it uses the
/// same connection for all changes that it measures.
#[derive(Debug)]
pub struct PolicySwitchProbe {
    mode: ConnectionMode,
    pool: Pool,
}

impl PolicySwitchProbe {
    /// A probe that opens a connection for each request, or keeps one.
    #[must_use]
    pub fn new(mode: ConnectionMode) -> Self {
        Self {
            mode,
            pool: Pool::default(),
        }
    }

    /// Number of connections opened so far. In kept-alive mode it stays at 1 unless the server closes the connection.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.pool.opened
    }

    /// Sends requests until a response shows that the new policy applies, and then sends a few more.
    ///
    /// # Errors
    /// If no response shows the new policy within `deadline`.
    pub async fn watch(
        &mut self,
        template: &RequestTemplate,
        changed: Instant,
        deadline: Duration,
        side: impl Fn(&TimedResponse) -> ObservedPolicyVersion,
    ) -> anyhow::Result<PolicySwitchOutcome> {
        let overlap = if self.mode == ConnectionMode::KeptAlive { 1 } else { OVERLAP };
        let mut pace = RateSchedule::every(PERIOD);
        let mut on_their_way = JoinSet::new();
        let (mut seen, mut first_new, mut further) = (PolicySwitchOutcome::default(), None, 0);
        while first_new.is_none() || further < AFTERWARDS {
            if changed.elapsed() > deadline && first_new.is_none() {
                let wrong = seen.wrong.last().map(|w| format!(", last failure: {w}")).unwrap_or_default();
                bail!(
                    "no answer under the new rule within {deadline:?} ({} answers under the old one{wrong})",
                    seen.requests.len()
                );
            }
            tokio::select! {
                biased;
                Some(done) = on_their_way.join_next() => self.settle(done?, &side, changed, &mut first_new, &mut seen),
                due = pace.slot() => {
                    // If too many requests are in flight, skip this one. It is not sent later.
                    if on_their_way.len() < overlap {
                        further += u32::from(first_new.is_some());
                        let (template, conn) = (template.clone(), self.pool.take());
                        let _running = on_their_way.spawn(async move { fire(&template, conn, due.max(Instant::now())).await });
                    }
                }
            }
        }
        while let Some(done) = on_their_way.join_next().await {
            self.settle(done?, &side, changed, &mut first_new, &mut seen);
        }
        Ok(seen)
    }

    fn settle(
        &mut self,
        (answer, conn): (Result<TimedResponse, Error>, Option<crate::client::TestHttpConnection>),
        side: &impl Fn(&TimedResponse) -> ObservedPolicyVersion,
        changed: Instant,
        first_new: &mut Option<Instant>,
        seen: &mut PolicySwitchOutcome,
    ) {
        self.pool.put(self.mode, conn);
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => return seen.wrong.push(in_words(&error)),
        };
        seen.requests.push(answer.took());
        match side(&answer) {
            ObservedPolicyVersion::New => {
                let first = first_new.get_or_insert(answer.received);
                *first = (*first).min(answer.received);
                seen.first_new = first.saturating_duration_since(changed);
            }
            ObservedPolicyVersion::Old => seen.old_after_new += u64::from(first_new.is_some_and(|first| answer.asked > first)),
            ObservedPolicyVersion::Wrong(why) => seen.wrong.push(why),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::client::HttpTarget;
    use crate::echo::{EchoConfig, EchoWorkload};

    /// Returns `ObservedPolicyVersion::New` from the tenth response on, except that the eleventh is a failure and the thirteenth is
    /// `ObservedPolicyVersion::Old`.
    fn turns_at_ten(count: &AtomicUsize) -> ObservedPolicyVersion {
        match count.fetch_add(1, Ordering::Relaxed) + 1 {
            1..=9 | 13 => ObservedPolicyVersion::Old,
            11 => ObservedPolicyVersion::Wrong("odd".into()),
            _ => ObservedPolicyVersion::New,
        }
    }

    #[tokio::test]
    async fn probe_times_the_first_response_under_the_new_rule() {
        let workload = EchoWorkload::start(EchoConfig::local("a", "west")).await.unwrap();
        let template = RequestTemplate::patient(HttpTarget::Tcp(workload.address()));
        let (count, start) = (AtomicUsize::new(0), Instant::now());
        let mut probe = PolicySwitchProbe::new(ConnectionMode::KeptAlive);
        let seen = probe
            .watch(&template, start, Duration::from_secs(30), |_| turns_at_ten(&count))
            .await
            .unwrap();
        assert!(seen.first_new >= PERIOD * 9 && seen.first_new <= start.elapsed(), "{seen:?}");
        assert_eq!((seen.old_after_new, seen.wrong.len(), seen.requests.len()), (1, 1, 20));
        assert_eq!((probe.connections(), workload.connections()), (1, 1));
        // A second change must reuse the same connection.
        probe
            .watch(&template, Instant::now(), Duration::from_secs(30), |_| ObservedPolicyVersion::New)
            .await
            .unwrap();
        assert_eq!(workload.connections(), 1);
    }

    #[tokio::test]
    async fn new_connection_mode_opens_one_connection_per_request() {
        let workload = EchoWorkload::start(EchoConfig::local("a", "west")).await.unwrap();
        let template = RequestTemplate::patient(HttpTarget::Tcp(workload.address()));
        let mut probe = PolicySwitchProbe::new(ConnectionMode::NewConnection);
        let seen = probe
            .watch(&template, Instant::now(), Duration::from_secs(30), |_| ObservedPolicyVersion::New)
            .await
            .unwrap();
        assert_eq!(workload.connections(), seen.requests.len());
        assert_eq!(probe.connections(), u64::try_from(seen.requests.len()).unwrap());
    }

    #[tokio::test]
    async fn change_that_never_takes_effect_is_an_error() {
        let workload = EchoWorkload::start(EchoConfig::local("a", "west")).await.unwrap();
        let template = RequestTemplate::patient(HttpTarget::Tcp(workload.address()));
        let error = PolicySwitchProbe::new(ConnectionMode::KeptAlive)
            .watch(&template, Instant::now(), Duration::from_millis(50), |_| ObservedPolicyVersion::Old)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("no answer under the new rule"), "{error}");
    }
}
