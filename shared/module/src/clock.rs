//! Runs jobs after a delay, on the module's only thread. Envoy gives a network filter no timer.
#![allow(clippy::disallowed_types, reason = "Envoy's process has no tokio")]

use std::{
    collections::BTreeMap,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        OnceLock,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, Instant},
};

type Job = Box<dyn FnOnce() + Send>;

/// The queue has at most three jobs for each connection, and one for each recent change of a port's callers.
static JOBS: OnceLock<Sender<(Instant, Job)>> = OnceLock::new();

pub(crate) fn start() -> io::Result<()> {
    let (sender, jobs) = mpsc::channel();
    std::thread::Builder::new().name("ursa-module".into()).spawn(move || run(&jobs))?;
    JOBS.get_or_init(|| sender);
    Ok(())
}

pub(crate) fn after(delay: Duration, job: impl FnOnce() + Send + 'static) {
    if let Some(jobs) = JOBS.get() {
        let _runs_for_ever = jobs.send((Instant::now() + delay, Box::new(job)));
    }
}

/// Runs `work`, and returns how long it took.
pub(crate) fn measure(work: impl FnOnce()) -> Duration {
    let began = Instant::now();
    work();
    began.elapsed()
}

fn run(jobs: &Receiver<(Instant, Job)>) {
    let mut waiting = BTreeMap::<(Instant, u64), Job>::new();
    for number in 0.. {
        while let Some(first) = waiting.first_entry().filter(|first| first.key().0 <= Instant::now()) {
            let _is_logged = catch_unwind(AssertUnwindSafe(first.remove()));
        }
        let next = waiting.keys().next().map(|(due, _)| due.saturating_duration_since(Instant::now()));
        match jobs.recv_timeout(next.unwrap_or(Duration::MAX)) {
            Ok((due, job)) => drop(waiting.insert((due, number), job)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
