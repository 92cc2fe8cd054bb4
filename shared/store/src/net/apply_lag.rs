//! Measures how long this node has been behind its leader's commit index. Contact with a majority does not mean that a node can serve
//! reads: a node whose disk rejects writes still receives its leader's messages, but falls behind.
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A committed index that this node has not applied yet, and when the leader reported it.
#[derive(Clone, Copy, Debug)]
struct Mark {
    index: u64,
    told: Instant,
}

/// Tracks the oldest reported commit index that this node has not applied yet.
#[derive(Debug, Default)]
pub(crate) struct ApplyLag(Mutex<Option<Mark>>);

impl ApplyLag {
    /// Records that the leader has committed up to `committed`, and this node has applied up to `applied`.
    pub(crate) fn told(&self, committed: u64, applied: u64) {
        let mut mark = self.0.lock();
        if mark.is_none_or(|mark| mark.index <= applied) {
            let told = Instant::now();
            *mark = (committed > applied).then_some(Mark { index: committed, told });
        }
    }

    /// How long this node has been behind the leader's commit index. It is zero if this node could answer a read at once.
    pub(crate) fn since(&self, applied: u64) -> Duration {
        let mark = *self.0.lock();
        mark.filter(|mark| mark.index > applied)
            .map_or(Duration::ZERO, |mark| mark.told.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn apply_lag_counts_from_the_first_notice_of_the_entry() {
        let (lag, second) = (ApplyLag::default(), Duration::from_secs(1));
        lag.told(7, 7);
        tokio::time::advance(second).await;
        assert_eq!(lag.since(7), Duration::ZERO);
        lag.told(9, 7);
        tokio::time::advance(second).await;
        lag.told(12, 8);
        tokio::time::advance(second).await;
        assert_eq!(lag.since(8), 2 * second, "9 is not reached yet");
        assert_eq!(lag.since(9), Duration::ZERO);
        lag.told(15, 10);
        tokio::time::advance(second).await;
        assert_eq!(lag.since(10), second);
    }
}
