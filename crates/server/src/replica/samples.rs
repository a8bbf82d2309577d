//! Time series that a node keeps in memory for the dashboard's charts: the cluster's load over the
//! last day, and the desired number of workers of each shard set.

use std::collections::VecDeque;

use parking_lot::Mutex;
use roster_api::registry::{DesiredWorkers, Sample};
use roster_probes::limit;
use roster_registry::catalog::{self, Catalog};
use roster_registry::names::ShardSetName;

/// Maximum number of retained changes to the desired worker count, across all shard sets.
const CHANGES_MAX: usize = 1_000;

/// Time series for the dashboard's charts. They take at most 100 KiB of memory.
#[derive(Debug)]
pub struct Samples(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Samples from the last 10 minutes, taken every 5 seconds.
    recent: Series,
    /// Samples from the last 24 hours, taken every 2 minutes.
    day: Series,
    /// Recent changes to the shard sets' desired worker counts, oldest first.
    desired: VecDeque<(ShardSetName, DesiredWorkers)>,
}

/// Samples taken every `every_ms` milliseconds. Once there are `count_max` samples, each new one
/// replaces the oldest.
#[derive(Debug)]
struct Series {
    every_ms: u64,
    count_max: usize,
    samples: VecDeque<Sample>,
}

impl Series {
    fn new(every_ms: u64, count_max: usize) -> Self {
        Self { every_ms, count_max, samples: VecDeque::new() }
    }

    /// Returns whether the next sample is due. A sample is also due if the clock has jumped back by
    /// at least `every_ms`.
    fn is_due(&self, now_ms: u64) -> bool {
        self.samples.back().is_none_or(|last| now_ms.abs_diff(last.at_ms) >= self.every_ms)
    }

    fn add_if_due(&mut self, sample: Sample) {
        if self.is_due(sample.at_ms) {
            push(&mut self.samples, sample, self.count_max);
        }
    }
}

fn push<T>(queue: &mut VecDeque<T>, item: T, count_max: usize) {
    if queue.len() == count_max {
        queue.pop_front();
    }
    queue.push_back(item);
}

impl Default for Samples {
    fn default() -> Self {
        let recent = Series::new(5_000, 120);
        let day = Series::new(120_000, 720);
        Self(Mutex::new(State { recent, day, desired: VecDeque::new() }))
    }
}

impl Samples {
    /// Returns whether the next sample is due.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.0.lock().recent.is_due(now_ms)
    }

    /// Records the instance counts of `catalog`, and any change in a shard set's desired number of
    /// workers. `heartbeats_per_second` is `None` without a leader.
    pub fn add(&self, at_ms: u64, catalog: &Catalog, heartbeats_per_second: Option<u64>) {
        let up = catalog.total_counts()[catalog::State::Up];
        let instances = catalog.instance_count();
        let sample = Sample { at_ms, up, instances, heartbeats_per_second };
        let State { recent, day, desired } = &mut *self.0.lock();
        recent.add_if_due(sample);
        day.add_if_due(sample);
        for (name, set) in catalog.shard_sets() {
            let Some(scaling) = set.record.scaling else { continue };
            let last = desired.iter().rfind(|(of, _)| of == name);
            if last.is_none_or(|(_, last)| last.desired != scaling.desired) {
                let change = DesiredWorkers { at_ms, desired: scaling.desired };
                push(desired, (name.clone(), change), limit!(CHANGES_MAX));
            }
        }
    }

    /// Returns the samples, oldest first. Samples of the last ten minutes are more closely spaced.
    pub fn all(&self) -> Vec<Sample> {
        let State { recent, day, .. } = &*self.0.lock();
        let begin = recent.samples.front().map_or(0, |first| first.at_ms);
        let older = day.samples.iter().take_while(|sample| sample.at_ms < begin);
        older.chain(&recent.samples).copied().collect()
    }

    /// Returns the recent changes to a shard set's desired worker count, oldest first.
    pub fn desired_workers(&self, set: &ShardSetName) -> Vec<DesiredWorkers> {
        let State { desired, .. } = &*self.0.lock();
        desired.iter().filter(|(of, _)| of == set).map(|(_, change)| *change).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_reach_back_a_day_and_are_dense_in_the_last_minutes() {
        let samples = Samples::default();
        let catalog = Catalog::default();
        const DAY_MS: u64 = 24 * 3_600_000;
        for at_ms in (0..2 * DAY_MS).step_by(500).filter(|at_ms| samples.is_due(*at_ms)) {
            samples.add(at_ms, &catalog, Some(at_ms));
        }
        let all: Vec<_> = samples.all().iter().map(|sample| sample.at_ms).collect();
        let steps: Vec<_> = all.windows(2).map(|pair| pair[1] - pair[0]).collect();
        let (older, recent) = steps.split_at(steps.len() - 119);
        assert!(recent.iter().all(|step| *step == 5_000), "{recent:?}");
        assert!(older.iter().all(|step| *step <= 120_000), "{older:?}");
        assert!(all[0] <= DAY_MS + 120_000, "the first sample is of {}", all[0]);
        assert!(all.len() < 840, "{} samples", all.len());
    }
}
