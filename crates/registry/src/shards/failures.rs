//! Workers that cannot prepare, start or release a shard, or that keep crashing.
//!
//! The fault may lie with the shard or with the worker, so both back off. The shard goes to another
//! worker at once, and after further failures with growing pauses. The worker gets no shards for a
//! while, then a single one on trial, and its full share if that one does not fail.

use roster_probes::sometimes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::plan::PlanKey;
use super::record::{Backoff, backoff_ms};
use super::{RebalanceReason, ShardTable, Trouble};
use crate::names::{InstanceId, ShardId};

/// Bounds of the pause before a shard that has failed repeatedly is tried again.
const SHARD_BACKOFF_FIRST_MS: u64 = 1_000;
const SHARD_BACKOFF_MAX_MS: u64 = 30 * 1_000;

/// Bounds of the time in which a worker that has failed gets no shards. Each trial takes a shard
/// from a sound worker, so trials become rare.
const WORKER_BACKOFF_FIRST_MS: u64 = 10 * 1_000;
const WORKER_BACKOFF_MAX_MS: u64 = 10 * 60 * 1_000;

/// The length of a worker's trial.
const TRIAL_MS: u64 = 30 * 1_000;

/// The last failure of a worker. It is forgotten when the worker passes its trial, or
/// deregisters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerFailure {
    pub shard: ShardId,
    pub error: SmolStr,
    /// The time of the worker's first failure, in milliseconds of cluster time.
    pub since_ms: u64,
    /// The number of backoffs so far, including the current one. It is 0 after a first crash, which
    /// is only remembered.
    pub backoffs: u32,
    /// The end of the backoff or of the trial, in milliseconds of cluster time.
    pub until_ms: u64,
    /// During a trial, the number of shards that the worker may have.
    pub trial_shards: Option<usize>,
}

impl WorkerFailure {
    /// Returns true if the worker gets no shards, or one on trial.
    pub(super) fn restricts(&self) -> bool {
        self.backoffs > 0
    }
}

impl ShardTable {
    /// Counts a failure against a shard and against the worker that has just lost it.
    pub(super) fn count_failure(&mut self, key: &PlanKey, worker: &InstanceId, error: &str) {
        let Some(now_ms) = self.time_ms else { return };
        sometimes!("a worker failed with a shard");
        let mut has_failed_before = false;
        self.change(key, |shard| {
            let trouble = shard.trouble_with(worker, now_ms);
            trouble.error = Some(error.into());
            if trouble.failures > 0 {
                has_failed_before = true;
                let pause_ms =
                    backoff_ms(SHARD_BACKOFF_FIRST_MS, 2, trouble.failures, SHARD_BACKOFF_MAX_MS);
                let until_ms = now_ms.saturating_add(pause_ms);
                trouble.backoff.get_or_insert(Backoff { until_ms, is_quarantine: false });
            }
            trouble.failures = trouble.failures.saturating_add(1);
        });
        self.note(RebalanceReason::WorkerLost);

        // A shard that fails everywhere says nothing about this worker.
        if !has_failed_before || self.failure_of(worker).is_some() {
            self.back_off(worker, &key.id, error);
        }
    }

    /// Counts a crash against a new or failing worker, none of whose shards was in a crash before.
    /// The second one is a failure. Otherwise a worker that crashes with any shard would take its
    /// share from the others after each restart.
    pub(super) fn count_early_crash(&mut self, worker: &InstanceId, shard: &ShardId) {
        let error = "the worker keeps crashing";
        if self.worker_failures.contains_key(worker) {
            self.back_off(worker, shard, error);
            return;
        }
        let first = WorkerFailure {
            shard: shard.clone(),
            error: error.into(),
            since_ms: self.now_ms(),
            backoffs: 0,
            until_ms: self.now_ms().saturating_add(Trouble::SURVIVAL_MS),
            trial_shards: None,
        };
        self.worker_failures.insert(worker.clone(), first);
    }

    /// Begins the next backoff of a worker. The other shards of one bad moment do not extend it.
    fn back_off(&mut self, worker: &InstanceId, shard: &ShardId, error: &str) {
        let earlier = self.failure_of(worker);
        if earlier.is_some_and(|earlier| earlier.trial_shards.is_none()) {
            return;
        }
        let backoffs = earlier.map_or(1, |earlier| earlier.backoffs.saturating_add(1));
        let pause_ms = backoff_ms(WORKER_BACKOFF_FIRST_MS, 2, backoffs, WORKER_BACKOFF_MAX_MS);
        let failure = WorkerFailure {
            shard: shard.clone(),
            error: error.into(),
            since_ms: earlier.map_or(self.now_ms(), |earlier| earlier.since_ms),
            backoffs,
            until_ms: self.now_ms().saturating_add(pause_ms),
            trial_shards: None,
        };
        self.worker_failures.insert(worker.clone(), failure);
    }

    /// Starts the trials of the workers whose backoff is over, and forgets the failures of those
    /// that have passed theirs.
    pub(super) fn advance_failing_workers(&mut self, now_ms: u64) {
        for (id, failure) in self.worker_failures.clone() {
            if now_ms < failure.until_ms {
                continue;
            }
            if failure.trial_shards.is_some() || !failure.restricts() {
                self.worker_failures.remove(&id);
            } else {
                let trial_shards = Some(self.load(&id) + 1);
                let until_ms = now_ms.saturating_add(TRIAL_MS);
                self.worker_failures
                    .insert(id, WorkerFailure { trial_shards, until_ms, ..failure });
            }
        }
    }

    /// Ends the quarantine or backoff of a shard. Returns false if it has none.
    pub fn retry(&mut self, shard: &ShardId) -> bool {
        let key = self.plan_key(shard);
        if self.shards.get(&key).is_none_or(|shard| shard.backoff().is_none()) {
            return false;
        }
        self.change(&key, |shard| shard.change_trouble(|trouble| trouble.backoff = None));
        self.note(RebalanceReason::WorkerLost);
        true
    }

    /// Ends all quarantines and backoffs, also those of workers. Returns the number of shards that
    /// had one.
    pub fn retry_all(&mut self) -> usize {
        if !std::mem::take(&mut self.worker_failures).is_empty() {
            self.note(RebalanceReason::PlanInputChanged);
        }
        let waiting = self.index.quarantined.clone().union(self.index.failed.clone());
        waiting.iter().filter(|key| self.retry(&key.id)).count()
    }
}
