//! Deadlines and leases on the monotonic clock. Changes of the wall clock do not affect them. They use tokio's clock, which tests can pause.
//!
//! One of the three modules that may use a timer; the others are `backoff` and `heartbeat`.
use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;

/// A duration that stands for "never". Adding it to an instant cannot overflow.
const NEVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// The error of [`within`]: the timeout expired before the work was done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not done within {0:?}")]
pub struct DeadlineExpired(pub Duration);

/// The time at which something expires. It can be renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Instant);

impl Deadline {
    /// Creates a deadline `duration` from now.
    pub fn after(duration: Duration) -> Self {
        Self(Instant::now() + duration.min(NEVER))
    }

    /// Creates a deadline at `instant`.
    pub fn at(instant: Instant) -> Self {
        Self(instant)
    }

    /// Whether the deadline has passed.
    pub fn has_passed(&self) -> bool {
        Instant::now() >= self.0
    }

    /// Time left; zero once it has passed.
    pub fn remaining(&self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Extends the deadline to `duration` from now. It never moves the deadline earlier.
    pub fn renew(&mut self, duration: Duration) {
        self.0 = self.0.max(Instant::now() + duration.min(NEVER));
    }

    /// Waits until the deadline has passed. A later renewal does not extend a running wait. Cancel-safe.
    pub async fn passed(&self) {
        #[allow(clippy::disallowed_methods, reason = "the module that holds deadlines")]
        tokio::time::sleep_until(self.0).await;
    }

    /// The time of the deadline.
    pub fn instant(&self) -> Instant {
        self.0
    }
}

/// Waits until the deadline has passed. With `None`, it waits forever. Cancel-safe.
pub async fn passed(deadline: Option<&Deadline>) {
    match deadline {
        Some(deadline) => deadline.passed().await,
        None => std::future::pending().await,
    }
}

/// Runs `future` for at most `limit`. All timeouts for peers use this function.
///
/// # Errors
/// [`DeadlineExpired`] if `limit` passes first. `future` is then dropped.
pub async fn within<F: Future>(limit: Duration, future: F) -> Result<F::Output, DeadlineExpired> {
    tokio::time::timeout(limit.min(NEVER), future)
        .await
        .map_err(|_| DeadlineExpired(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deadline_expires_and_can_only_be_extended() {
        let mut deadline = Deadline::after(Duration::from_secs(3));
        assert!(!deadline.has_passed());
        tokio::time::advance(Duration::from_secs(2)).await;
        deadline.renew(Duration::from_secs(3));
        assert_eq!(deadline.remaining(), Duration::from_secs(3));
        deadline.renew(Duration::from_secs(1));
        assert_eq!(deadline.remaining(), Duration::from_secs(3), "never towards the past");
        deadline.passed().await;
        assert!(deadline.has_passed());
        assert_eq!(deadline.remaining(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn within_times_out_a_pending_future() {
        assert_eq!(within(Duration::from_secs(1), async { 7 }).await, Ok(7));
        let limit = Duration::from_secs(1);
        assert_eq!(within(limit, std::future::pending::<()>()).await, Err(DeadlineExpired(limit)));
    }

    #[tokio::test(start_paused = true)]
    async fn endless_duration_does_not_overflow() {
        assert!(!Deadline::after(Duration::MAX).has_passed());
        assert_eq!(within(Duration::MAX, async {}).await, Ok(()));
    }
}
