//! Latency histograms that can be summed.
//!
//! The buckets are those of Envoy's histograms: two decimal digits and a power of ten. A quantile is the middle of its bucket, so it is
//! wrong by 5 % at most. Envoy rounds times down to whole milliseconds.
//! Source: <https://github.com/openhistogram/libcircllhist>, which Envoy uses.
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Number of buckets from one power of ten to the next: 1.0, 1.1, … 9.9.
const PER_DECADE: u16 = 90;
/// Number of powers of ten, starting at 1 ms. The last bucket begins at 99 days.
const DECADES: u16 = 10;
/// Bucket for calls under 1 ms.
const ZERO: u16 = 0;

/// A latency histogram with Envoy's buckets: pairs of bucket and count, sorted by bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LatencyHistogram(Vec<(u16, u64)>);

impl LatencyHistogram {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds calls whose time is in the bucket that begins at `milliseconds`.
    pub fn count(&mut self, milliseconds: f64, calls: u64) {
        self.put(bucket(milliseconds), calls);
    }

    fn put(&mut self, bucket: u16, calls: u64) {
        if calls == 0 {
            return;
        }
        match self.0.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
            Ok(at) => {
                if let Some((_, counted)) = self.0.get_mut(at) {
                    *counted = counted.saturating_add(calls);
                }
            }
            Err(at) => self.0.insert(at, (bucket, calls)),
        }
    }

    pub fn add(&mut self, other: &Self) {
        for (bucket, calls) in &other.0 {
            self.put(*bucket, *calls);
        }
    }

    /// Returns the difference from `before`, or `None` if `before` is not an earlier state of this histogram.
    pub fn since(&self, before: &Self) -> Option<Self> {
        let mut since = Vec::with_capacity(self.0.len());
        let mut earlier = before.0.iter().peekable();
        for (bucket, calls) in &self.0 {
            let had = earlier.next_if(|(other, _)| other == bucket).map_or(0, |(_, calls)| *calls);
            let more = calls.checked_sub(had)?;
            if more > 0 {
                since.push((*bucket, more));
            }
        }
        earlier.next().is_none().then_some(Self(since))
    }

    pub fn calls(&self) -> u64 {
        self.0.iter().fold(0, |sum, (_, calls)| sum.saturating_add(*calls))
    }

    /// Iterates over the buckets: the times in milliseconds that each covers, and its number of calls.
    pub fn iter(&self) -> impl Iterator<Item = (Range<f64>, u64)> {
        self.0.iter().map(|(bucket, calls)| (start(*bucket)..end(*bucket), *calls))
    }

    /// Calls that took `milliseconds` or longer.
    pub fn slower(&self, milliseconds: f64) -> u64 {
        let from = bucket(milliseconds);
        let slower = self.0.iter().filter(|(bucket, _)| *bucket >= from);
        slower.fold(0, |sum, (_, calls)| sum.saturating_add(*calls))
    }

    /// The time within which `share` of the calls completed, in milliseconds. `None` if there are no calls.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let calls = self.calls();
        if calls == 0 {
            return None;
        }
        #[expect(clippy::cast_precision_loss, reason = "a count that is this large needs no last digit")]
        let wanted = (share.clamp(0.0, 1.0) * calls as f64).max(1.0);
        let mut seen = 0_u64;
        for (bucket, calls) in &self.0 {
            seen = seen.saturating_add(*calls);
            #[expect(clippy::cast_precision_loss, reason = "as above")]
            if seen as f64 >= wanted {
                return Some(middle(*bucket));
            }
        }
        self.0.last().map(|(bucket, _)| middle(*bucket))
    }

    /// Merges neighbouring buckets, for long-term storage. Quantiles move by at most 5 %; times below 20 ms are unchanged.
    #[must_use]
    pub fn coarse(&self) -> Self {
        let mut coarse = Self::default();
        for (bucket, calls) in &self.0 {
            coarse.put(coarse_bucket(*bucket), *calls);
        }
        coarse
    }

    /// Validates a histogram received from another process: buckets must be in range, unique and sorted.
    pub fn is_valid(&self) -> bool {
        let ordered = self.0.windows(2).all(|pair| matches!(pair, [(a, _), (b, _)] if a < b));
        ordered && self.0.last().is_none_or(|(bucket, _)| *bucket <= PER_DECADE * DECADES)
    }
}

/// The bucket that a time is in.
fn bucket(milliseconds: f64) -> u16 {
    if milliseconds.is_nan() || milliseconds < 1.0 {
        return ZERO;
    }
    let (mut decade, mut rest) = (0, milliseconds);
    while rest >= 10.0 && decade < DECADES - 1 {
        rest /= 10.0;
        decade += 1;
    }
    // The tolerance is for rounding: after the divisions, 2.3 may be slightly below 2.3.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "between 10 and 99")]
    let digits = ((rest * 10.0 + 1e-6) as u16).clamp(10, 99);
    1 + decade * PER_DECADE + digits - 10
}

/// Merges neighbouring buckets: returns the middle bucket of the group that contains `bucket`. The width of a group is about 10% of the
/// latency that it stands for.
fn coarse_bucket(bucket: u16) -> u16 {
    // Keep the buckets below 10 ms as they are. Only nine of them are used, because Envoy counts whole milliseconds.
    if bucket <= PER_DECADE {
        return bucket;
    }
    let digits = (bucket - 1) % PER_DECADE + 10;
    let middle = match digits {
        ..20 => digits,
        20..50 => digits - (digits - 20) % 3 + 1,
        _ => digits - digits % 5 + 2,
    };
    bucket + middle - digits
}

/// The lower bound of a bucket, in milliseconds.
fn start(bucket: u16) -> f64 {
    let Some(bucket) = bucket.checked_sub(1) else { return 0.0 };
    let (decade, digits) = (bucket / PER_DECADE, bucket % PER_DECADE + 10);
    match decade {
        0 => f64::from(digits) / 10.0,
        _ => f64::from(digits) * 10_f64.powi(i32::from(decade) - 1),
    }
}

/// The upper bound of a bucket, in milliseconds.
fn end(bucket: u16) -> f64 {
    start(bucket + 1).max(start(bucket) + 1.0)
}

/// The middle of a bucket, rounded down to whole milliseconds.
fn middle(bucket: u16) -> f64 {
    start(bucket).midpoint(end(bucket)).floor()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_match_envoys_histogram() {
        for bucket_number in 0..=PER_DECADE * DECADES {
            assert_eq!(bucket(start(bucket_number)), bucket_number, "{}", start(bucket_number));
        }
        assert_eq!(
            (start(bucket(237.0)), start(bucket(0.4)), start(bucket(f64::NAN))),
            (230.0, 0.0, 0.0)
        );
        assert_eq!(start(bucket(f64::INFINITY)), start(PER_DECADE * DECADES));
    }

    #[test]
    fn histograms_can_be_added_and_subtracted() {
        let (mut a, mut b) = (LatencyHistogram::default(), LatencyHistogram::default());
        a.count(5.0, 3);
        b.count(5.0, 1);
        b.count(120.0, 2);
        let mut both = a.clone();
        both.add(&b);
        assert_eq!(both.calls(), 6);
        assert_eq!(both.since(&a), Some(b));
        // A new Envoy counts from zero, so it has fewer calls in a bucket, or lacks the bucket.
        assert_eq!(a.since(&both), None);
        assert_eq!(LatencyHistogram::default().since(&a), None);
    }

    #[test]
    fn quantiles_match_the_recorded_latencies() {
        let mut latency = LatencyHistogram::default();
        for milliseconds in 1..=100 {
            latency.count(f64::from(milliseconds), 1);
        }
        let quantile = |share| latency.quantile(share).unwrap();
        assert_eq!(
            (quantile(0.5), quantile(0.95), quantile(0.99), quantile(1.0)),
            (50.0, 95.0, 99.0, 105.0)
        );
        assert_eq!(latency.slower(91.0), 10);
        assert_eq!(LatencyHistogram::default().quantile(0.5), None);
    }

    #[test]
    fn coarse_buckets_are_fewer_and_within_five_percent() {
        let mut all = LatencyHistogram::default();
        for number in 1..=PER_DECADE * DECADES {
            let (exact, coarse) = (start(number), start(coarse_bucket(number)));
            assert!((coarse - exact).abs() <= 0.0501 * exact, "{exact} became {coarse}");
            all.put(number, 1);
        }
        let coarse = all.coarse();
        assert_eq!((coarse.calls(), coarse.0.len()), (all.calls(), 90 + 9 * 30));
        assert_eq!(coarse.coarse(), coarse);
    }

    #[test]
    fn received_histogram_with_invalid_buckets_is_rejected() {
        let valid = |text: &str| serde_json::from_str::<LatencyHistogram>(text).unwrap().is_valid();
        assert!(valid("[]") && valid("[[0,1],[900,2]]"));
        assert!(!valid("[[5,1],[5,1]]") && !valid("[[6,1],[5,1]]") && !valid("[[901,1]]"));
    }
}
