//! The way of a shard from one worker to the next.
//!
//! ```text
//!          a plan or an operator     the next worker      the holder releases
//!          chooses a next worker        is ready               the shard
//!   held ──────────────────▶ Preparing ─────────▶ Revoking ──────────────▶ held by the next worker
//!     │                                            ▲   │ 30 s                 ▲
//!     └───────────── with `stop-first` ────────────┘   └──────▶ Overdue ──────┘
//! ```
//!
//! If the holder leaves at any step, the next worker gets the shard at once. If the next worker
//! leaves or fails, the holder keeps it. Once the next worker is ready, plans wait for the release.

use std::sync::Arc;
use std::time::Duration;

use super::plan::PlanKey;
use super::record::{Cause, Handover, Incoming, LastMove, Step};
use super::{HandoverMode, RebalanceReason, Shard, ShardTable};
use crate::duration::Span;
use crate::names::{InstanceId, Revision, ShardId};

/// The state of a shard after its holder lost it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Freed {
    HandedOver,
    Unassigned,
    Removed,
}

/// The reason why an operator cannot move a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveError {
    /// The worker does not exist, or is not available.
    Unavailable,
    /// The worker would have more than [`max_per_worker`](super::Settings::max_per_worker) shards.
    Full { limit: u32 },
}

impl ShardTable {
    /// Releases a shard on behalf of `worker`, or on behalf of an operator if `worker` is `None`. A
    /// worker passes an `error` if it cannot run the shard. The next worker may release a shard,
    /// too, which cancels the handover.
    ///
    /// Fails if the fencing token is outdated or belongs to another worker. The error contains the
    /// shard's current record, or a default record if the shard is unknown.
    pub fn release(
        &mut self,
        at: Revision,
        worker: Option<&InstanceId>,
        shard: &ShardId,
        fencing_token: Revision,
        error: Option<&str>,
    ) -> Result<(), Box<Shard>> {
        let key = self.plan_key(shard);
        let Some(record) = self.shards.get(&key) else { return Err(Box::default()) };
        if let Some(next) = worker.filter(|worker| is_incoming(record, worker, fencing_token)) {
            self.fail_incoming(&key, next, error.unwrap_or("the worker declined the shard"));
            return Ok(());
        }
        let is_holder = |holder| worker.is_none_or(|worker| worker == holder);
        if record.fencing_token != fencing_token || !record.holder.as_ref().is_some_and(is_holder) {
            return Err(Box::new(record.clone()));
        }
        let cause = match (worker, error) {
            (None, _) => Cause::Operator,
            (Some(_), Some(_)) => Cause::Failed,
            (Some(_), None) => record.handover.as_ref().map_or(Cause::Released, |it| it.cause),
        };
        // A plan may have waited for this shard, or for the room that the worker gains.
        let was_awaited = record.is_about_to_pass() || self.settings.max_per_worker.is_some();
        if self.free(at, &key, cause) == Freed::Unassigned || was_awaited {
            self.note(RebalanceReason::PlanInputChanged);
        }
        match (worker, error) {
            (Some(worker), Some(error)) => self.count_failure(&key, worker, error),
            (Some(worker), None) => self.count_survival(&key, worker),
            (None, _) => {}
        }
        Ok(())
    }

    /// Records that the next worker of a shard is ready, or will be after `delay_ms`, so that the
    /// holder can stop. Does nothing if the worker was ready before, or holds the shard by now.
    ///
    /// Fails like [`Self::release`].
    pub fn ready(
        &mut self,
        worker: &InstanceId,
        shard: &ShardId,
        fencing_token: Revision,
        delay_ms: u64,
    ) -> Result<(), Box<Shard>> {
        let key = self.plan_key(shard);
        let Some(record) = self.shards.get(&key) else { return Err(Box::default()) };
        if record.holder.as_ref() == Some(worker) && record.fencing_token == fencing_token {
            return Ok(());
        }
        if !is_incoming(record, worker, fencing_token) {
            return Err(Box::new(record.clone()));
        }
        if record.handover.as_ref().is_some_and(|handover| handover.step == Step::Preparing) {
            let ready_at = Step::ReadyAt(self.now_ms().saturating_add(delay_ms));
            self.begin_step(&key, if delay_ms == 0 { Step::Revoking } else { ready_at });
        }
        Ok(())
    }

    /// Checks that [`Self::pin`] may move all of `shards`, which must be distinct, to `worker`.
    pub fn check_pins<'a>(
        &self,
        shards: impl Iterator<Item = &'a ShardId>,
        worker: &InstanceId,
    ) -> Result<(), MoveError> {
        if !self.worker(worker).is_some_and(|worker| worker.available) {
            return Err(MoveError::Unavailable);
        }
        let Some(limit) = self.settings.max_per_worker else { return Ok(()) };
        let is_there =
            |it: &Shard| [&it.holder, &it.next].iter().any(|it| it.as_ref() == Some(worker));
        let arriving = shards.filter(|shard| !self.shard(shard).is_some_and(is_there)).count();
        if arriving > self.room(worker) { Err(MoveError::Full { limit }) } else { Ok(()) }
    }

    /// Moves a shard to an available worker, and keeps it there. A quarantine or backoff ends.
    pub fn pin(&mut self, at: Revision, shard: &ShardId, worker: &InstanceId) {
        let key = self.plan_key(shard);
        self.assign(at, &key, worker.clone(), Cause::Operator);
        self.change(&key, |shard| {
            shard.is_pinned = true;
            shard.change_trouble(|trouble| trouble.backoff = None);
        });
        self.note(RebalanceReason::PlanInputChanged);
    }

    /// Lets plans move a pinned shard again.
    pub fn unpin(&mut self, shard: &ShardId) {
        self.change(&self.plan_key(shard), |shard| shard.is_pinned = false);
        self.note(RebalanceReason::PlanInputChanged);
    }

    /// Assigns a shard to the `target` worker. If another worker holds the shard, starts a handover
    /// instead.
    pub(super) fn assign(&mut self, at: Revision, key: &PlanKey, target: InstanceId, cause: Cause) {
        let time_ms = self.time_ms;
        let mode = self.settings.handover;
        self.change(key, |shard| {
            if shard.planned() == Some(&target) {
                return;
            }
            shard.is_pinned &= shard.reserved_for() == Some(&target);
            // A holder from this very log entry has not been told yet, and can simply be replaced.
            let is_untold = time_ms.is_some() && shard.fencing_token == at;
            if shard.holder.is_none() || is_untold {
                let from = shard.last_move.take().and_then(|last| last.from);
                shard.holder = Some(target);
                shard.fencing_token = at;
                shard.last_move =
                    time_ms.map(|at_ms| LastMove { cause, from, at_ms, is_reserved: false });
            } else if shard.holder.as_ref() == Some(&target) {
                cancel_handover(shard);
            } else {
                shard.next = Some(target);
                shard.handover = time_ms.map(|now_ms| handover(shard, mode, at, cause, now_ms));
            }
        });
    }

    /// Cancels the handovers to a worker.
    pub(super) fn cancel_handovers(&mut self, worker: &InstanceId) {
        let incoming = self.index.worker_shards(worker).map(|shards| shards.incoming.clone());
        for key in incoming.into_iter().flatten() {
            self.change(&key, cancel_handover);
        }
    }

    /// Takes a shard from its holder. It goes to its next worker, if it has one.
    pub(super) fn free(&mut self, at: Revision, key: &PlanKey, cause: Cause) -> Freed {
        let Some(shard) = self.shards.get(key) else { return Freed::Removed };
        if shard.deleted {
            self.put(key.clone(), None);
            return Freed::Removed;
        }
        let freed = if shard.next.is_some() { Freed::HandedOver } else { Freed::Unassigned };
        let time_ms = self.time_ms;
        self.change(key, |shard| {
            if shard.next.is_some() {
                shard.fencing_token = shard.incoming().map_or(at, |(_, it)| it.fencing_token);
            } else {
                shard.is_pinned = false;
            }
            let from = std::mem::replace(&mut shard.holder, shard.next.take());
            shard.handover = None;
            shard.last_move =
                time_ms.map(|at_ms| LastMove { cause, from, at_ms, is_reserved: false });
        });
        freed
    }

    /// Ends the current step of a shard's handover, whose time is up.
    pub(super) fn time_out_handover(&mut self, at: Revision, key: &PlanKey) {
        let Some(shard) = self.shards.get(key).cloned() else { return };
        let now_ms = self.now_ms();
        let Some(handover) = &shard.handover else {
            self.change(key, |shard| shard.handover = Some(revocation(Cause::Balance, now_ms)));
            return;
        };
        let waited_ms = now_ms.saturating_sub(handover.since_ms);
        let release_timeout_ms = self.settings.release_timeout_ms.filter(|ms| *ms <= waited_ms);
        match (handover.step, release_timeout_ms) {
            (Step::Preparing, _) => {
                let Some(next) = &shard.next else { return };
                let timeout = span(self.settings.prepare_timeout_ms());
                self.fail_incoming(
                    key,
                    next,
                    &format!("the worker was not ready within {timeout}"),
                );
            }
            (Step::ReadyAt(_), _) => self.begin_step(key, Step::Revoking),
            (Step::Revoking | Step::Overdue, None) => self.change(key, |shard| {
                shard.handover = Some(Arc::new(Handover { step: Step::Overdue, ..**handover }));
            }),
            (Step::Revoking | Step::Overdue, Some(timeout_ms)) => {
                let Some(holder) = &shard.holder else { return };
                self.free(at, key, Cause::ReleaseTimeout);
                let timeout = span(timeout_ms);
                let error = format!("the worker did not release the shard within {timeout}");
                self.count_failure(key, holder, &error);
            }
        }
    }

    fn begin_step(&mut self, key: &PlanKey, step: Step) {
        let since_ms = self.now_ms();
        self.change(key, |shard| {
            if let Some(handover) = &mut shard.handover {
                *handover = Arc::new(Handover { step, since_ms, ..**handover });
            }
        });
    }

    /// Cancels a handover whose next worker has failed. The holder keeps the shard.
    fn fail_incoming(&mut self, key: &PlanKey, next: &InstanceId, error: &str) {
        self.change(key, cancel_handover);
        self.count_failure(key, next, error);
    }
}

fn span(ms: u64) -> String {
    Span(Duration::from_millis(ms)).into()
}

fn is_incoming(shard: &Shard, worker: &InstanceId, fencing_token: Revision) -> bool {
    shard.incoming().is_some_and(|(next, it)| next == worker && it.fencing_token == fencing_token)
}

/// Returns the handover of `shard` to a new next worker, which is chosen at the revision `at`.
fn handover(
    shard: &Shard,
    mode: HandoverMode,
    at: Revision,
    cause: Cause,
    now_ms: u64,
) -> Arc<Handover> {
    let incoming =
        (mode != HandoverMode::StopFirst).then_some(Incoming { mode, fencing_token: at });
    let (step, since_ms) = match &shard.handover {
        // The holder's time for the release does not start again.
        Some(earlier) if shard.is_overdue() || (shard.is_revoking() && incoming.is_none()) => {
            (earlier.step, earlier.since_ms)
        }
        _ if incoming.is_some() => (Step::Preparing, now_ms),
        _ => (Step::Revoking, now_ms),
    };
    Arc::new(Handover { cause, step, since_ms, incoming })
}

/// Returns a handover that waits for nothing but the holder's release.
fn revocation(cause: Cause, now_ms: u64) -> Arc<Handover> {
    Arc::new(Handover { cause, step: Step::Revoking, since_ms: now_ms, incoming: None })
}

/// Lets the holder keep a shard that was to move or was deleted.
pub(super) fn cancel_handover(shard: &mut Shard) {
    // A pin belongs to the planned worker.
    shard.is_pinned &= shard.next.take().is_none();
    shard.handover = shard
        .handover
        .take()
        .filter(|it| it.step == Step::Overdue)
        .map(|overdue| Arc::new(Handover { incoming: None, ..*overdue }));
}

/// Marks a shard that has a holder as deleted, which revokes it.
pub(super) fn delete(shard: &mut Shard, time_ms: Option<u64>) {
    let revoked = shard.handover.as_ref().filter(|_| shard.is_revoking());
    let revoked = revoked.map(|it| Arc::new(Handover { incoming: None, ..**it }));
    shard.handover = revoked.or(time_ms.map(|now_ms| revocation(Cause::Released, now_ms)));
    shard.deleted = true;
    shard.next = None;
    shard.is_pinned = false;
    shard.trouble = None;
}
