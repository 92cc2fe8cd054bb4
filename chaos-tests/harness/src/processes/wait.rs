//! All waiting in this crate is done here: waiting for a condition, and waiting until the next request of an open-loop load is due.
//!
//! A condition is polled until a deadline. The error names the condition, and what was missing at the last check. No test sleeps
//! for a guessed time, and a missed deadline is always a failure.
use std::time::Duration;

use tokio::time::Instant;
use ursa_test_kit::patience;

/// Poll interval. A delay of 5 ms does not affect the results, and a check puts almost no load on a local process.
pub const POLL: Duration = Duration::from_millis(5);

/// The result of one check.
#[derive(Debug)]
pub enum PollOutcome<T> {
    /// The condition holds, with the observed value.
    Ready(T),
    /// The condition does not hold yet. The string gives the reason, and becomes part of the timeout error if the deadline passes.
    NotYet(String),
}

impl<T> PollOutcome<T> {
    /// Returns `Ready(value)` if `holds` is true, or else `NotYet` with the reason from `why`.
    pub fn when(holds: bool, value: T, why: impl FnOnce() -> String) -> Self {
        if holds { Self::Ready(value) } else { Self::NotYet(why()) }
    }
}

/// The error of a wait whose condition did not become true before the deadline.
#[derive(Debug, thiserror::Error)]
#[error("timed out after {waited:?} waiting for: {what}; last seen: {last}")]
pub struct TimedOut {
    /// Description of the condition that was awaited.
    pub what: String,
    /// Duration of the wait.
    pub waited: Duration,
    /// Why the condition did not hold at the last poll.
    pub last: String,
}

/// Calls `look` until it returns `Ready` or an error, or until `deadline` has passed. `poll` is the interval, normally 2 to 10 ms
/// (see [`POLL`]).
///
/// A check that hangs is cancelled at the deadline. Returns the observed value and the duration of the wait. This function is
/// cancel-safe if `look` is.
///
/// # Errors
/// Returns [`TimedOut`] at the deadline. An error from `look` is returned at once, because it means that waiting is pointless.
pub async fn wait_until<T, F>(what: &str, deadline: Duration, poll: Duration, mut look: F) -> anyhow::Result<(T, Duration)>
where
    F: AsyncFnMut() -> anyhow::Result<PollOutcome<T>>,
{
    let start = Instant::now();
    let end = start + deadline;
    let mut last = "nothing: the first check did not return".to_owned();
    loop {
        match tokio::time::timeout_at(end, look()).await {
            Ok(Ok(PollOutcome::Ready(seen))) => return Ok((seen, start.elapsed())),
            Ok(Ok(PollOutcome::NotYet(why))) => last = why,
            Ok(Err(error)) => return Err(error.context(format!("while waiting for: {what}"))),
            Err(_elapsed) => {
                return Err(TimedOut {
                    what: what.to_owned(),
                    waited: start.elapsed(),
                    last,
                }
                .into());
            }
        }
        if Instant::now() + poll >= end {
            return Err(TimedOut {
                what: what.to_owned(),
                waited: start.elapsed(),
                last,
            }
            .into());
        }
        pause_until(Instant::now() + poll).await;
    }
}

/// Like [`wait_until`], but an error from `look` counts as "not yet". Use it during faults, when any call may fail for a moment.
///
/// # Errors
/// [`TimedOut`] at the deadline, with the last error.
pub async fn wait_through<T, F>(what: &str, deadline: Duration, poll: Duration, mut look: F) -> anyhow::Result<(T, Duration)>
where
    F: AsyncFnMut() -> anyhow::Result<PollOutcome<T>>,
{
    let look = async || Ok(look().await.unwrap_or_else(|error| PollOutcome::NotYet(format!("{error:#}"))));
    wait_until(what, deadline, poll, look).await
}

/// Repeats `check` until it succeeds, and returns its value.
///
/// # Errors
/// If `check` has not succeeded by [`patience::deadline`]. The error includes the last failure.
pub async fn until<T>(what: &str, mut check: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let waited = wait_through(what, patience::deadline(), POLL, async || check().await.map(PollOutcome::Ready));
    Ok(Box::pin(waited).await?.0)
}

/// The schedule of an open loop: slot `n` is due at `start + n / rate`, even if earlier slots were late.
///
/// A caller that falls behind the schedule gets the overdue time slots without waiting, so that the average rate stays as configured.
#[derive(Debug)]
pub struct RateSchedule {
    start: Instant,
    period: Duration,
    next: u32,
}

impl RateSchedule {
    /// A schedule with one slot per `period`, beginning now. It has `u32::MAX` slots.
    #[must_use]
    pub fn every(period: Duration) -> Self {
        Self {
            start: Instant::now(),
            period,
            next: 0,
        }
    }

    /// Waits for the next slot, and returns the time at which it was due. Measure latency from that time, so that delays of the
    /// loop count too. This is cancel-safe: a slot is used up only when it is returned.
    pub async fn slot(&mut self) -> Instant {
        let due = self.start + self.period.saturating_mul(self.next);
        pause_until(due).await;
        self.next = self.next.saturating_add(1);
        due
    }
}

/// Waits until `due`; returns at once if that has passed.
#[allow(
    clippy::disallowed_methods,
    reason = "test code waits here and nowhere else; no change of the system passes through"
)]
pub async fn pause_until(due: Instant) {
    tokio::time::sleep_until(due).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_returns_the_value_and_elapsed_time() {
        let mut looks = 0;
        let (seen, took) = wait_until("the third look", Duration::from_secs(1), POLL, async || {
            looks += 1;
            Ok(PollOutcome::when(looks == 3, looks, || format!("look {looks}")))
        })
        .await
        .unwrap();
        assert_eq!(seen, 3);
        assert_eq!(took, POLL * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_error_names_the_goal_and_last_state() {
        let error = wait_until::<(), _>("rain", Duration::from_millis(20), POLL, async || {
            Ok(PollOutcome::NotYet("sun".into()))
        })
        .await
        .unwrap_err();
        assert!(error.to_string().contains("waiting for: rain; last seen: sun"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_poll_times_out() {
        let error = wait_until::<(), _>("an answer", Duration::from_secs(2), POLL, async || std::future::pending().await)
            .await
            .unwrap_err();
        assert!(
            error.downcast_ref::<TimedOut>().is_some_and(|t| t.waited == Duration::from_secs(2)),
            "{error}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn error_ends_the_wait_at_once() {
        let start = Instant::now();
        let error = wait_until::<(), _>("a sign", Duration::from_secs(60), POLL, async || anyhow::bail!("it died"))
            .await
            .unwrap_err();
        assert_eq!(start.elapsed(), Duration::ZERO);
        assert_eq!(error.root_cause().to_string(), "it died");
    }

    #[tokio::test(start_paused = true)]
    async fn wait_through_retries_errors_until_the_deadline() {
        let mut looks = 0;
        let look = async || {
            looks += 1;
            anyhow::ensure!(looks > 2, "it is away");
            Ok(PollOutcome::Ready(looks))
        };
        assert_eq!(wait_through("it", Duration::from_secs(1), POLL, look).await.unwrap().0, 3);
        let error = wait_through::<(), _>("it", Duration::from_secs(1), POLL, async || anyhow::bail!("it is away"))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("last seen: it is away"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn pacer_keeps_its_rate_and_catches_up() {
        let start = Instant::now();
        let mut pace = RateSchedule::every(Duration::from_millis(10));
        for _ in 0..3 {
            pace.slot().await;
        }
        assert_eq!(start.elapsed(), Duration::from_millis(20));
        tokio::time::advance(Duration::from_millis(25)).await; // now at 45 ms: the slots of 30 and 40 ms are overdue
        assert_eq!(pace.slot().await, start + Duration::from_millis(30));
        assert_eq!(pace.slot().await, start + Duration::from_millis(40));
        assert_eq!(start.elapsed(), Duration::from_millis(45));
        pace.slot().await;
        assert_eq!(start.elapsed(), Duration::from_millis(50));
    }
}
