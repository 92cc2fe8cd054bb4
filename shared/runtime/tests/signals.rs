//! Tests with real signals. They need a process of their own.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used, reason = "tests may")]

use std::time::Duration;

use nix::sys::signal::{Signal, raise};
use ursa_runtime::{ProcessStopReason, TaskExitPolicy, TaskGroup};

#[tokio::test]
async fn first_signal_shuts_down_gracefully_and_second_at_once() {
    let tasks = TaskGroup::new();
    tasks.spawn("stuck", TaskExitPolicy::Ignore, |_| std::future::pending());
    let cancel = tasks.cancel_token();
    let run = tokio::spawn(tasks.run(Duration::from_secs(600)));
    // The handlers are installed when `run` is first polled; a signal before that would end the test.
    tokio::task::yield_now().await;
    raise(Signal::SIGINT).unwrap();
    cancel.cancelled().await;
    raise(Signal::SIGTERM).unwrap();
    let status = run.await.unwrap();
    assert_eq!(status.reason, ProcessStopReason::Signal("SIGINT"));
    assert_eq!(
        (status.forced, status.still_running.clone(), status.code()),
        (true, vec!["stuck".to_owned()], 2)
    );
}
