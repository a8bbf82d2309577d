//! The replicated record of one shard. All times in it are milliseconds of cluster time, which
//! advances only while there is a leader.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use super::{Cost, HandoverMode, Settings};
use crate::names::{InstanceId, Revision};

/// A holder that has not released a revoked shard for this long raises an alarm.
pub const RELEASE_OVERDUE_MS: u64 = 30_000;

/// The state of a shard. The fields after `deleted` keep their defaults until the cluster version
/// is [`SHARD_SETTINGS_SINCE`](crate::command::SHARD_SETTINGS_SINCE).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The worker that is responsible for the shard. `None`: the shard is unassigned.
    pub holder: Option<InstanceId>,
    /// The fencing token of the last holder, 0 if there was none. It is the log index at which that
    /// worker was first told of the shard.
    pub fencing_token: Revision,
    /// The worker that gets the shard when its holder releases it. Never set without a holder.
    pub next: Option<InstanceId>,
    /// True if the shard was deleted. The record is retained until the holder releases the shard.
    pub deleted: bool,
    /// `None` if all costs are equal, or if no worker has reported this one yet. The shard then
    /// counts with the mean of the known costs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cost: Option<Cost>,
    /// The zone in which the shard should run; empty if any will do.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub zone: SmolStr,
    /// True if an operator has chosen the planned worker. Plans leave the shard there for as long
    /// as that worker is available.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pinned: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_move: Option<LastMove>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Arc<Handover>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<Arc<Trouble>>,
}

/// The last time that a shard got or lost a holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastMove {
    pub cause: Cause,
    /// The previous holder.
    pub from: Option<InstanceId>,
    pub at_ms: u64,
    /// True while the unassigned shard waits for `from` to return; see
    /// [`Settings::rebalance_delay_ms`].
    pub is_reserved: bool,
}

/// The reason why a shard moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The shard had no holder before.
    New,
    /// The move evens out the load.
    Balance,
    /// A worker in the shard's own zone has room for it.
    Zone,
    /// The holder has more shards than [`Settings::max_per_worker`].
    Limit,
    /// The holder is draining, in maintenance or unhealthy.
    WorkerUnavailable,
    /// The holder has deregistered.
    WorkerLeft,
    /// The holder was evicted, or replaced by a new process.
    WorkerCrashed,
    /// The previous holder has returned within [`Settings::rebalance_delay_ms`].
    WorkerReturned,
    /// The holder has released the shard although it was not revoked.
    Released,
    /// The holder could not run the shard.
    Failed,
    /// The holder did not release the shard within [`Settings::release_timeout_ms`].
    ReleaseTimeout,
    /// An operator has moved the shard, or taken it away.
    Operator,
}

impl Cause {
    /// Returns the name that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Balance => "balance",
            Self::Zone => "zone",
            Self::Limit => "max-per-worker",
            Self::WorkerUnavailable => "worker-unavailable",
            Self::WorkerLeft => "worker-left",
            Self::WorkerCrashed => "worker-crashed",
            Self::WorkerReturned => "worker-returned",
            Self::Released => "released",
            Self::Failed => "failed",
            Self::ReleaseTimeout => "release-timeout",
            Self::Operator => "operator",
        }
    }
}

/// The progress of a shard that is to leave its holder, because it moves or was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    pub cause: Cause,
    pub step: Step,
    /// The time at which the shard began to wait for its next worker, or for its release.
    pub since_ms: u64,
    /// Set if the next worker is told of the shard before the holder has released it.
    pub incoming: Option<Incoming>,
}

/// What a handover waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// The next worker has to report that it is ready.
    Preparing,
    /// The next worker counts as ready from this time on.
    ReadyAt(u64),
    /// The holder has to release the shard.
    Revoking,
    /// The holder has not released the shard within [`RELEASE_OVERDUE_MS`]. It has probably stopped
    /// a part of the work, so the shard stays revoked even if the move is cancelled.
    Overdue,
}

/// The assignment of a shard to its next worker, while another worker still holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incoming {
    /// [`HandoverMode::Prepare`] or [`HandoverMode::Overlap`].
    pub mode: HandoverMode,
    /// The fencing token that the next worker gets, and keeps when it becomes the holder.
    pub fencing_token: Revision,
}

/// The recent crashes and failures of a shard's workers. It is forgotten once a holder has run the
/// shard for a while, or has handed it over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    /// The worker that crashed or failed last.
    pub worker: InstanceId,
    /// The error that `worker` reported; `None` if it crashed.
    pub error: Option<SmolStr>,
    /// The time of the last crash or failure.
    pub at_ms: u64,
    /// The number of workers that could not prepare, start or release the shard.
    pub failures: u32,
    /// The number of workers that crashed with the shard.
    pub crashes: u32,
    /// How long it took to notice the last crash.
    pub silent_ms: u64,
    /// True if the last worker that crashed had only just registered.
    pub was_worker_new: bool,
    /// True if the shard had more crashes than any other shard of the last worker that crashed.
    pub is_singled_out: bool,
    /// The number of times that the shard was quarantined.
    pub quarantines: u32,
    pub backoff: Option<Backoff>,
}

/// A period in which a shard is given to no further worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backoff {
    pub until_ms: u64,
    /// True if the shard crashes its workers; false if they have reported failures.
    pub is_quarantine: bool,
}

impl Trouble {
    /// A holder that runs a shard for this long shows that the shard is sound.
    pub(super) const SURVIVAL_MS: u64 = 2 * 60 * 1_000;

    /// Returns true unless all that has happened is one crash, which says nothing about a shard.
    pub fn is_serious(&self) -> bool {
        self.crashes > 1 || self.failures > 0
    }
}

impl Shard {
    /// The worker that will have the shard once pending handovers are done.
    pub fn planned(&self) -> Option<&InstanceId> {
        self.next.as_ref().or(self.holder.as_ref())
    }

    /// Returns true if the holder has to stop the shard and release it.
    pub fn is_revoking(&self) -> bool {
        match &self.handover {
            Some(handover) => matches!(handover.step, Step::Revoking | Step::Overdue),
            None => self.next.is_some() || self.deleted,
        }
    }

    /// Returns true if the holder has not released the revoked shard in time.
    pub fn is_overdue(&self) -> bool {
        self.handover.as_ref().is_some_and(|handover| handover.step == Step::Overdue)
    }

    /// Returns true if the holder is stopping because the next worker is ready. Any other worker
    /// would have to load the shard while nobody runs it.
    pub(super) fn is_about_to_pass(&self) -> bool {
        self.handover.as_ref().is_some_and(|it| it.step == Step::Revoking && it.incoming.is_some())
    }

    /// Returns the next worker and its assignment, if it has been told of the shard.
    pub fn incoming(&self) -> Option<(&InstanceId, Incoming)> {
        Some((self.next.as_ref()?, self.handover.as_ref()?.incoming?))
    }

    /// Returns the worker for whose return the unassigned shard waits.
    pub fn reserved_for(&self) -> Option<&InstanceId> {
        self.last_move.as_ref().filter(|last| last.is_reserved)?.from.as_ref()
    }

    pub fn backoff(&self) -> Option<Backoff> {
        self.trouble.as_ref()?.backoff
    }

    pub fn is_quarantined(&self) -> bool {
        self.backoff().is_some_and(|backoff| backoff.is_quarantine)
    }

    pub fn crashes(&self) -> u32 {
        self.trouble.as_ref().map_or(0, |trouble| trouble.crashes)
    }

    pub fn failures(&self) -> u32 {
        self.trouble.as_ref().map_or(0, |trouble| trouble.failures)
    }

    /// Returns the shard's trouble if it [is serious](Trouble::is_serious).
    pub fn serious_trouble(&self) -> Option<&Trouble> {
        self.trouble.as_deref().filter(|trouble| trouble.is_serious())
    }

    /// Returns true if a plan cannot treat the shard like any other.
    pub(super) fn is_special(&self) -> bool {
        self.is_pinned || self.reserved_for().is_some() || self.serious_trouble().is_some()
    }

    /// Returns the earliest time at which the record changes by itself.
    pub(super) fn due_ms(&self, settings: &Settings) -> Option<u64> {
        let times = [
            self.handover_due_ms(settings),
            self.reserved_until_ms(settings),
            self.trouble_due_ms(),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the time at which the current step of the handover ends at the latest.
    pub(super) fn handover_due_ms(&self, settings: &Settings) -> Option<u64> {
        let Some(handover) = &self.handover else {
            // The handover began at a lower cluster version, and its clock has yet to start.
            return self.is_revoking().then_some(0);
        };
        let timeout_ms = match handover.step {
            Step::Preparing => settings.prepare_timeout_ms(),
            Step::ReadyAt(at_ms) => return Some(at_ms),
            Step::Revoking => {
                settings.release_timeout_ms.unwrap_or(u64::MAX).min(RELEASE_OVERDUE_MS)
            }
            Step::Overdue => settings.release_timeout_ms?,
        };
        Some(handover.since_ms.saturating_add(timeout_ms))
    }

    /// Returns the time until which the shard waits for its previous holder.
    pub fn reserved_until_ms(&self, settings: &Settings) -> Option<u64> {
        let last = self.last_move.as_ref().filter(|last| last.is_reserved)?;
        Some(last.at_ms.saturating_add(settings.rebalance_delay_ms.unwrap_or(0)))
    }

    /// Returns the time at which the backoff ends, or else at which the trouble is forgotten.
    pub(super) fn trouble_due_ms(&self) -> Option<u64> {
        let trouble = self.trouble.as_ref()?;
        if let Some(backoff) = trouble.backoff {
            return Some(backoff.until_ms);
        }
        self.holder.as_ref()?;
        let since_ms = self.last_move.as_ref().map_or(0, |last| last.at_ms).max(trouble.at_ms);
        // Allow for the time that it takes to notice a crash.
        Some(since_ms.saturating_add(Trouble::SURVIVAL_MS).saturating_add(trouble.silent_ms))
    }

    /// Returns the trouble for a crash or failure of `worker`, which the caller has to count.
    pub(super) fn trouble_with(&mut self, worker: &InstanceId, now_ms: u64) -> &mut Trouble {
        let trouble = Arc::make_mut(self.trouble.get_or_insert_with(|| {
            Arc::new(Trouble {
                worker: worker.clone(),
                error: None,
                at_ms: now_ms,
                failures: 0,
                crashes: 0,
                silent_ms: 0,
                was_worker_new: false,
                is_singled_out: false,
                quarantines: 0,
                backoff: None,
            })
        }));
        trouble.worker = worker.clone();
        trouble.at_ms = now_ms;
        trouble
    }

    /// Changes the trouble, if there is any.
    pub(super) fn change_trouble(&mut self, change: impl FnOnce(&mut Trouble)) {
        if let Some(trouble) = &mut self.trouble {
            change(Arc::make_mut(trouble));
        }
    }
}

/// Returns `first_ms`, multiplied by `factor` for each attempt after the first, up to `max_ms`.
pub(super) fn backoff_ms(first_ms: u64, factor: u64, attempt: u32, max_ms: u64) -> u64 {
    first_ms.saturating_mul(factor.saturating_pow(attempt.saturating_sub(1))).min(max_ms)
}
