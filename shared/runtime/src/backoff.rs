//! Waits before a retry. The delays have jitter, and grow from a base value to a cap. A delay is never longer than the cap, and jitter
//! shortens it by at most half. So retries are spread out, but are not too frequent.
//!
//! One of the three modules that may use a timer; the others are `heartbeat` and `lease`.
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// Minimum base delay. With zero, a failing peer would cause a busy loop.
const MIN_BASE: Duration = Duration::from_millis(1);

/// Exponential back-off with jitter and a cap. The n-th delay is a random value between half and all of `min(base * 2^n, cap)`.
#[derive(Clone, Debug)]
pub struct Backoff {
    base: Duration,
    cap: Duration,
    attempt: u32,
}

impl Backoff {
    /// Creates a back-off. `base` is the first step and is raised to at least 1 ms. `cap` is the longest step.
    pub fn new(base: Duration, cap: Duration) -> Self {
        let base = base.max(MIN_BASE);
        Self {
            base,
            cap: cap.max(base),
            attempt: 0,
        }
    }

    /// Returns the next delay and advances to the next step.
    pub fn next_delay(&mut self) -> Duration {
        let delay = delay(self.base, self.cap, self.attempt, rand::random::<f64>());
        self.attempt = self.attempt.saturating_add(1);
        delay
    }

    /// Waits for the next delay. Returns `false` as soon as the token is cancelled, and the caller should then give up. Cancel-safe, but a cancelled
    /// wait still counts as an attempt.
    pub async fn wait(&mut self, cancel: &CancellationToken) -> bool {
        let delay = self.next_delay();
        #[allow(clippy::disallowed_methods, reason = "the module that holds retries")]
        let sleep = tokio::time::sleep(delay);
        tokio::select! {
            biased;
            () = cancel.cancelled() => false,
            () = sleep => true,
        }
    }

    /// Returns to the first step. Call it after a successful attempt.
    pub fn reset(&mut self) {
        self.attempt = 0;
    }

    /// How many delays were handed out since the last reset.
    pub fn attempts(&self) -> u32 {
        self.attempt
    }
}

/// Returns the delay before retry `attempt`, counted from 0. `random` is between 0 and 1, and chooses the jitter.
pub fn delay(base: Duration, cap: Duration, attempt: u32, random: f64) -> Duration {
    let step = base.saturating_mul(1_u32.checked_shl(attempt).unwrap_or(u32::MAX)).min(cap);
    step.div_f64(2.0) + step.div_f64(2.0).mul_f64(random.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tokio::time::Instant;

    #[test]
    fn delay_doubles_up_to_the_cap() {
        let (base, cap) = (Duration::from_millis(100), Duration::from_secs(2));
        let delays: Vec<u128> = (0..7).map(|n| delay(base, cap, n, 1.0).as_millis()).collect();
        assert_eq!(delays, [100, 200, 400, 800, 1600, 2000, 2000]);
        assert_eq!(delay(base, cap, 1, 0.0), Duration::from_millis(100), "half of it is jitter");
    }

    proptest! {
        #[test]
        fn delay_stays_in_its_bounds(base in 1_u64..10_000, cap in 1_u64..600_000, attempt: u32, random in 0.0..1.0_f64) {
            let mut backoff = Backoff::new(Duration::from_millis(base), Duration::from_millis(cap));
            backoff.attempt = attempt;
            let bounds = Duration::from_millis(base) / 2..=Duration::from_millis(cap.max(base));
            prop_assert!(bounds.contains(&delay(backoff.base, backoff.cap, attempt, random)));
            prop_assert!(bounds.contains(&backoff.next_delay()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_grows_until_it_is_reset() {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
        let cancel = CancellationToken::new();
        for attempt in 0..5 {
            let start = Instant::now();
            assert!(backoff.wait(&cancel).await);
            assert!(start.elapsed() >= Duration::from_millis(50 << attempt));
        }
        backoff.reset();
        assert!(backoff.next_delay() <= Duration::from_millis(100));
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_wait_returns_false() {
        let cancel = CancellationToken::new();
        cancel.cancel();
        assert!(!Backoff::new(Duration::from_secs(1), Duration::from_secs(1)).wait(&cancel).await);
    }
}
