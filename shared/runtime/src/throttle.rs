//! Suppresses repeated log messages. Each text is logged once per period, with the number of times that it was suppressed. Use it for
//! messages that a peer could trigger as often as it likes.
//!
//! At most `capacity` texts are remembered. Once that many are remembered, new texts are suppressed until old ones expire.
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Suppresses repeated texts. Clones share their state.
#[derive(Clone, Debug)]
pub struct LogThrottle(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    period: Duration,
    capacity: usize,
    logged: Mutex<HashMap<String, LastLogged>>,
}

#[derive(Debug)]
struct LastLogged {
    at: Instant,
    suppressed: u64,
}

/// Lets each text pass once a minute, for up to a thousand texts.
impl Default for LogThrottle {
    fn default() -> Self {
        Self::new(Duration::from_secs(60), 1024)
    }
}

impl LogThrottle {
    /// Creates a throttle that lets each text pass once per `period`, and remembers at most `capacity` texts.
    pub fn new(period: Duration, capacity: usize) -> Self {
        Self(Arc::new(Inner {
            period,
            capacity: capacity.max(1),
            logged: Mutex::default(),
        }))
    }

    /// Returns `Some(n)` if the text should be logged, where `n` is how often it was suppressed since the last time. Returns `None` to suppress it.
    pub fn pass(&self, text: &str) -> Option<u64> {
        let Inner { period, capacity, logged } = &*self.0;
        let now = Instant::now();
        let mut logged = logged.lock();
        if let Some(known) = logged.get_mut(text) {
            if now.duration_since(known.at) < *period {
                known.suppressed = known.suppressed.saturating_add(1);
                return None;
            }
            known.at = now;
            return Some(std::mem::take(&mut known.suppressed));
        }
        if logged.len() >= *capacity {
            logged.retain(|_, known| now.duration_since(known.at) < *period);
        }
        if logged.len() >= *capacity {
            return None;
        }
        logged.insert(text.to_owned(), LastLogged { at: now, suppressed: 0 });
        Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn throttle_passes_a_message_once_per_period_with_bounded_memory() {
        let throttle = LogThrottle::new(Duration::from_secs(60), 2);
        assert_eq!((throttle.pass("a"), throttle.pass("a"), throttle.pass("a")), (Some(0), None, None));
        assert_eq!((throttle.pass("b"), throttle.pass("c")), (Some(0), None), "no room for a third");
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(throttle.pass("a"), Some(2));
        assert_eq!(throttle.pass("c"), Some(0), "the expired one made room");
    }
}
