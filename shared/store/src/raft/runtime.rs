//! The async runtime for openraft: tokio on a [`ScaledClock`], except for very short sleeps.
//!
//! openraft sleeps for a microsecond to batch I/O completions. tokio's timers have a resolution of a millisecond, so that sleep would delay
//! each write by one or two milliseconds, far longer than the write itself. So a sleep below the timer resolution first yields to other
//! tasks instead of using a timer.
//!
//! When openraft sleeps until a deadline, that sleep must not end early. Otherwise openraft sleeps again in a loop until the deadline has
//! passed. That loop would never end in a simulation, where time stands still while a task runs.
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

#[allow(deprecated, reason = "its new home is one more crate to pin")]
use openraft::TokioRuntime;
use openraft::type_config::AsyncRuntime;

use super::scaled_clock::{ScaledClock, ScaledInstant as Instant, to_real};

/// Resolution of tokio's timers.
const RESOLUTION: Duration = Duration::from_millis(1);
/// How long openraft sleeps to batch I/O completions (`BATCH_INTERVAL` in its `io_completion_forwarder`).
const COLLECTING: Duration = Duration::from_micros(1);
/// Maximum number of times that a very short sleep yields to other tasks before it falls back to a timer. This many yields take several
/// microseconds, even if no other task runs.
const YIELDS: u8 = 64;

/// The async runtime that openraft uses: tokio with a scaled clock.
#[allow(deprecated, reason = "as above")]
#[derive(Debug)]
pub struct RaftRuntime(TokioRuntime);

#[allow(deprecated, reason = "as above")]
type Tokio = TokioRuntime;

fn now() -> Instant {
    openraft::Instant::now()
}

/// Real time until `deadline`.
fn until(deadline: Instant) -> Duration {
    to_real(deadline - now())
}

/// A future that sleeps, or that only yields if the deadline is very near.
pub enum SleepOrYield {
    Yield { deadline: Instant, done: u8 },
    Sleep(Pin<Box<<Tokio as AsyncRuntime>::Sleep>>),
}

impl Future for SleepOrYield {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match &mut *self {
            Self::Yield { deadline, done: 1.. } if now() >= *deadline => Poll::Ready(()),
            Self::Yield { deadline, done: YIELDS.. } => {
                *self = Self::Sleep(Box::pin(Tokio::sleep(until(*deadline))));
                self.poll(cx)
            }
            Self::Yield { done, .. } => {
                *done += 1;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            Self::Sleep(sleep) => sleep.as_mut().poll(cx),
        }
    }
}

impl AsyncRuntime for RaftRuntime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: openraft::OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = SleepOrYield;
    type Instant = Instant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + openraft::OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <Tokio as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = <Tokio as AsyncRuntime>::Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: openraft::OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + openraft::OptionalSend + 'static,
        T::Output: openraft::OptionalSend + 'static,
    {
        // Boxed, so that tokio's task code is compiled once per result type.
        type Task<T> = Pin<Box<dyn Future<Output = T> + Send>>;
        let task: Task<T::Output> = Box::pin(future);
        Tokio::spawn(match ScaledClock::current() {
            Some(clock) => Box::pin(clock.scope(task)) as Task<T::Output>,
            None => task,
        })
    }

    fn sleep(duration: Duration) -> SleepOrYield {
        if duration < RESOLUTION {
            Self::sleep_until(now() + duration)
        } else {
            SleepOrYield::Sleep(Box::pin(Tokio::sleep(to_real(duration))))
        }
    }

    fn sleep_until(deadline: Self::Instant) -> SleepOrYield {
        let now = now();
        if deadline == now + COLLECTING {
            // This is openraft's short sleep for batching I/O completions. Yield once and finish. In a simulation, time stands still while
            // tasks yield, so waiting for the deadline would need a timer, which would delay every write.
            SleepOrYield::Yield { deadline: now, done: 0 }
        } else if deadline < now + RESOLUTION {
            SleepOrYield::Yield { deadline, done: 0 }
        } else {
            SleepOrYield::Sleep(Box::pin(Tokio::sleep(until(deadline))))
        }
    }

    fn timeout<R, F: Future<Output = R> + openraft::OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        // openraft uses this function only for heartbeats, votes and leadership transfers. By default it waits only one heartbeat period
        // for the response to a heartbeat. Raise the timeout above the leader's lease, so that a node can still measure a round-trip time
        // that has just increased. The `network` module has its own timeout of one lease for these responses.
        let least = ScaledClock::current().map_or(Duration::ZERO, |clock| clock.timings().election_max * 3 / 2);
        Tokio::timeout(to_real(duration).max(least), future)
    }

    fn timeout_at<R, F: Future<Output = R> + openraft::OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        Tokio::timeout(until(deadline), future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        Tokio::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Tokio::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(Tokio::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn short_sleep_does_not_end_before_its_deadline() {
        let deadline = now() + RESOLUTION / 2;
        RaftRuntime::sleep_until(deadline).await;
        assert!(now() >= deadline);
    }
}
