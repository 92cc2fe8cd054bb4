//! Pauses of a process, as by SIGSTOP or a debugger. Calls to and from the process, its clients and the syncs of its log wait until the
//! pause ends. If pauses overlap, the one that ends last counts.
//!
//! This is not a complete stop. All nodes share one runtime and one clock, so the tasks and timers of the paused store keep running, and
//! the store notices that it gets no messages. A process that was really stopped would continue as if no time had passed. The other nodes
//! see the same as in a real pause: no messages, and then all delayed messages at once. The scenarios of `chaos-tests` stop real processes.
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ursa_runtime::lease::Deadline;

use crate::effects::FaultEffectCounter;

/// The pause state of one process. Clones share it.
#[derive(Clone, Debug)]
pub struct ProcessPause {
    until: Arc<Mutex<Deadline>>,
    effects: FaultEffectCounter,
}

impl ProcessPause {
    /// A process that is not paused.
    pub fn new(effects: FaultEffectCounter) -> Self {
        Self {
            until: Arc::new(Mutex::new(Deadline::after(Duration::ZERO))),
            effects,
        }
    }

    /// Pauses the process for this time from now on.
    pub fn begin(&self, time: Duration) {
        self.until.lock().renew(time);
    }

    pub fn is_on(&self) -> bool {
        !self.until.lock().has_passed()
    }

    /// Waits until the process continues.
    pub async fn over(&self) {
        if self.is_on() {
            self.effects.count(|effects| effects.held_up += 1);
        }
        while self.is_on() {
            let until = *self.until.lock();
            until.passed().await;
        }
    }

    /// Returns how long an operation takes if it starts now: `time`, or longer if the pause delays it.
    pub fn at_least(&self, time: Duration) -> Duration {
        let left = self.until.lock().remaining();
        if left > time {
            self.effects.count(|effects| effects.held_up += 1);
        }
        time.max(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ms, pause};

    #[tokio::test(start_paused = true)]
    async fn overlapping_pauses_block_until_the_longest_ends() {
        let effects = FaultEffectCounter::default();
        let process_pause = ProcessPause::new(effects.clone());
        assert!(!process_pause.is_on());
        assert_eq!(process_pause.at_least(ms(3)), ms(3));
        process_pause.begin(ms(100));
        process_pause.begin(ms(50));
        let began = tokio::time::Instant::now();
        pause(ms(30)).await;
        assert_eq!((process_pause.at_least(ms(3)), process_pause.at_least(ms(90))), (ms(70), ms(90)));
        let longer = process_pause.clone();
        tokio::join!(process_pause.over(), async {
            pause(ms(20)).await;
            longer.begin(ms(100));
        });
        assert!((ms(150)..ms(155)).contains(&began.elapsed()) && !process_pause.is_on());
        assert_eq!(effects.seen().held_up, 2);
    }
}
