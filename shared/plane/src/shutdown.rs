//! The graceful shutdown of a process, after a signal or the failure of a task. It works as soon as the store is open, even while the node is still searching
//! for the other nodes.
//!
//! First the node reports not ready and transfers leadership. Then zone streams end with Unavailable, so the zones connect to other nodes. Running requests
//! finish, and the other nodes get the last updates. The store is closed last. An acknowledged write is never dropped to shut down faster.

use std::{process::ExitCode, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tracing::{info, warn};
use ursa_runtime::{
    error::ErrorChain,
    lease::{Deadline, within},
    tasks::{ExitStatus, ProcessStopReason, TaskExitPolicy, TaskGroup},
};
use ursa_store::Store;

/// Time limit for the writes that components make when a signal stops the process.
const LAST_WRITES: Duration = Duration::from_secs(2);
/// Timeout for the transfer of leadership, which normally takes tens of milliseconds.
const HAND_OVER: Duration = Duration::from_secs(3);
/// At shutdown, the time limit for closing the streams between the nodes and for writing the last checkpoint of the observed state.
const LAST: Duration = Duration::from_secs(3);
/// Time limit for closing the store: flushing its log and ending its threads.
const CLOSE: Duration = Duration::from_secs(5);

type Hook = Box<dyn FnOnce() + Send>;

/// Runs a program. If it fails, the reason is printed to stderr on one line, without a backtrace, for the person who started the program.
pub fn exit_code(run: impl FnOnce() -> anyhow::Result<()>) -> ExitCode {
    // Disable transparent huge pages. The allocator requests them, which makes an idle control plane use 50 % more memory. The call fails harmlessly on
    // kernels without huge pages.
    let _ = nix::sys::prctl::set_thp_disable(true);
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {}", ErrorChain(&*error));
            ExitCode::FAILURE
        }
    }
}

/// The tasks of a process, grouped by the phase of the shutdown in which they end.
pub(crate) struct ShutdownPhases {
    /// The tasks that wait for signals. When a task of this group ends, the process ends.
    pub(crate) process: TaskGroup,
    /// The servers, and all tasks that serve clients, zones and proxies. They end first.
    pub(crate) front: TaskGroup,
    /// The store and the streams between the nodes. They end last.
    pub(crate) back: TaskGroup,
    hooks: Arc<Mutex<Vec<Hook>>>,
    /// The writes that run after a signal, before anything else stops.
    pub(crate) last_writes: Arc<Mutex<Vec<BoxFuture<'static, ()>>>>,
}

impl ShutdownPhases {
    /// Creates the task groups. If `front` or `back` stops for any reason, the whole process shuts down.
    pub(crate) fn new() -> Self {
        let (process, front, back) = (TaskGroup::new(), TaskGroup::new(), TaskGroup::new());
        for part in [front.clone(), back.clone()] {
            let stopping = process.clone();
            process.spawn("part-ended", TaskExitPolicy::Ignore, move |cancel| async move {
                let ended = part.cancel_token();
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => {}
                    () = ended.cancelled() => stopping.stop(part.stop_reason().unwrap_or(ProcessStopReason::Requested)),
                }
            });
        }
        Self {
            process,
            front,
            back,
            hooks: Arc::default(),
            last_writes: Arc::default(),
        }
    }

    /// Adds a hook that is called at the start of the shutdown, after the transfer of Raft leadership and before any task is cancelled.
    pub(crate) fn on_stop(&self, hook: Hook) {
        self.hooks.lock().push(hook);
    }

    /// Waits for a signal or a failure, and then performs the shutdown. Running requests get the time `grace` to finish.
    pub(crate) async fn run(&self, store: Store, grace: Duration) -> ExitStatus {
        let Self {
            process,
            front,
            back,
            hooks,
            last_writes,
        } = self;
        let (front_now, back_now) = (front.clone(), back.clone());
        let (front, back, hooks) = (front.clone(), back.clone(), hooks.clone());
        let (stopping, last_writes) = (process.clone(), last_writes.clone());
        process.spawn("orderly-end", TaskExitPolicy::Ignore, move |cancel| async move {
            cancel.cancelled().await;
            let writes = std::mem::take(&mut *last_writes.lock());
            // After a failure, or when another node has become active, this node must stop at once.
            if matches!(stopping.stop_reason(), Some(ProcessStopReason::Signal(_)))
                && let Err(late) = within(LAST_WRITES, join_all(writes)).await
            {
                warn!(error = %late, "the last writes of this node were not confirmed");
            }
            if !back.cancel_token().is_cancelled() && store.peers().is_some() {
                match store.hand_over(Deadline::after(HAND_OVER)).await {
                    Ok(leader) => info!(leader, "this node is not the leader"),
                    Err(error) => warn!(error = %ErrorChain(&error), "leadership transfer failed; the other nodes will elect a leader"),
                }
            }
            let hooks = std::mem::take(&mut *hooks.lock());
            hooks.into_iter().for_each(|hook| hook());
            front.shutdown(grace).await;
            back.shutdown(LAST).await;
            match within(CLOSE, store.shutdown()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => warn!(error = %ErrorChain(&error), "the store was not closed cleanly; it will recover at the next start"),
                Err(late) => warn!(error = %late, "the store was not closed cleanly; it will recover at the next start"),
            }
        });
        let mut status = process.clone().run(LAST_WRITES + HAND_OVER + grace + LAST + CLOSE).await;
        status.still_running.extend(front_now.running());
        status.still_running.extend(back_now.running());
        status
    }
}
