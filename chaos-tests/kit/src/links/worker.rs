//! A thread with its own Tokio runtime.
use std::sync::mpsc;
use std::thread;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Owns a thread that runs tasks. Dropping the worker cancels the tasks and ends the thread.
pub(super) struct Worker {
    handle: Handle,
    _stop: oneshot::Sender<()>,
}

impl Worker {
    /// Starts the thread, runs `prepare` on it before any task, and returns the result of `prepare`. If `prepare` panics, the
    /// caller panics too.
    pub(super) fn start<T: Send + 'static>(name: &str, prepare: impl FnOnce() -> T + Send + 'static) -> (Self, T) {
        let (stop, stopped) = oneshot::channel();
        let (report, prepared) = mpsc::sync_channel(1);
        let run = move || {
            let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime starts");
            let _ = report.send((runtime.handle().clone(), prepare()));
            let _ = runtime.block_on(stopped);
            runtime.shutdown_background();
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run).expect("a thread starts");
        match prepared.recv() {
            Ok((handle, result)) => (Self { handle, _stop: stop }, result),
            Err(_) => std::panic::resume_unwind(thread.join().expect_err("only a panic prevents the report")),
        }
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }
}
