//! The periods in which a zone has counted calls. Outside of them, the absence of a call proves nothing.

use serde::{Deserialize, Serialize};

/// Maximum number of periods. The oldest are dropped, which can only understate the covered time.
const MAX_PERIODS: usize = 1000;

/// A set of periods, each with its start and end in seconds since 1970. They are sorted, and do not touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u64, u64)>")]
pub struct CoveredPeriods(Vec<(u64, u64)>);

impl From<Vec<(u64, u64)>> for CoveredPeriods {
    fn from(mut periods: Vec<(u64, u64)>) -> Self {
        periods.sort_unstable();
        let mut merged: Vec<(u64, u64)> = Vec::new();
        for (start, end) in periods.into_iter().filter(|(start, end)| start < end) {
            match merged.last_mut().filter(|last| start <= last.1) {
                Some(last) => last.1 = last.1.max(end),
                None => merged.push((start, end)),
            }
        }
        merged.drain(..merged.len().saturating_sub(MAX_PERIODS));
        Self(merged)
    }
}

impl CoveredPeriods {
    /// Returns the time that rows of the history prove. `starts` has their start times, and each row is `length` seconds long. A zone may have
    /// run for only a part of the first and the last of adjacent rows, so these two do not count.
    pub fn of_rows(starts: impl Iterator<Item = u64>, length: u64) -> Self {
        let runs = Self::from(Vec::from_iter(starts.map(|start| (start, start.saturating_add(length)))));
        let inner = |(start, end): (u64, u64)| (start.saturating_add(length), end.saturating_sub(length));
        Vec::from_iter(runs.0.into_iter().map(inner)).into()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the time that is in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        [&self.0[..], &other.0[..]].concat().into()
    }

    /// Returns the part that lies between two times.
    #[must_use]
    pub fn between(&self, from: u64, until: u64) -> Self {
        Vec::from_iter(self.0.iter().map(|(start, end)| (from.max(*start), until.min(*end)))).into()
    }

    /// Returns the total length of the periods.
    pub fn seconds(&self) -> u64 {
        self.0.iter().map(|(start, end)| end - start).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_counts_each_second_once_and_no_gap() {
        let coverage = CoveredPeriods::from(vec![(50, 60), (0, 10), (5, 20), (40, 30)]);
        assert_eq!((coverage.seconds(), coverage.between(15, 55).seconds()), (30, 10));
        assert_eq!(coverage.union(&vec![(20, 50)].into()), vec![(0, 60)].into());
    }

    #[test]
    fn coverage_of_rows_omits_the_rows_beside_a_gap() {
        let starts = [0, 60, 120, 180, 600, 660, 1200];
        assert_eq!(CoveredPeriods::of_rows(starts.into_iter(), 60), vec![(60, 180)].into());
    }
}
