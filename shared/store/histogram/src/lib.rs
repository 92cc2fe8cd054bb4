//! A replacement for the crate `base2histogram` whose histograms record nothing.
//!
//! openraft records every message in histograms, although they can only be read with its feature `runtime-stats`. The first real histogram builds
//! tables for all widths that the crate offers, which takes 25 MiB in each process. Remove this crate before you enable that feature.
//!
//! It has only the API that openraft 0.10.2 calls, as documented at <https://docs.rs/base2histogram/0.2.3>.
use std::fmt;
use std::marker::PhantomData;

/// An empty histogram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Does nothing.
    pub fn record(&mut self, _value: u64) {}

    /// Does nothing.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns the statistics of an empty histogram.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The number of samples of a histogram, and its percentiles from 0.1 to 99.9.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} samples", self.samples)
    }
}

/// An empty chart of histograms.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Creates an empty chart.
    #[must_use]
    pub fn new() -> Self {
        Self
    }

    /// Ignores the histogram and returns the chart unchanged.
    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }

    /// Returns an empty text.
    #[must_use]
    pub fn detailed(&self) -> impl fmt::Display {
        ""
    }
}
