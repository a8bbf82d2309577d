//! Finds poison shards, which crash each worker that runs them, and quarantines them.
//!
//! A crash counts against every shard of the worker. A plan deals out the shards that were in
//! several crashes to different workers, so each further crash narrows them down. A shard is
//! *singled out* when it alone has the most crashes of a crashed worker's shards.
//!
//! Workers also crash for other reasons, and these rules keep sound shards out of quarantine:
//!
//! - **A lost zone**, whose workers are evicted one after the other: a crash does not count against
//!   a shard that the worker got when it was already dead.
//! - **A rollout**, in which either the old or the new workers crash: a shard that is singled out
//!   gets another try on a worker of the other kind.
//! - **A bad deployment**, in which all workers crash: a shard must have clearly more crashes than
//!   the others of its set. Its quarantine ends if they catch up, or if a worker without any shard
//!   crashes. It is shortened when the worker that crashed with it is replaced.
//! - **Chance**: crashes are forgotten once a holder has survived with the shard or has handed it
//!   over, and every quarantine ends with a retry.

use roster_probes::sometimes;

use super::plan::PlanKey;
use super::record::{Backoff, backoff_ms};
use super::{Shard, ShardTable, Trouble};
use crate::names::InstanceId;

/// No shard is quarantined with fewer crashes.
pub const CRASHES_MIN: u32 = 3;

/// A shard that is singled out with this many crashes gets no further try.
const CRASHES_CONCLUSIVE: u32 = 5;

/// The length of the first quarantine. A retry may cost a worker, so further ones grow quickly.
const QUARANTINE_FIRST_MS: u64 = 30 * 1_000;
const QUARANTINE_FACTOR: u64 = 4;
const QUARANTINE_MAX_MS: u64 = 30 * 60 * 1_000;

impl Shard {
    /// Returns true if only the many crashes of other shards keep this one out of quarantine. That
    /// happens on few workers, where it takes the others down with it, so it should run alone.
    pub(super) fn needs_isolation(&self) -> bool {
        self.trouble
            .as_ref()
            .is_some_and(|it| it.is_singled_out && it.crashes >= CRASHES_CONCLUSIVE)
    }
}

impl ShardTable {
    /// Counts a crash of `worker` against its shards. `silent_ms` is the time since its last
    /// heartbeat, or 0 if a new process has replaced it.
    pub(super) fn count_crash(&mut self, worker: &InstanceId, silent_ms: u64) {
        let Some(now_ms) = self.time_ms else { return };
        if self.index.worker_shards(worker).is_none() {
            // It proves nothing if a worker crashes that is known to be broken.
            if self.failure_of(worker).is_none() {
                self.acquit(|_, _| true);
            }
            return;
        }
        // A live worker sends a heartbeat at least twice per TTL.
        let involved = self.shards_of_since(worker, now_ms.saturating_sub(silent_ms / 2));
        let Some((any, _)) = involved.first() else { return };
        let most = involved.iter().map(|(_, crashes)| *crashes).max().unwrap_or(0);
        let is_alone = involved.iter().filter(|(_, crashes)| *crashes == most).count() == 1;
        let was_worker_new =
            self.worker(worker).is_some_and(|it| self.is_new(it.registered_at_ms, silent_ms));
        if most == 0 && (was_worker_new || self.failure_of(worker).is_some()) {
            self.count_early_crash(worker, &any.id);
        }
        let mut culprit = None;
        for (key, crashes_before) in involved {
            self.change(&key, |shard| {
                let trouble = shard.trouble_with(worker, now_ms);
                trouble.error = None;
                trouble.crashes = crashes_before.saturating_add(1);
                trouble.silent_ms = silent_ms;
                trouble.was_worker_new = was_worker_new;
                let is_singled_out = is_alone && crashes_before == most && trouble.crashes > 1;
                let is_certain = trouble.is_singled_out || trouble.crashes >= CRASHES_CONCLUSIVE;
                trouble.is_singled_out = is_singled_out;
                if is_singled_out && is_certain {
                    culprit = Some(key.clone());
                }
            });
        }
        self.acquit(|table, key| !table.stands_out(key));
        if let Some(key) = culprit.filter(|key| self.stands_out(key)) {
            sometimes!("a shard was quarantined");
            self.change(&key, |shard| quarantine(shard, now_ms));
        }
    }

    /// Forgets the trouble of a shard that `worker` has handed over. A new worker proves nothing: in
    /// a bad deployment, it hands shards over between its crashes.
    pub(super) fn count_survival(&mut self, key: &PlanKey, worker: &InstanceId) {
        if self.worker(worker).is_some_and(|worker| !self.is_new(worker.registered_at_ms, 0)) {
            self.change(key, |shard| drop(shard.trouble.take_if(|it| it.backoff.is_none())));
        }
    }

    /// Shortens the quarantines that began with a crash of `worker`, which has deregistered. A
    /// rollout is probably replacing it, so the shards are next tried on the newest worker.
    pub(super) fn shorten_quarantines_after(&mut self, worker: &InstanceId) {
        let latest_ms = self.now_ms().saturating_add(QUARANTINE_FIRST_MS);
        let shorten = |trouble: &mut Trouble| {
            if let Some(backoff) = trouble.backoff.as_mut().filter(|_| trouble.worker == *worker) {
                backoff.until_ms = backoff.until_ms.min(latest_ms);
                trouble.was_worker_new = false;
            }
        };
        for key in self.index.quarantined.clone() {
            self.change(&key, |shard| shard.change_trouble(shorten));
        }
    }

    /// Returns the shards that a worker has been running or preparing since `since_ms` or earlier,
    /// each with its crashes so far.
    fn shards_of_since(&self, worker: &InstanceId, since_ms: u64) -> Vec<(PlanKey, u32)> {
        let Some(own) = self.index.worker_shards(worker) else { return Vec::new() };
        let keys = own.retained.iter().chain(&own.leaving).chain(&own.incoming);
        keys.filter_map(|key| {
            let shard = self.shards.get(key)?;
            let got_at_ms = if shard.holder.as_ref() == Some(worker) {
                shard.last_move.as_ref().map_or(0, |last| last.at_ms)
            } else {
                shard.handover.as_ref().filter(|it| it.incoming.is_some())?.since_ms
            };
            (got_at_ms <= since_ms).then(|| (key.clone(), shard.crashes()))
        })
        .collect()
    }

    /// Returns true if a worker had not yet shown that it is sound, `ago_ms` before now.
    pub(super) fn is_new(&self, registered_at_ms: u64, ago_ms: u64) -> bool {
        self.wall_ms.saturating_sub(registered_at_ms) < Trouble::SURVIVAL_MS.saturating_add(ago_ms)
    }

    /// Returns true if a shard's crashes are at least one more than 1.5 times the mean of the other
    /// shards. With two workers, a poison shard has twice the mean.
    fn stands_out(&self, key: &PlanKey) -> bool {
        let own = self.shards.get(key).map_or(0, Shard::crashes);
        let others = self.counts().shards.saturating_sub(1) as u64;
        let of_others = self.index.crashes - u64::from(own);
        own >= CRASHES_MIN && 2 * u64::from(own - 1) * others >= 3 * of_others
    }

    /// Ends the quarantine of the shards without which the workers have kept crashing.
    fn acquit(&mut self, is_sound: impl Fn(&Self, &PlanKey) -> bool) {
        for key in self.index.quarantined.clone() {
            if is_sound(self, &key) {
                self.change(&key, |shard| {
                    shard.change_trouble(|trouble| {
                        trouble.backoff = None;
                        trouble.quarantines = 0;
                        trouble.is_singled_out = false;
                    });
                });
            }
        }
    }
}

fn quarantine(shard: &mut Shard, now_ms: u64) {
    shard.change_trouble(|trouble| {
        trouble.quarantines = trouble.quarantines.saturating_add(1);
        let length_ms = backoff_ms(
            QUARANTINE_FIRST_MS,
            QUARANTINE_FACTOR,
            trouble.quarantines,
            QUARANTINE_MAX_MS,
        );
        trouble.backoff =
            Some(Backoff { until_ms: now_ms.saturating_add(length_ms), is_quarantine: true });
    });
}
