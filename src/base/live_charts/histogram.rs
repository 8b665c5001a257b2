//! Latency histograms with fixed buckets, which can be added up across nodes and intervals.
//!
//! The live charts use them for request and commit latencies.
//!
//! # Contract
//! The first bucket ends at 64 µs. Above it, each doubling has four buckets of equal width, so a percentile is off by
//! at most a quarter. The last bucket ends at 268 s, and also counts anything longer. Nodes exchange the counts by
//! position, so the bounds must never change.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use bristlecone_proto::admin::Percentiles;

/// The first bucket ends at 2 to this power, in microseconds.
const FIRST_EXPONENT: u32 = 6;
/// The first bucket, and four for each of 22 doublings.
const BUCKETS: usize = 89;

/// Counts latencies without a lock.
#[derive(Debug)]
pub(super) struct Histogram([AtomicU32; BUCKETS]);

/// A weighted sum of histograms.
#[derive(Debug, Default)]
pub(super) struct Merged(Vec<f64>);

impl Histogram {
    pub fn new() -> Self {
        Self([const { AtomicU32::new(0) }; BUCKETS])
    }

    pub fn record(&self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        if let Some(count) = self.0.get(bucket_of(micros)) {
            count.fetch_add(1, Relaxed);
        }
    }

    /// Returns the counts without trailing zeros, and resets them.
    pub fn take(&self) -> Vec<u32> {
        let mut counts: Vec<u32> = self.0.iter().map(|count| count.swap(0, Relaxed)).collect();
        counts.truncate(counts.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1));
        counts.shrink_to_fit();
        counts
    }
}

impl Merged {
    /// Adds `share` of each count.
    pub fn add(&mut self, counts: &[u32], share: f64) {
        self.0.resize(self.0.len().max(counts.len().min(BUCKETS)), 0.0);
        for (sum, count) in self.0.iter_mut().zip(counts) {
            *sum += f64::from(*count) * share;
        }
    }

    /// Returns `None` if nothing was counted.
    pub fn percentiles(&self) -> Option<Percentiles> {
        Some(Percentiles {
            p50_ms: self.quantile_ms(0.5)?,
            p99_ms: self.quantile_ms(0.99)?,
        })
    }

    /// Interpolates within the bucket that holds the quantile.
    fn quantile_ms(&self, quantile: f64) -> Option<f32> {
        let mut rank = self.0.iter().sum::<f64>() * quantile;
        for (bucket, count) in self.0.iter().enumerate() {
            if *count > 0.0 && rank <= *count {
                let from = start_of(bucket) as f64;
                let to = start_of(bucket + 1) as f64;
                return Some(((from + (to - from) * rank / count) / 1_000.0) as f32);
            }
            rank -= count;
        }
        None
    }
}

fn bucket_of(micros: u64) -> usize {
    let Some(exponent) = micros.checked_ilog2().filter(|exponent| *exponent >= FIRST_EXPONENT) else {
        return 0;
    };
    // The two bits below the highest set bit select the quarter of the doubling.
    let quarter = (micros >> (exponent - 2)) & 3;
    (1 + (exponent - FIRST_EXPONENT) as usize * 4 + quarter as usize).min(BUCKETS - 1)
}

/// Returns the lowest latency of a bucket, in microseconds.
fn start_of(bucket: usize) -> u64 {
    let Some(above_first) = (bucket as u64).checked_sub(1) else {
        return 0;
    };
    (4 + above_first % 4) << (above_first / 4 + u64::from(FIRST_EXPONENT) - 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous_and_keep_their_bounds() {
        for bucket in 0..BUCKETS {
            assert_eq!(
                (bucket_of(start_of(bucket)), bucket_of(start_of(bucket + 1) - 1)),
                (bucket, bucket)
            );
        }
        assert_eq!([1, 2, 5, 17, BUCKETS].map(start_of), [64, 80, 128, 1_024, 1 << 28]);
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }
}
