//! Turns the changes of shard records into events for the workers that gain or lose the shards.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::Arc;

use crate::command::{Command, ReleasedBy};
use crate::events::{Address, Event, Reason};
use crate::names::{AppName, InstanceId, Revision, ShardId, ShardSetName};
use crate::shards::{Changed, Shard, ShardTable};

/// Returns the reason why `command` would take a shard from a worker that stays in its set.
pub(super) fn release_reason(command: &Command) -> Reason {
    match command {
        Command::Release(c) if c.by == ReleasedBy::Operator => Reason::Operator,
        Command::Rebalance(_) => Reason::Failed { error: "not released in time".into() },
        _ => Reason::Released,
    }
}

/// Extends `changes` with the shards whose instances have a new address, so that the workers
/// holding those shards are notified. Skips shards that are already in `changes`, which must be
/// sorted by shard id.
pub(super) fn add_moved(changes: &mut Vec<Changed>, moved: &BTreeSet<ShardId>, table: &ShardTable) {
    let is_unchanged =
        |shard: &&ShardId| changes.binary_search_by(|change| change.shard.cmp(shard)).is_err();
    let moved = moved.iter().filter(is_unchanged).filter_map(|shard| {
        let record = table.shard(shard).filter(|record| !record.deleted)?;
        let before = Some(record.clone());
        let now = Some(record.clone());
        Some(Changed { shard: shard.clone(), before, now })
    });
    let moved: Vec<_> = moved.collect();
    changes.extend(moved);
}

/// What the events of one shard set in one log entry have in common.
pub(super) struct EventContext<'a> {
    pub set: &'a ShardSetName,
    pub key_shards: Option<NonZeroU32>,
    /// The apps that provided the workers before the entry, and that do so now. They differ only if
    /// the entry switched the set to another app.
    pub app_before: &'a AppName,
    pub app: &'a AppName,
    /// Returns the reason why a worker has lost a shard, unless the shard's record tells it.
    pub why: &'a dyn Fn(&InstanceId) -> Reason,
}

/// What the holder of a shard is told about it.
#[derive(PartialEq)]
struct Assignment<'a> {
    worker: &'a InstanceId,
    fencing_token: Revision,
    revoking: bool,
    /// The shard of an instance loses its address when it is deleted.
    has_lost_address: bool,
}

impl<'a> Assignment<'a> {
    fn of(id: &ShardId, shard: Option<&'a Shard>) -> Option<Self> {
        let shard = shard?;
        Some(Self {
            worker: shard.holder.as_ref()?,
            fencing_token: shard.fencing_token,
            revoking: shard.is_revoking(),
            has_lost_address: shard.deleted && id.key().is_some(),
        })
    }
}

impl EventContext<'_> {
    /// Emits the events for a changed record. `address` is that of the shard's instance, and
    /// `has_moved` is true if the entry has changed it.
    pub fn emit(
        &self,
        change: &Changed,
        address: Option<Arc<Address>>,
        has_moved: bool,
        events: &mut Vec<Event>,
    ) {
        self.emit_handover(change, address.as_ref(), has_moved, events);
        let before = Assignment::of(&change.shard, change.before.as_ref());
        let now = Assignment::of(&change.shard, change.now.as_ref());
        if before == now && !has_moved {
            return;
        }
        if let Some(before) = before
            && now.as_ref().is_none_or(|now| now.worker != before.worker)
        {
            events.push(Event::AssignmentEnded {
                set: self.set.clone(),
                app: self.app_before.clone(),
                worker: before.worker.clone(),
                shard: change.shard.clone(),
                fencing_token: before.fencing_token,
                reason: failure(change, before.worker).unwrap_or_else(|| (self.why)(before.worker)),
                key_shards: self.key_shards,
            });
        }
        if let Some(Assignment { worker, fencing_token, revoking, .. }) = now {
            events.push(Event::AssignmentPut {
                set: self.set.clone(),
                app: self.app.clone(),
                worker: worker.clone(),
                shard: change.shard.clone(),
                fencing_token,
                revoking,
                address,
                key_shards: self.key_shards,
            });
        }
    }

    fn emit_handover(
        &self,
        change: &Changed,
        address: Option<&Arc<Address>>,
        has_moved: bool,
        events: &mut Vec<Event>,
    ) {
        let before = change.before.as_ref().and_then(Shard::incoming);
        let now = change.now.as_ref().and_then(Shard::incoming);
        if let Some((worker, incoming)) = before.filter(|_| before != now) {
            let holds = change.now.as_ref().is_some_and(|it| it.holder.as_ref() == Some(worker));
            let reason = if holds { Reason::HandedOver } else { Reason::HandoverCancelled };
            events.push(Event::HandoverEnded {
                set: self.set.clone(),
                app: self.app_before.clone(),
                worker: worker.clone(),
                shard: change.shard.clone(),
                fencing_token: incoming.fencing_token,
                reason: failure(change, worker).unwrap_or(reason),
            });
        }
        if let Some((worker, incoming)) = now.filter(|_| before != now || has_moved) {
            events.push(Event::HandoverPut {
                set: self.set.clone(),
                app: self.app.clone(),
                worker: worker.clone(),
                shard: change.shard.clone(),
                fencing_token: incoming.fencing_token,
                mode: incoming.mode,
                address: address.cloned(),
            });
        }
    }
}

/// Returns the failure of `worker` that the change records, if any.
fn failure(change: &Changed, worker: &InstanceId) -> Option<Reason> {
    let failures_before = change.before.as_ref()?.failures();
    let trouble = change.now.as_ref()?.trouble.as_ref()?;
    let is_new = trouble.worker == *worker && trouble.failures != failures_before;
    Some(Reason::Failed { error: trouble.error.clone().filter(|_| is_new)? })
}
