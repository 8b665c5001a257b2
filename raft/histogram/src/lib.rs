//! A minimal replacement for the parts of `base2histogram` that openraft uses for its statistics.
//!
//! The real crate fills lookup tables for all sixteen resolutions when the first histogram is created. That costs
//! 26 MiB per node, of which openraft reads two kilobytes. This crate computes the values instead. The workspace's
//! `Cargo.toml` patches it in. Remove both once an upstream release fills its tables lazily.

use std::fmt;
use std::marker::PhantomData;

/// Buckets per power of two.
const GROUP: usize = 4;
/// One bucket for each value below 4, and four for each of the 62 powers of two from 4 upwards.
const BUCKETS: usize = GROUP * 63;

/// A histogram with four buckets per power of two. It is exact up to 7, and accurate to within 20% above that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    buckets: Box<[u64]>,
    total: u64,
    slot: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self { buckets: vec![0; BUCKETS].into(), total: 0, slot: PhantomData }
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records one sample.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records `times` samples of the same value.
    pub fn record_n(&mut self, value: u64, times: u64) {
        if let Some(count) = self.buckets.get_mut(bucket(value)) {
            *count += times;
            self.total += times;
        }
    }

    /// Returns the number of samples.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// Returns the lower bound of the bucket that contains quantile `p` (0 to 1), or 0 if there are no samples.
    pub fn percentile(&self, p: f64) -> u64 {
        let wanted = (self.total as f64 * p).ceil().max(1.0) as u64;
        let mut seen = 0;
        let reached = self.buckets.iter().position(|count| {
            seen += count;
            seen >= wanted
        });
        reached.map_or(0, lower_bound)
    }

    /// Returns the sample count and a fixed set of percentiles.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.total,
            p0_1: self.percentile(0.001),
            p1: self.percentile(0.01),
            p5: self.percentile(0.05),
            p10: self.percentile(0.1),
            p50: self.percentile(0.5),
            p90: self.percentile(0.9),
            p99: self.percentile(0.99),
            p99_9: self.percentile(0.999),
        }
    }
}

fn bucket(value: u64) -> usize {
    if value < GROUP as u64 {
        return value as usize;
    }
    let power = value.ilog2() as usize;
    let quarter = (value >> (power - 2)) as usize % GROUP;
    GROUP * (power - 1) + quarter
}

fn lower_bound(bucket: usize) -> u64 {
    if bucket < GROUP {
        return bucket as u64;
    }
    ((GROUP + bucket % GROUP) as u64) << (bucket / GROUP - 1)
}

/// Percentiles of a histogram, each rounded down to the lower bound of its bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of samples.
    pub samples: u64,
    /// 0.1th percentile.
    pub p0_1: u64,
    /// 1st percentile.
    pub p1: u64,
    /// 5th percentile.
    pub p5: u64,
    /// 10th percentile.
    pub p10: u64,
    /// Median.
    pub p50: u64,
    /// 90th percentile.
    pub p90: u64,
    /// 99th percentile.
    pub p99: u64,
    /// 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, p0_1, p1, p5, p10, p50, p90, p99, p99_9 } = self;
        write!(
            f,
            "[samples: {samples}, P0.1: {p0_1}, P1: {p1}, P5: {p5}, P10: {p10}, P50: {p50}, P90: {p90}, P99: {p99}, \
             P99.9: {p99_9}]"
        )
    }
}

/// Displays named histograms, one per line.
#[derive(Debug, Clone, Default)]
pub struct AsciiChart(Vec<(String, PercentileStats)>);

impl AsciiChart {
    /// Creates an empty chart.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a histogram to the chart.
    pub fn add(mut self, name: impl Into<String>, histogram: Histogram) -> Self {
        self.0.push((name.into(), histogram.percentile_stats()));
        self
    }

    /// Returns the chart unchanged: this crate has only one display format.
    pub fn detailed(&self) -> &Self {
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, stats)| writeln!(f, "{name} {stats}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous() {
        for at in 0..BUCKETS {
            assert_eq!(bucket(lower_bound(at)), at);
            assert!(at == 0 || bucket(lower_bound(at) - 1) == at - 1);
        }
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn computes_percentiles() {
        let mut all = Histogram::<()>::new();
        assert_eq!(all.percentile(0.5), 0);
        (1..=7).for_each(|value| all.record(value));
        all.record(1_000_000);
        assert_eq!((all.total(), all.percentile(0.0), all.percentile(0.5)), (8, 1, 4));
        assert_eq!(all.percentile_stats().p99, 917_504);
    }
}
