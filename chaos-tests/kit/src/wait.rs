//! Lets a test wait for a condition. On timeout, the wait panics. The message has the caller's location, the awaited condition, and the
//! last observed state.
//!
//! ```ignore
//! let answer = wait::for_state("a 200 from the gateway", async || get(gateway).await, |answer| answer.status == 200).await;
//! let stream = wait::until("the port opens", async || TcpStream::connect(address).await).await;
//! let status = wait::within("the program exits", child.wait()).await;
//! ConditionWaiter::new("a leader").context(|| group.describe()).until(async || group.leader()).await;
//! ```
//!
//! In a test, wait for exactly the state that the next step needs. Write the condition so that a state from before the last change cannot
//! satisfy it.
use std::fmt::Debug;
use std::panic::Location;
use std::time::Duration;

use crate::patience;

/// The pause between two checks starts at a tenth of this value, and doubles up to it. So short waits end soon, and long waits use little
/// CPU.
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// The result of checking an awaited condition once. `true`, `Some` and `Ok` end the wait. Prefer `Result`, because the timeout message
/// then includes the last error.
pub trait WaitCondition {
    /// The value that the wait returns.
    type Value;

    /// Returns the value, or a description of the state that did not meet the condition.
    ///
    /// # Errors
    /// If the condition does not hold yet.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl WaitCondition for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).ok_or_else(|| "false".to_owned())
    }
}

impl<T> WaitCondition for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T, E: Debug> WaitCondition for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|state| format!("{state:?}"))
    }
}

/// Repeats `check` until it returns `true`, `Some` or `Ok`, and returns the value. Panics after [`patience::deadline`].
#[track_caller]
pub fn until<O: WaitCondition>(what: &str, check: impl AsyncFnMut() -> O) -> impl Future<Output = O::Value> {
    ConditionWaiter::new(what).until(check)
}

/// Blocks the thread and repeats `check` until it returns `true`, `Some` or `Ok`. Panics after [`patience::deadline`].
#[track_caller]
pub fn until_blocking<O: WaitCondition>(what: &str, check: impl FnMut() -> O) -> O::Value {
    ConditionWaiter::new(what).until_blocking(check)
}

/// Repeats `read` until `accept` holds for the state, and returns that state. Panics after [`patience::deadline`].
#[track_caller]
pub fn for_state<S: Debug>(what: &str, read: impl AsyncFnMut() -> S, accept: impl FnMut(&S) -> bool) -> impl Future<Output = S> {
    ConditionWaiter::new(what).for_state(read, accept)
}

/// Awaits `future` and returns its output. Panics after [`patience::deadline`].
#[track_caller]
pub fn within<F: Future>(what: &str, future: F) -> impl Future<Output = F::Output> {
    ConditionWaiter::new(what).within(future)
}

/// A wait with its own deadline, or with more context in its failure message.
#[must_use]
pub struct ConditionWaiter<'a, C = fn() -> String> {
    what: &'a str,
    deadline: Duration,
    max_pause: Duration,
    caller: &'static Location<'static>,
    context: C,
}

impl<'a> ConditionWaiter<'a> {
    /// Describes a wait for `what`, with the deadline [`patience::deadline`].
    #[track_caller]
    pub fn new(what: &'a str) -> Self {
        Self {
            what,
            deadline: patience::deadline(),
            max_pause: MAX_PAUSE,
            caller: Location::caller(),
            context: String::new,
        }
    }
}

impl<'a, C: Fn() -> String> ConditionWaiter<'a, C> {
    /// Sets the deadline to `duration` times `SLACK`.
    pub fn deadline(mut self, duration: Duration) -> Self {
        self.deadline = patience::scaled(duration);
        self
    }

    /// Sets the longest pause between two checks, for a check that is expensive. The first pause is a tenth of it.
    pub fn max_pause(mut self, duration: Duration) -> Self {
        self.max_pause = duration;
        self
    }

    /// Adds text to the failure message, such as a program's log. `context` runs only when the wait gives up.
    pub fn context<D: Fn() -> String>(self, context: D) -> ConditionWaiter<'a, D> {
        ConditionWaiter {
            what: self.what,
            deadline: self.deadline,
            max_pause: self.max_pause,
            caller: self.caller,
            context,
        }
    }

    /// Repeats `check` until it returns `true`, `Some` or `Ok`, and returns the value. The deadline also ends a check that hangs.
    pub async fn until<O: WaitCondition>(self, mut check: impl AsyncFnMut() -> O) -> O::Value {
        let end = tokio::time::Instant::now() + self.deadline;
        let mut last = "none, the first check did not return".to_owned();
        let mut pause = self.max_pause / 10;
        loop {
            match tokio::time::timeout_at(end, Box::pin(check())).await.map(O::into_result) {
                Ok(Ok(value)) => return value,
                Ok(Err(state)) => last = state,
                Err(_) => self.give_up(&last),
            }
            if tokio::time::Instant::now() >= end {
                self.give_up(&last);
            }
            tokio::time::sleep(pause).await;
            pause = self.max_pause.min(pause * 2);
        }
    }

    /// Blocks the thread and repeats `check` until it returns `true`, `Some` or `Ok`. The deadline cannot end a check that hangs.
    pub fn until_blocking<O: WaitCondition>(self, mut check: impl FnMut() -> O) -> O::Value {
        let end = std::time::Instant::now() + self.deadline;
        let mut pause = self.max_pause / 10;
        loop {
            match check().into_result() {
                Ok(value) => return value,
                Err(state) if std::time::Instant::now() >= end => self.give_up(&state),
                Err(_) => std::thread::sleep(pause),
            }
            pause = self.max_pause.min(pause * 2);
        }
    }

    /// Repeats `read` until `accept` holds for the state, and returns that state.
    pub async fn for_state<S: Debug>(self, mut read: impl AsyncFnMut() -> S, mut accept: impl FnMut(&S) -> bool) -> S {
        self.until(async move || {
            let state = read().await;
            if accept(&state) { Ok(state) } else { Err(state) }
        })
        .await
    }

    /// Awaits `future` and returns its output.
    pub fn within<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        // Box the future, so that a large one does not increase the size of the caller's future.
        let future = Box::pin(future);
        async move {
            let output = tokio::time::timeout(self.deadline, future).await;
            output.unwrap_or_else(|_| self.give_up("still pending"))
        }
    }

    fn give_up(&self, last: &str) -> ! {
        let Self {
            what, deadline, caller, ..
        } = self;
        let context = (self.context)();
        panic!("{caller}: timed out after {deadline:?} waiting for: {what}\nlast state: {last}\n{context}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_returns_the_first_accepted_state() {
        let mut states = 0..;
        assert_eq!(for_state("three", async || states.next(), |state| *state >= Some(3)).await, Some(3));
        assert_eq!(until_blocking("six", || states.next().filter(|state| *state >= 6)), 6);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "waiting for: status 200\nlast state: 503\nthe log")]
    async fn timeout_names_the_goal_the_last_state_and_the_context() {
        let wait = ConditionWaiter::new("status 200").context(|| "the log".to_owned());
        wait.for_state(async || 503, |status| *status == 200).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "the first check did not return")]
    async fn deadline_ends_a_check_that_hangs() {
        until("an answer", async || std::future::pending::<bool>().await).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "waiting for: the exit\nlast state: still pending")]
    async fn deadline_ends_a_future_that_hangs() {
        within("the exit", std::future::pending::<()>()).await;
    }

    #[test]
    #[should_panic(expected = "waiting for: the file\nlast state: \"missing\"")]
    fn blocking_wait_panics_at_its_deadline() {
        let wait = ConditionWaiter::new("the file").deadline(Duration::from_millis(5));
        wait.until_blocking(|| Err::<(), _>("missing"));
    }
}
