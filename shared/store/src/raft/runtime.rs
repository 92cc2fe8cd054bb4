//! The async runtime for openraft: tokio on a [`ScaledClock`], except for very short sleeps.
//!
//! openraft collects reports of finished I/O for a microsecond. tokio's timers have a resolution of a millisecond, so this would delay each
//! write by one or two milliseconds, many times its own duration. Here a sleep below that resolution first yields to the other tasks.
//!
//! The sleep before a tick must not end early. Otherwise openraft repeats the tick until the deadline has passed. On simulated time, which stands still
//! while a task runs, that never ends.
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
/// How long openraft collects reports of I/O (`BATCH_INTERVAL` in its `io_completion_forwarder`).
const COLLECTING: Duration = Duration::from_micros(1);
/// Most yields before a timer is used. They take several microseconds, even if no other task runs.
const YIELDS: u8 = 64;

/// The runtime.
#[allow(deprecated, reason = "as above")]
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

#[allow(deprecated, reason = "as above")]
type Tokio = TokioRuntime;

fn now() -> Instant {
    openraft::Instant::now()
}

/// Real time until `deadline`.
fn until(deadline: Instant) -> Duration {
    to_real(deadline - now())
}

/// A sleep, or yields until a deadline that is very near.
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

impl AsyncRuntime for Runtime {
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
            // Simulated time stands still while tasks yield, and a write must not wait for a timer there either.
            SleepOrYield::Yield { deadline: now, done: 0 }
        } else if deadline < now + RESOLUTION {
            SleepOrYield::Yield { deadline, done: 0 }
        } else {
            SleepOrYield::Sleep(Box::pin(Tokio::sleep(until(deadline))))
        }
    }

    fn timeout<R, F: Future<Output = R> + openraft::OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        // The core uses this only for heartbeats, votes and leadership transfers, and gives a heartbeat a single period. `network` waits a lease
        // for these answers, so that a node can measure a round trip that has just become longer.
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
    async fn a_short_sleep_does_not_end_before_its_deadline() {
        let deadline = now() + RESOLUTION / 2;
        Runtime::sleep_until(deadline).await;
        assert!(now() >= deadline);
    }
}
