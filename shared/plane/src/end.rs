//! The orderly shutdown of a process, whether a signal asked for it or a part of the process has failed. It works from the moment the store is open,
//! also while the node is still looking for the others.
//!
//! Order: the node reports not ready; another node takes over the lead; zone streams end with Unavailable, and the zones connect to other nodes;
//! running requests end; the other nodes are told the last changes; the store is closed. It stays open until nothing needs it any more. A write that
//! was answered is never given up to end sooner.

use std::{process::ExitCode, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tracing::{info, warn};
use ursa_runtime::{
    error::Chain,
    lease::{Deadline, within},
    tasks::{ExitStatus, OnExit, StopReason, Tasks},
};
use ursa_store::Store;

/// Longest wait for another node to take over the lead; it takes some 10 ms.
const HAND_OVER: Duration = Duration::from_secs(3);
/// Shutdown time limit for the streams between the nodes and the checkpoint.
const LAST: Duration = Duration::from_secs(3);
/// Time limit for closing the store: flushing its log and ending its threads.
const CLOSE: Duration = Duration::from_secs(5);

type Hook = Box<dyn FnOnce() + Send>;

/// Runs a program. If it fails, the reason is printed to stderr on one line, without a backtrace, for the person who started the program.
pub fn exit_code(run: impl FnOnce() -> anyhow::Result<()>) -> ExitCode {
    // The allocator asks for huge pages where it can, which makes an idle control plane take half as much memory again. Kernels without
    // huge pages refuse the call, which does no harm.
    let _ = nix::sys::prctl::set_thp_disable(true);
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {}", Chain(&*error));
            ExitCode::FAILURE
        }
    }
}

/// The tasks of a process, grouped by the phase of the shutdown in which they end.
pub(crate) struct ShutdownPhases {
    /// Waits for signals. When a task of this group ends, the process ends.
    pub(crate) process: Tasks,
    /// Servers and everything that serves clients, zones and proxies: ends first.
    pub(crate) front: Tasks,
    /// The store and the streams between the nodes: ends last.
    pub(crate) back: Tasks,
    hooks: Arc<Mutex<Vec<Hook>>>,
}

impl ShutdownPhases {
    /// From now on the process ends when one of its parts ends, for whatever reason.
    pub(crate) fn new() -> Self {
        let (process, front, back) = (Tasks::new(), Tasks::new(), Tasks::new());
        for part in [front.clone(), back.clone()] {
            let stopping = process.clone();
            process.spawn("part-ended", OnExit::Ignore, move |cancel| async move {
                let ended = part.cancel_token();
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => {}
                    () = ended.cancelled() => stopping.stop(part.stop_reason().unwrap_or(StopReason::Requested)),
                }
            });
        }
        Self {
            process,
            front,
            back,
            hooks: Arc::default(),
        }
    }

    /// Adds a hook that is called when the shutdown begins, after the lead was handed over and before anything is cancelled.
    pub(crate) fn on_stop(&self, hook: Hook) {
        self.hooks.lock().push(hook);
    }

    /// Runs until a signal or a failure, then through the whole shutdown. `grace` is for running requests.
    pub(crate) async fn run(&self, store: Store, grace: Duration) -> ExitStatus {
        let Self {
            process,
            front,
            back,
            hooks,
        } = self;
        let (front_now, back_now) = (front.clone(), back.clone());
        let (front, back, hooks) = (front.clone(), back.clone(), hooks.clone());
        process.spawn("orderly-end", OnExit::Ignore, move |cancel| async move {
            cancel.cancelled().await;
            if !back.cancel_token().is_cancelled() && store.peers().is_some() {
                match store.hand_over(Deadline::after(HAND_OVER)).await {
                    Ok(leader) => info!(leader, "this node does not lead"),
                    Err(error) => warn!(error = %Chain(&error), "no other node has taken over the lead; they elect one"),
                }
            }
            let hooks = std::mem::take(&mut *hooks.lock());
            hooks.into_iter().for_each(|hook| hook());
            front.shutdown(grace).await;
            back.shutdown(LAST).await;
            match within(CLOSE, store.shutdown()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => warn!(error = %Chain(&error), "the store was not closed cleanly; its next start rebuilds what it must"),
                Err(late) => warn!(error = %late, "the store was not closed cleanly; its next start rebuilds what it must"),
            }
        });
        let mut status = process.clone().run(HAND_OVER + grace + LAST + CLOSE).await;
        status.still_running.extend(front_now.running());
        status.still_running.extend(back_now.running());
        status
    }
}
