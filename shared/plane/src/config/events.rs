//! Configuration of how many events are kept, and for how long.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use ursa_runtime::config::ConfigProblems;
use ursa_store::local::events::EventRetention;

/// Minimum of `max_bytes`. It is enough for a few thousand events.
const MIN_BYTES: u64 = 1 << 20;

/// The events that this node keeps for `GET /events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventsConfig {
    /// Events older than this are dropped. With `0s`, events are dropped only when they exceed the size limit. Default 7days.
    #[serde(with = "humantime_serde")]
    pub max_age: Duration,
    /// Maximum total size of the events in bytes; the oldest are dropped first. On disk they take a few times as much. At least 1 MiB, or 0: no
    /// events are kept. Default 64 MiB.
    pub max_bytes: u64,
}

impl Default for EventsConfig {
    fn default() -> Self {
        Self {
            max_age: Duration::from_secs(7 * 24 * 3600),
            max_bytes: 64 << 20,
        }
    }
}

impl EventsConfig {
    pub fn validate(&self, problems: &mut ConfigProblems) {
        problems.check(self.max_bytes == 0 || self.max_bytes >= MIN_BYTES, || {
            format!("events.max_bytes must be {MIN_BYTES} or more, or 0 to keep no events")
        });
    }

    /// The retention of events, or `None` if no events are kept.
    pub(crate) fn keep(&self) -> Option<EventRetention> {
        (self.max_bytes > 0).then_some(EventRetention {
            max_age: Some(self.max_age).filter(|age| !age.is_zero()),
            max_bytes: self.max_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_disables_an_event_retention_limit() {
        let events = |max_age, max_bytes| EventsConfig {
            max_age: Duration::from_secs(max_age),
            max_bytes,
        };
        let problems = |events: &EventsConfig| {
            let mut problems = ConfigProblems::new();
            events.validate(&mut problems);
            problems.into_result().err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(events(5, 0).keep(), None);
        assert_eq!(events(0, MIN_BYTES).keep().unwrap().max_age, None);
        assert_eq!(events(5, MIN_BYTES).keep().unwrap().max_age, Some(Duration::from_secs(5)));
        assert_eq!([events(0, 0), EventsConfig::default()].map(|events| problems(&events)), ["", ""]);
        assert!(problems(&events(5, 1000)).contains("events.max_bytes must be 1048576 or more, or 0"));
    }
}
