//! The clock of one Raft core. It runs slower when the round-trip times between the members are long, which lengthens all of openraft's
//! intervals by the same factor.
//!
//! openraft's `Config` cannot change after the start. But openraft reads the time only through [`super::RaftRuntime`], so a slower clock has
//! the same effect as longer timeouts. The Raft core and all tasks that it spawns run inside [`ScaledClock::scope`]. Other tasks see real
//! time.
//!
//! Invariant: the clock never goes back. That is enough for Raft's safety, because reads use a read index and do not rely on the leader's
//! lease.
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::RaftTimings;

tokio::task_local! {
    static CLOCK: ScaledClock;
}

/// A point in time as openraft sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScaledInstant {
    scaled: Instant,
    real: Instant,
}

/// A clock that runs slower than real time by an integer factor. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct ScaledClock {
    /// The configured Raft timings. They apply unchanged while the clock runs at the speed of real time (scale 1).
    base: RaftTimings,
    /// How many times slower than real time the clock runs, and the time at which that factor was set.
    scale: Arc<Mutex<(u32, ScaledInstant)>>,
}

impl ScaledClock {
    pub(crate) fn new(timings: &RaftTimings) -> Self {
        Self {
            base: timings.sane(),
            scale: Arc::new(Mutex::new((1, ScaledInstant::unscaled()))),
        }
    }

    /// Returns the clock of the running task, if the task belongs to a Raft core with other members.
    pub(super) fn current() -> Option<Self> {
        CLOCK.try_with(Self::clone).ok()
    }

    /// Runs `work` on this clock.
    pub(super) fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CLOCK.scope(self, work)
    }

    /// How many times slower than real time the clock runs.
    pub(crate) fn scale(&self) -> u32 {
        self.scale.lock().0
    }

    pub(crate) fn set_scale(&self, scale: u32) {
        let mut current = self.scale.lock();
        *current = (scale.max(1), now_at(*current));
    }

    /// The timings that apply now, in real time.
    pub(crate) fn timings(&self) -> RaftTimings {
        self.base.times(self.scale())
    }

    fn now(&self) -> ScaledInstant {
        // Read under the lock, so that a concurrent change of the scale cannot make a later reading smaller.
        let current = self.scale.lock();
        now_at(*current)
    }
}

fn now_at((scale, since): (u32, ScaledInstant)) -> ScaledInstant {
    let real = Instant::now();
    let scaled = since.scaled + real.saturating_duration_since(since.real) / scale;
    ScaledInstant { scaled, real }
}

/// Converts a duration on the clock of the running task to real time.
pub(super) fn to_real(duration: Duration) -> Duration {
    duration.saturating_mul(CLOCK.try_with(ScaledClock::scale).unwrap_or(1))
}

impl ScaledInstant {
    fn unscaled() -> Self {
        let real = Instant::now();
        Self { scaled: real, real }
    }

    /// Real time since this reading of the clock. Use it instead of `elapsed` for instants in openraft's metrics.
    pub(crate) fn real_age(&self) -> Duration {
        self.real.elapsed()
    }
}

impl openraft::Instant for ScaledInstant {
    fn now() -> Self {
        CLOCK.try_with(ScaledClock::now).unwrap_or_else(|_| Self::unscaled())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        Some(Self {
            scaled: self.scaled.checked_add(duration)?,
            real: self.real.checked_add(duration)?,
        })
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        Some(Self {
            scaled: self.scaled.checked_sub(duration)?,
            real: self.real.checked_sub(duration)?,
        })
    }
}

impl Add<Duration> for ScaledInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self {
            scaled: self.scaled + duration,
            real: self.real + duration,
        }
    }
}

impl Sub<Duration> for ScaledInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self {
            scaled: self.scaled - duration,
            real: self.real - duration,
        }
    }
}

impl Sub for ScaledInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.scaled.saturating_duration_since(earlier.scaled)
    }
}

impl AddAssign<Duration> for ScaledInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for ScaledInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use openraft::type_config::AsyncRuntime;

    use super::*;
    use crate::raft::RaftRuntime;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn scaled_clock_stretches_sleeps_without_jumping() {
        let clock = ScaledClock::new(&RaftTimings::default());
        let work = clock.clone().scope(async {
            let begin = ScaledInstant::now();
            for (scale, scaled, real) in [(4, 1, 4), (1, 2, 5), (2, 3, 7)] {
                clock.set_scale(scale);
                RaftRuntime::spawn(async { RaftRuntime::sleep(SECOND).await }).await.unwrap();
                assert_eq!((begin.elapsed(), begin.real_age()), (scaled * SECOND, real * SECOND));
            }
        });
        work.await;
        assert_eq!(to_real(SECOND), SECOND, "other tasks see real time");
    }
}
