//! A histogram with fixed buckets that any thread may update: recording a value is two relaxed
//! atomic additions, without a lock or an allocation.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A histogram: counts the recorded values per bucket, and keeps their sum.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [u64],
    /// One count per bound, and one for values above the last bound.
    counts: Box<[AtomicU64]>,
    sum: AtomicU64,
}

/// A copy of the counts of a [`Histogram`]. The copy is not atomic: a value that is recorded
/// concurrently may be included in only one of `counts` and `sum`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Distribution {
    pub sum: u64,
    /// The buckets as (upper bound, count), not cumulative. The last bucket has no upper bound.
    pub counts: Vec<(Option<u64>, u64)>,
}

impl Histogram {
    /// Creates a histogram with one bucket per element of `bounds`. The bounds are inclusive upper
    /// limits, in ascending order and in any unit.
    pub fn new(bounds: &'static [u64]) -> Self {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, counts, sum: AtomicU64::new(0) }
    }

    pub fn add(&self, value: u64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Records a duration in nanoseconds.
    pub fn add_time(&self, time: Duration) {
        self.add(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }

    pub fn read(&self) -> Distribution {
        let bounds = self.bounds.iter().copied().map(Some).chain([None]);
        let counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed));
        Distribution { sum: self.sum.load(Ordering::Relaxed), counts: bounds.zip(counts).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_counts_in_the_first_bucket_whose_bound_covers_it() {
        let histogram = Histogram::new(&[10, 20]);
        [0, 10, 11, 20, 21, 1_000].into_iter().for_each(|value| histogram.add(value));
        let read = histogram.read();
        assert_eq!(read.counts, [(Some(10), 2), (Some(20), 2), (None, 2)]);
        assert_eq!(read.sum, 1_062);
    }
}
