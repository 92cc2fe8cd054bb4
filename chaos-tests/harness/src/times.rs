//! A histogram of durations, with quantiles. Times are in microseconds with three significant digits, from 1 us to 10 minutes. Longer ones
//! count as 10 minutes.
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The longest time that is measured, in microseconds.
const LONGEST: u64 = 600_000_000;

/// A histogram of durations.
#[derive(Clone, Debug)]
pub struct DurationHistogram(Histogram<u64>);

impl Default for DurationHistogram {
    fn default() -> Self {
        Self(Histogram::new_with_bounds(1, LONGEST, 3).expect("1 < LONGEST and three digits are within the crate's limits"))
    }
}

impl DurationHistogram {
    /// Adds a duration.
    pub fn record(&mut self, time: Duration) {
        self.0.saturating_record(u64::try_from(time.as_micros()).unwrap_or(LONGEST));
    }

    /// Adds all durations of another histogram.
    pub fn add(&mut self, other: &Self) {
        // Ignore the result. Both histograms have the same range, so adding them cannot fail.
        let _same_bounds = self.0.add(&other.0);
    }

    /// Number of durations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// The quantile `q` (0..=1); zero if there are no durations.
    #[must_use]
    pub fn quantile(&self, q: f64) -> Duration {
        Duration::from_micros(if self.0.is_empty() { 0 } else { self.0.value_at_quantile(q) })
    }

    /// The mean; zero if there are no durations.
    #[must_use]
    pub fn mean(&self) -> Duration {
        Duration::from_secs_f64((self.0.mean() / 1e6).max(0.0))
    }

    /// Returns the number of durations per bucket, where each bucket is twice as wide as the one before. Empty buckets at both
    /// ends are omitted.
    #[must_use]
    pub fn doubling(&self) -> Vec<(Duration, u64)> {
        let steps = self.0.iter_log(1, 2.0);
        let all = steps.map(|step| (Duration::from_micros(step.value_iterated_to()), step.count_since_last_iteration()));
        let all: Vec<_> = all.skip_while(|(_, count)| *count == 0).collect();
        let last = all.iter().rposition(|(_, count)| *count > 0).map_or(0, |last| last + 1);
        all.into_iter().take(last).collect()
    }

    /// The longest duration.
    #[must_use]
    pub fn max(&self) -> Duration {
        Duration::from_micros(self.0.max())
    }
}

/// A histogram is serialized as pairs of a duration in microseconds and its count.
impl Serialize for DurationHistogram {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let counted = self.0.iter_recorded();
        serializer.collect_seq(counted.map(|step| (step.value_iterated_to(), step.count_at_value())))
    }
}

impl<'de> Deserialize<'de> for DurationHistogram {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut times = Self::default();
        for (micros, count) in Vec::<(u64, u64)>::deserialize(deserializer)? {
            times.0.saturating_record_n(micros, count);
        }
        Ok(times)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_right_within_three_digits() {
        let mut times = DurationHistogram::default();
        assert_eq!(times.quantile(0.99), Duration::ZERO);
        for ms in 1..=1000 {
            times.record(Duration::from_millis(ms));
        }
        let near = |got: Duration, ms: u64| got.abs_diff(Duration::from_millis(ms)) < Duration::from_millis(2);
        assert!(near(times.quantile(0.5), 500) && near(times.quantile(0.99), 990) && near(times.max(), 1000));
        assert!(near(times.mean(), 500));
        let steps = times.doubling();
        assert_eq!(steps.iter().map(|(_, count)| count).sum::<u64>(), 1000);
        assert!(steps.windows(2).all(|two| two[0].0 < two[1].0) && steps[0].1 == 1, "{steps:?}");
        times.record(Duration::from_secs(100_000));
        assert_eq!(times.count(), 1001);
        let mut sum = DurationHistogram::default();
        sum.add(&times);
        assert_eq!(sum.count(), 1001);
        let read: DurationHistogram = serde_json::from_str(&serde_json::to_string(&sum).unwrap()).unwrap();
        assert_eq!(
            (read.count(), read.quantile(0.99), read.max()),
            (1001, sum.quantile(0.99), sum.max())
        );
    }
}
