//! Owns all tasks of a process. Each has a name, a group, and a rule for what happens when it ends.
//!
//! This module has the only `tokio::spawn` of the workspace, so that no task can end or panic unnoticed. On SIGTERM or SIGINT all tasks are cancelled
//! and waited for; those that do not end in time are named in the log.
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{Instrument, debug, error, info, warn};

use crate::error::ErrorChain;
use crate::lease::within;

/// Exit code after a requested, graceful shutdown.
const EXIT_OK: i32 = 0;
/// Exit code when a task ended, failed or panicked on its own.
const EXIT_FAILED: i32 = 1;
/// Exit code when tasks were still running after the grace period, or a second signal cut that period short.
const EXIT_UNCLEAN: i32 = 2;
/// A shutdown that takes longer than this logs which tasks it waits for.
const LOG_WAIT_AFTER: Duration = Duration::from_secs(1);

/// What happens to the process when a task ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskExitPolicy {
    /// The process cannot work without this task. If the task returns, fails or panics, the process shuts down.
    Shutdown,
    /// The task may end at any time. A panic still stops the process, because shared state may be half changed.
    Ignore,
    /// The task serves one peer (a connection or a stream). If the task returns, fails or panics, only that peer is affected. A panic is
    /// logged and counted.
    Contain,
}

/// Why the process stops. The first reason wins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProcessStopReason {
    /// The process received SIGTERM or SIGINT. Contains the signal's name.
    Signal(&'static str),
    /// [`TaskGroup::shutdown`] was called, or the root token was cancelled.
    Requested,
    /// A task with [`TaskExitPolicy::Shutdown`] ended.
    Ended { task: String },
    /// A task with [`TaskExitPolicy::Shutdown`] failed.
    Failed { task: String, error: String },
    /// A task panicked.
    Panicked { task: String, message: String },
}

impl fmt::Display for ProcessStopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Signal(name) => write!(f, "{name} received"),
            Self::Requested => f.write_str("shutdown requested"),
            Self::Ended { task } => write!(f, "task {task} ended"),
            Self::Failed { task, error } => write!(f, "task {task} failed: {error}"),
            Self::Panicked { task, message } => write!(f, "task {task} panicked: {message}"),
        }
    }
}

/// How the process ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExitStatus {
    /// Why the process stopped.
    pub reason: ProcessStopReason,
    /// Sorted names of the tasks that were still running at the end of the grace period.
    pub still_running: Vec<String>,
    /// A second signal cut the grace period short.
    pub forced: bool,
}

impl ExitStatus {
    /// Returns the exit code: 0 after a clean shutdown, 1 if a task ended, failed or panicked, and 2 if tasks outlasted the grace period.
    pub fn code(&self) -> i32 {
        match self.reason {
            ProcessStopReason::Signal(_) | ProcessStopReason::Requested if self.still_running.is_empty() => EXIT_OK,
            ProcessStopReason::Signal(_) | ProcessStopReason::Requested => EXIT_UNCLEAN,
            ProcessStopReason::Ended { .. } | ProcessStopReason::Failed { .. } | ProcessStopReason::Panicked { .. } => EXIT_FAILED,
        }
    }

    /// Ends the process with [`Self::code`], without waiting for blocking threads (dropping a tokio runtime would wait for them).
    pub fn exit(&self) -> ! {
        std::process::exit(self.code())
    }
}

/// State shared by all task groups (`Scope`s) of one process.
struct Root {
    stop: Mutex<Option<ProcessStopReason>>,
    /// Cancelled when the process should stop. The token of every scope is derived from this one.
    cancel: CancellationToken,
    panics: Counter,
    next_id: AtomicU64,
}

/// A group of tasks that can be ended together. The root scope is the process.
struct Scope {
    cancel: CancellationToken,
    tracker: TaskTracker,
    running: Mutex<BTreeMap<u64, Cow<'static, str>>>,
    parent: Option<Arc<Scope>>,
}

/// A handle to a group of tasks, used to spawn, cancel and await them. Clones refer to the same group, and [`TaskGroup::child`] creates a
/// subgroup.
#[derive(Clone)]
pub struct TaskGroup {
    root: Arc<Root>,
    scope: Arc<Scope>,
}

impl Default for TaskGroup {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for TaskGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskGroup")
            .field("running", &self.running())
            .finish_non_exhaustive()
    }
}

impl TaskGroup {
    /// Creates the owner of all tasks of a process or of a test.
    pub fn new() -> Self {
        let cancel = CancellationToken::new();
        Self {
            root: Arc::new(Root {
                stop: Mutex::new(None),
                cancel: cancel.clone(),
                panics: Counter::default(),
                next_id: AtomicU64::new(0),
            }),
            scope: Scope::new(cancel, None),
        }
    }

    /// Creates a child group. It is cancelled with its parent, and the parent waits for its tasks too. [`TaskGroup::shutdown`] on the child ends only the child.
    pub fn child(&self) -> Self {
        Self {
            root: self.root.clone(),
            scope: Scope::new(self.scope.cancel.child_token(), Some(self.scope.clone())),
        }
    }

    /// Returns the token that is cancelled when this group's tasks should end. Cancelling it ends the group, or the process for the root group.
    pub fn cancel_token(&self) -> CancellationToken {
        self.scope.cancel.clone()
    }

    /// Runs `f`'s future as a task. It gets a token that is cancelled when it should end. Must be called inside a tokio runtime.
    pub fn spawn<F, Fut>(&self, name: impl Into<Cow<'static, str>>, on_exit: TaskExitPolicy, f: F)
    where
        F: FnOnce(CancellationToken) -> Fut,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let future = f(self.scope.cancel.child_token());
        self.start(name.into(), on_exit, future.map(|()| Ended::Plain).boxed());
    }

    /// Like [`TaskGroup::spawn`], for a task that can fail. An error is logged with its causes. After the cancellation it is logged only at DEBUG level.
    pub fn spawn_fallible<F, Fut, E>(&self, name: impl Into<Cow<'static, str>>, on_exit: TaskExitPolicy, f: F)
    where
        F: FnOnce(CancellationToken) -> Fut,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Error + 'static,
    {
        let future = f(self.scope.cancel.child_token());
        let future = future.map(|result| match result {
            Ok(()) => Ended::Plain,
            Err(error) => Ended::Failed(ErrorChain(&error).to_string()),
        });
        self.start(name.into(), on_exit, future.boxed());
    }

    /// Runs `f` on a thread of its own, for work that blocks for a long time, such as a loop that writes to disk. The thread is waited for like a task.
    ///
    /// # Errors
    /// The operating system refuses another thread.
    pub fn spawn_thread<F>(&self, name: impl Into<Cow<'static, str>>, on_exit: TaskExitPolicy, f: F) -> std::io::Result<()>
    where
        F: FnOnce(CancellationToken) + Send + 'static,
    {
        let registration = self.register_task(name.into());
        let owner = self.clone();
        let token = self.scope.cancel.child_token();
        let label: String = registration.name.chars().take(15).collect(); // Linux limits thread names to 15 bytes
        std::thread::Builder::new().name(label).spawn(move || {
            let ended = match std::panic::catch_unwind(AssertUnwindSafe(|| f(token))) {
                Ok(()) => Ended::Plain,
                Err(payload) => Ended::Panicked(panic_message(payload.as_ref())),
            };
            owner.on_end(&registration.name, on_exit, ended);
        })?;
        Ok(())
    }

    /// Number of panics caught so far in the process.
    pub fn panics(&self) -> u64 {
        self.root.panics.get()
    }

    /// Returns the sorted names of the running tasks in this group and its child groups.
    pub fn running(&self) -> Vec<String> {
        let mut names: Vec<String> = self.scope.running.lock().values().map(ToString::to_string).collect();
        names.sort();
        names
    }

    /// Registers `task_panics`.
    pub fn register_metrics(&self, registry: &mut Registry) {
        registry.register(
            "task_panics",
            "Panics caught in tasks; every one is a defect",
            self.root.panics.clone(),
        );
    }

    /// Why the process is stopping, or `None` while it runs.
    pub fn stop_reason(&self) -> Option<ProcessStopReason> {
        self.root.stop.lock().clone()
    }

    /// Stops the process for `reason`; a later reason is ignored.
    pub fn stop(&self, reason: ProcessStopReason) {
        self.root.stop.lock().get_or_insert(reason);
        self.root.cancel.cancel();
    }

    /// Counts and logs a panic that the caller caught itself, such as in a request handler.
    pub(crate) fn count_panic(&self, name: &str, message: &str) {
        self.root.panics.inc();
        error!(task = name, panic = message, "panicked");
    }

    /// Runs until SIGTERM or SIGINT arrives, or until a task with [`TaskExitPolicy::Shutdown`] ends. Then cancels all tasks and waits at most
    /// `grace` for them. A second signal ends the wait at once. The caller then does its final cleanup and calls [`ExitStatus::exit`].
    pub fn run(self, grace: Duration) -> BoxFuture<'static, ExitStatus> {
        Box::pin(async move { self.run_with(grace, Signals::new()).await })
    }

    async fn run_with(self, grace: Duration, mut signals: impl SignalSource) -> ExitStatus {
        tokio::select! {
            biased;
            () = self.root.cancel.cancelled() => {}
            name = signals.next() => self.stop(ProcessStopReason::Signal(name)),
        }
        let reason = self.stop_reason().unwrap_or(ProcessStopReason::Requested);
        info!(%reason, "stopping");
        let forced = tokio::select! {
            biased;
            name = signals.next() => { warn!(signal = name, "second signal: not waiting any longer"); true }
            () = self.shutdown(grace) => false,
        };
        let status = ExitStatus {
            reason,
            still_running: self.running(),
            forced,
        };
        info!(code = status.code(), "stopped");
        status
    }

    /// Cancels the tasks of this group and waits at most `grace` until they have ended. Those that have not are named in the log.
    pub fn shutdown(&self, grace: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.scope.cancel.cancel();
            self.scope.tracker.close();
            let mut ended = std::pin::pin!(self.scope.tracker.wait());
            let silent = LOG_WAIT_AFTER.min(grace);
            if within(silent, ended.as_mut()).await.is_ok() {
                return;
            }
            info!(tasks = ?self.counted(), "waiting for tasks to end");
            if within(grace - silent, ended).await.is_err() {
                warn!(tasks = ?self.counted(), ?grace, "tasks still running after the grace period");
            }
        })
    }

    /// Counts the running tasks of this group by name.
    fn counted(&self) -> BTreeMap<String, usize> {
        let mut counted = BTreeMap::new();
        for name in self.running() {
            *counted.entry(name).or_default() += 1;
        }
        counted
    }

    /// Waits until this group has no task. Does not cancel anything.
    pub async fn idle(&self) {
        self.scope.tracker.close();
        self.scope.tracker.wait().await;
    }

    /// Starts a task. The future is boxed so that tokio's code for a task is compiled once, and not for every type of future.
    fn start(&self, name: Cow<'static, str>, on_exit: TaskExitPolicy, future: BoxFuture<'static, Ended>) {
        let registration = self.register_task(name);
        let owner = self.clone();
        let span = tracing::debug_span!("task", name = %registration.name);
        let run = async move {
            let ended = AssertUnwindSafe(future).catch_unwind().await;
            let ended = ended.unwrap_or_else(|payload| Ended::Panicked(panic_message(payload.as_ref())));
            owner.on_end(&registration.name, on_exit, ended);
            drop(registration);
        };
        #[allow(clippy::disallowed_methods, reason = "the one place that spawns")]
        tokio::spawn(run.instrument(span));
    }

    fn on_end(&self, name: &str, on_exit: TaskExitPolicy, ended: Ended) {
        let expected = self.scope.cancel.is_cancelled();
        let task = || name.to_owned();
        match (ended, on_exit) {
            (Ended::Panicked(message), TaskExitPolicy::Contain) => self.count_panic(name, &message),
            (Ended::Panicked(message), TaskExitPolicy::Shutdown | TaskExitPolicy::Ignore) => {
                self.count_panic(name, &message);
                self.stop(ProcessStopReason::Panicked { task: task(), message });
            }
            (Ended::Failed(error), _) if expected => {
                debug!(task = name, error, "failed while stopping")
            }
            (Ended::Failed(error), TaskExitPolicy::Shutdown) => {
                error!(task = name, error, "failed");
                self.stop(ProcessStopReason::Failed { task: task(), error });
            }
            (Ended::Failed(error), TaskExitPolicy::Ignore | TaskExitPolicy::Contain) => {
                warn!(task = name, error, "failed")
            }
            (Ended::Plain, TaskExitPolicy::Shutdown) if !expected => {
                error!(task = name, "ended unexpectedly");
                self.stop(ProcessStopReason::Ended { task: task() });
            }
            (Ended::Plain, _) => {}
        }
    }

    /// Registers the task in this group and in all groups above it, until the registration is dropped.
    fn register_task(&self, name: Cow<'static, str>) -> Registration {
        let id = self.root.next_id.fetch_add(1, Ordering::Relaxed);
        let mut tokens = Vec::with_capacity(2);
        let mut scope = Some(&self.scope);
        while let Some(current) = scope {
            tokens.push(current.tracker.token());
            current.running.lock().insert(id, name.clone());
            scope = current.parent.as_ref();
        }
        Registration {
            id,
            name,
            scope: self.scope.clone(),
            _tokens: tokens,
        }
    }
}

impl Scope {
    fn new(cancel: CancellationToken, parent: Option<Arc<Scope>>) -> Arc<Self> {
        Arc::new(Self {
            cancel,
            tracker: TaskTracker::new(),
            running: Mutex::default(),
            parent,
        })
    }
}

enum Ended {
    Plain,
    Failed(String),
    Panicked(String),
}

/// A guard that keeps a task registered in its groups. Dropping the guard unregisters the task.
struct Registration {
    id: u64,
    name: Cow<'static, str>,
    scope: Arc<Scope>,
    _tokens: Vec<TaskTrackerToken>,
}

impl Drop for Registration {
    // Remove the task's name here, before the fields that signal the task's end are dropped. So a caller that has waited for the group
    // never sees the task listed as running.
    fn drop(&mut self) {
        let mut scope = Some(&self.scope);
        while let Some(current) = scope {
            current.running.lock().remove(&self.id);
            scope = current.parent.as_ref();
        }
    }
}

/// The message of a panic, or `no message`.
pub(crate) fn panic_message(payload: &(dyn std::any::Any + Send)) -> String {
    payload
        .downcast_ref::<&'static str>()
        .map(ToString::to_string)
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}

/// SIGTERM and SIGINT. A signal whose handler cannot be installed is logged and never fires.
struct Signals {
    term: Option<Signal>,
    int: Option<Signal>,
}

/// Where signals come from: the process, or a test.
trait SignalSource: Send {
    /// Name of the next signal. Cancel-safe.
    fn next(&mut self) -> impl Future<Output = &'static str> + Send;
}

impl Signals {
    fn new() -> Self {
        let install = |kind: SignalKind, name: &str| {
            signal(kind)
                .inspect_err(|error| error!(%error, name, "cannot handle this signal"))
                .ok()
        };
        Self {
            term: install(SignalKind::terminate(), "SIGTERM"),
            int: install(SignalKind::interrupt(), "SIGINT"),
        }
    }
}

impl SignalSource for Signals {
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            () = received(&mut self.term) => "SIGTERM",
            () = received(&mut self.int) => "SIGINT",
        }
    }
}

/// Waits for one signal. Waits forever if its handler could not be installed.
async fn received(signal: &mut Option<Signal>) {
    let received = match signal {
        Some(signal) => signal.recv().await,
        None => None,
    };
    if received.is_none() {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests;
