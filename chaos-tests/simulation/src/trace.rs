//! The trace of a run: a hash over all events, and the last events as text. Two runs are compared by the hash. A line depends only on the
//! seed, so it contains simulated time, and no addresses, pointers or real time.
use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The event trace of a run. Clones share it.
#[derive(Clone, Debug)]
pub struct SimulationTrace(Arc<Mutex<Lines>>);

#[derive(Debug)]
struct Lines {
    start: Instant,
    hasher: DefaultHasher,
    count: u64,
    kept: VecDeque<String>,
    keep: usize,
}

impl SimulationTrace {
    /// Starts an empty trace that keeps the last `keep` lines.
    pub fn new(keep: usize) -> Self {
        Self(Arc::new(Mutex::new(Lines {
            start: Instant::now(),
            // `DefaultHasher::new` has fixed keys, unlike `RandomState`, so the hash is reproducible.
            hasher: DefaultHasher::new(),
            count: 0,
            kept: VecDeque::new(),
            keep,
        })))
    }

    /// Simulated time since the start.
    pub fn now(&self) -> Duration {
        self.0.lock().start.elapsed()
    }

    /// Adds an event.
    pub fn note(&self, event: fmt::Arguments<'_>) {
        let mut lines = self.0.lock();
        let now = lines.start.elapsed();
        let line = format!("{:>9.3} ms  {event}", now.as_secs_f64() * 1000.0);
        lines.hasher.write(line.as_bytes());
        lines.hasher.write_u8(b'\n');
        lines.count += 1;
        if lines.kept.len() == lines.keep {
            lines.kept.pop_front();
        }
        lines.kept.push_back(line);
    }

    /// Hash and number of all lines.
    pub fn hash(&self) -> (u64, u64) {
        let lines = self.0.lock();
        (lines.hasher.finish(), lines.count)
    }

    /// The lines that were kept.
    pub fn lines(&self) -> Vec<String> {
        self.0.lock().kept.iter().cloned().collect()
    }
}

/// Adds a formatted event to a [`SimulationTrace`].
#[macro_export]
macro_rules! note {
    ($trace:expr, $($event:tt)*) => {
        $trace.note(format_args!($($event)*))
    };
}
