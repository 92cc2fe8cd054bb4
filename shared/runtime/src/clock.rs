//! Compares the clocks of two machines. Certificates and tokens are rejected when clocks are far apart.
use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

/// HTTP header or gRPC metadata with the sender's clock, in milliseconds since 1970.
pub const HEADER: &str = "ursa-clock";
/// The largest clock difference that is tolerated without a report, in milliseconds. Kuma's certificates tolerate no more clock skew than
/// this.
const TOLERANCE: u64 = 10_000;

/// Returns this machine's clock, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Clock skew: how far one machine's clock is ahead of another's, in milliseconds. Negative if the first clock is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSkew(i64);

impl ClockSkew {
    /// Creates a clock error. Returns `None` if the difference is within the tolerance.
    pub fn new(ahead_ms: i64) -> Option<Self> {
        (ahead_ms.unsigned_abs() > TOLERANCE).then_some(Self(ahead_ms))
    }

    /// Computes a peer's clock skew from its timestamp `theirs`. `sent` and `received` are the local times of our request and of the peer's
    /// response. Network delay is never counted as skew.
    pub fn of_peer(theirs: u64, sent: u64, received: u64) -> Option<Self> {
        let nearest = theirs.max(sent).min(received);
        Self::new(theirs.checked_signed_diff(nearest)?)
    }

    /// Returns the same difference as the other machine sees it.
    pub fn reversed(self) -> Self {
        Self(self.0.saturating_neg())
    }
}

/// Writes, for example, `40 s behind` or `3 min ahead of`.
impl fmt::Display for ClockSkew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = if self.0 < 0 { "behind" } else { "ahead of" };
        // Rounded, so that repeated events have the same text.
        match self.0.unsigned_abs().saturating_add(2_500) / 5_000 * 5 {
            seconds @ ..120 => write!(f, "{seconds} s {direction}"),
            seconds => write!(f, "{} min {direction}", (seconds + 30) / 60),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_response_is_not_mistaken_for_clock_skew() {
        let error = |theirs: u64| ClockSkew::of_peer(theirs * 1000, 1_000_000, 1_060_000);
        for (theirs, text) in [(990, ""), (1030, ""), (1070, ""), (959, "40 s behind"), (1240, "3 min ahead of")] {
            assert_eq!(error(theirs).map(|error| error.to_string()).unwrap_or_default(), text);
        }
        assert_eq!(error(959).unwrap().reversed().to_string(), "40 s ahead of");
    }
}
