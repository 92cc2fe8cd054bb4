//! Tests the effect of a task's end, and how the process stops.
use super::*;
use tokio::time::Instant;

const GRACE: Duration = Duration::from_secs(10);

/// A signal source that never fires. Tests cannot use real signals, because those would reach every test in the process.
struct NoSignal;

impl SignalSource for NoSignal {
    fn next(&mut self) -> impl Future<Output = &'static str> + Send {
        std::future::pending()
    }
}

struct Always(&'static str);

impl SignalSource for Always {
    fn next(&mut self) -> impl Future<Output = &'static str> + Send {
        std::future::ready(self.0)
    }
}

async fn until_cancelled(cancel: CancellationToken) {
    cancel.cancelled().await;
}

#[tokio::test(start_paused = true)]
async fn exit_of_a_critical_task_stops_the_process() {
    let tasks = TaskGroup::new();
    tasks.spawn("other", TaskExitPolicy::Shutdown, until_cancelled);
    tasks.spawn("needed", TaskExitPolicy::Shutdown, |_| async {});
    let status = tasks.run_with(GRACE, NoSignal).await;
    assert_eq!(status.reason, ProcessStopReason::Ended { task: "needed".into() });
    assert_eq!((status.code(), status.still_running.len(), status.forced), (1, 0, false));
}

#[tokio::test(start_paused = true)]
async fn exit_of_an_optional_task_does_not_stop_the_process() {
    let tasks = TaskGroup::new();
    tasks.spawn("may-end", TaskExitPolicy::Ignore, |_| async {});
    tasks.spawn_fallible("may-fail", TaskExitPolicy::Ignore, |_| async { Err(std::io::Error::other("no")) });
    tasks.idle().await;
    assert_eq!(tasks.stop_reason(), None);
    assert!(!tasks.cancel_token().is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn panic_stops_the_process_and_is_counted() {
    let tasks = TaskGroup::new();
    tasks.spawn("careless", TaskExitPolicy::Ignore, |_| async { panic!("index {}", 7) });
    let handle = tasks.clone();
    let status = tasks.run_with(GRACE, NoSignal).await;
    assert_eq!(
        status.reason,
        ProcessStopReason::Panicked {
            task: "careless".into(),
            message: "index 7".into()
        }
    );
    assert_eq!((status.code(), handle.panics()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn contained_panic_is_counted_and_stops_nothing() {
    let tasks = TaskGroup::new();
    tasks.spawn("one-peer", TaskExitPolicy::Contain, |_| async { panic!("bad peer") });
    tasks.idle().await;
    assert_eq!((tasks.panics(), tasks.stop_reason()), (1, None));
}

#[tokio::test(start_paused = true)]
async fn task_failure_reports_its_error_chain() {
    #[derive(Debug, thiserror::Error)]
    #[error("cannot listen")]
    struct Failure(#[source] std::io::Error);
    let tasks = TaskGroup::new();
    tasks.spawn_fallible("server", TaskExitPolicy::Shutdown, |_| async {
        Err(Failure(std::io::Error::other("in use")))
    });
    let status = tasks.run_with(GRACE, NoSignal).await;
    assert_eq!(
        status.reason,
        ProcessStopReason::Failed {
            task: "server".into(),
            error: "cannot listen: in use".into()
        }
    );
}

#[tokio::test(start_paused = true)]
async fn tasks_that_do_not_end_are_named_after_the_grace() {
    let tasks = TaskGroup::new();
    tasks.spawn("obedient", TaskExitPolicy::Shutdown, until_cancelled);
    tasks.spawn("stuck", TaskExitPolicy::Ignore, |_| std::future::pending());
    tasks.cancel_token().cancel();
    let start = Instant::now();
    let status = tasks.run_with(GRACE, NoSignal).await;
    assert_eq!(status.reason, ProcessStopReason::Requested);
    assert_eq!((status.still_running, start.elapsed()), (vec!["stuck".to_owned()], GRACE));
}

#[tokio::test(start_paused = true)]
async fn child_group_shuts_down_alone_or_with_its_parent() {
    let tasks = TaskGroup::new();
    let (first, second) = (tasks.child(), tasks.child());
    first.spawn("first", TaskExitPolicy::Shutdown, until_cancelled);
    second.spawn("second", TaskExitPolicy::Shutdown, until_cancelled);
    assert_eq!(tasks.running(), ["first", "second"]);
    first.shutdown(GRACE).await;
    assert_eq!((tasks.running(), tasks.stop_reason()), (vec!["second".to_owned()], None));
    tasks.shutdown(GRACE).await;
    assert!(second.running().is_empty());
}

#[tokio::test(start_paused = true)]
async fn task_that_cancels_its_own_token_harms_no_other() {
    let tasks = TaskGroup::new();
    tasks.spawn("selfish", TaskExitPolicy::Ignore, |cancel| async move { cancel.cancel() });
    tasks.idle().await;
    assert!(!tasks.cancel_token().is_cancelled());
}

#[tokio::test]
async fn thread_is_waited_for_and_its_panic_counted() {
    let tasks = TaskGroup::new();
    tasks
        .spawn_thread("disk-loop", TaskExitPolicy::Contain, |_| panic!("disk"))
        .unwrap();
    tasks.idle().await;
    assert_eq!((tasks.panics(), tasks.running().len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn first_signal_starts_shutdown_and_second_forces_it() {
    let tasks = TaskGroup::new();
    tasks.spawn("stuck", TaskExitPolicy::Ignore, |_| std::future::pending());
    let start = Instant::now();
    let status = tasks.run_with(GRACE, Always("SIGTERM")).await;
    assert_eq!(status.reason, ProcessStopReason::Signal("SIGTERM"));
    assert_eq!((status.forced, start.elapsed()), (true, Duration::ZERO));
    assert_eq!((status.still_running.clone(), status.code()), (vec!["stuck".to_owned()], 2));
}
