//! Backup and restore: the state that is written to a backup, and the state of a new cluster that
//! starts from a backup.
//!
//! Clients of the earlier cluster may still be running, and the backup may be outdated: instances
//! and locks may have changed hands since it was made. So a restore renumbers everything. The
//! revisions, session ids and fencing tokens that clients remember are invalid in the new cluster,
//! which forces clients to fetch the current state (invariant S15).
//!
//! A client that cannot reach the new cluster keeps relying on its locks and shards until its lease
//! expires. The new cluster therefore starts with a *grace period*, during which it grants no locks
//! or shards (invariant S17).

use std::sync::Arc;

use imbl::OrdMap;
use roster_probes::sometimes;
use serde::{Deserialize, Serialize};

use super::{
    AppRecord, Catalog, CatalogBuilder, Clock, Document, HashedRecords, Inconsistent, Instance,
    Override, Record, Session, ShardSetRecord, StateHash,
};
use crate::access::{SessionKey, Token};
use crate::command::Reply;
use crate::kv::Entry;
use crate::limits::GRACE_MS_MIN;
use crate::names::{Incarnation, Revision, SessionId};
use crate::ring::Ring;
use crate::shards::Shard;

impl Catalog {
    /// Returns the state to write to a backup. It omits the key that signs session ids, which is
    /// the only secret in the state.
    pub fn for_backup(&self) -> Self {
        let mut catalog = self.clone();
        catalog.remove_session_key();
        catalog
    }

    /// Returns whether an instance comes from a backup and has not registered again since the
    /// restore. Always false for a persistent instance, which has no process that could register
    /// again.
    pub fn is_restored(&self, instance: &Instance) -> bool {
        instance.incarnation == Incarnation::from(self.clock.began_after)
            && !self.session(instance.session).is_some_and(Session::is_persistent)
    }

    /// Returns the remaining time of the grace period that follows a restore, in milliseconds as of
    /// the last applied command. Returns `None` if the grace period has ended.
    pub fn grace_left_ms(&self) -> Option<u64> {
        Some(self.clock.grace_until_ms?.saturating_sub(self.clock.cluster_ms))
    }

    /// Ends the grace period after a restore, if the period has elapsed. No locks are granted
    /// during that period, so any lock with waiters is granted now.
    ///
    /// A lock's fencing token is the revision of the log entry that grants the lock. A lock must
    /// never be granted twice with the same token. The grace period is therefore ended by a
    /// dedicated log entry rather than by a timer.
    pub(super) fn end_grace_if_over(&mut self) -> Reply {
        if self.grace_left_ms() == Some(0) {
            sometimes!("a grace period ended");
            self.clock.grace_until_ms = None;
            self.touched.locks.extend(self.locks.keys().cloned());
        }
        Reply::Done
    }

    /// Returns the longest TTL among the workers of all shard sets, in milliseconds.
    fn longest_worker_ttl_ms(&self) -> Option<u64> {
        let apps = self.shard_sets.values().filter_map(|set| self.app(&set.record.config.workers));
        let workers = apps.flat_map(|app| app.instances.values());
        workers.filter_map(|worker| self.session(worker.session)).map(Session::ttl_ms).max()
    }
}

/// The parameters of a restore. Together with the backup they determine the new cluster's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// The starting revision of the new cluster. All restored records get this revision. New
    /// revisions and session ids count up from it.
    pub began_after: Revision,
    pub session_key: SessionKey,
    /// True if the new cluster keeps the access tokens stored in the backup.
    pub keeps_tokens: bool,
    /// Length of the grace period in milliseconds. During this period after the restore, no lock,
    /// election or shard is granted.
    ///
    /// Defaults to the longest TTL of any worker, lock holder, lock waiter or key holder in the
    /// backup. The default is never shorter than [`GRACE_MS_MIN`].
    pub grace_ms: Option<u64>,
}

/// Builds the state of a new cluster from the records of a backup.
///
/// Restored instances remain until their processes register again or their TTL expires. The
/// following are not restored: shard assignments, locks, elections, sessions without instances,
/// responses cached for idempotency keys, and the state of self-preservation. A held key is treated
/// as if its session had ended.
///
/// Every node of the new cluster runs the restorer when it loads the first snapshot. So, like
/// [`Catalog::apply`], it must produce the same state from the same records in all later versions,
/// or the nodes would diverge.
#[derive(Debug)]
pub struct Restorer {
    restore: Restore,
    builder: CatalogBuilder,
    /// The hash of the backup's records so far.
    backup_hash: StateHash,
    /// The backup's `Clock` record, which also stores the number of sessions. That number is known
    /// only at the end, so the record is held back until [`Self::finish`]. The sessions are held
    /// back too, because each one stores its number of instances.
    clock: Clock,
    sessions: Vec<(SessionId, Session)>,
    /// The longest TTL seen so far among sessions that hold a key, or hold or wait for a lock, in
    /// milliseconds.
    longest_lock_ttl_ms: u64,
}

impl Restorer {
    pub fn new(restore: Restore) -> Self {
        Self {
            restore,
            builder: CatalogBuilder::default(),
            backup_hash: StateHash::default(),
            clock: Clock::default(),
            sessions: Vec::new(),
            longest_lock_ttl_ms: 0,
        }
    }

    /// Adds the next records of the backup.
    ///
    /// # Errors
    /// Fails if the records contradict each other.
    pub fn add_all(&mut self, hashed: HashedRecords) -> Result<(), Inconsistent> {
        self.backup_hash.add_hash(hashed.hash);
        let records = hashed.records.into_iter().filter_map(|record| self.renumber(record));
        let records = HashedRecords::new(records.collect());
        self.builder.add_all(records)
    }

    /// Returns the state hash of the backup. Call this after all its records have been added.
    pub fn backup_hash(&self) -> u64 {
        self.backup_hash.with_clock(&self.clock)
    }

    /// Returns the restored state. To detect missing records, call [`Catalog::verify_records`].
    ///
    /// # Errors
    /// Fails if the backup's sessions are out of order.
    pub fn finish(mut self) -> Result<Catalog, Inconsistent> {
        let Restore { began_after, session_key, grace_ms, .. } = self.restore;
        let last_session = began_after.0 + self.sessions.len() as u64;
        for (id, (_, value)) in (began_after.0 + 1..).map(SessionId).zip(self.sessions) {
            if value.attachments > 0 {
                self.builder.add(Record::Session { id, value: value.with_options(None) })?;
            }
        }
        self.builder.add(Record::Clock(Clock { last_session, began_after, ..self.clock }))?;
        self.builder.add(Record::SessionKey(session_key))?;
        let mut catalog = self.builder.finish();
        let grace_ms = grace_ms.unwrap_or_else(|| {
            let ttl_ms = catalog.longest_worker_ttl_ms().unwrap_or(0).max(self.longest_lock_ttl_ms);
            let earlier_grace_ms = catalog.grace_left_ms().unwrap_or(0);
            sometimes!(ttl_ms > GRACE_MS_MIN, "a lease in a backup lengthened the grace period");
            ttl_ms.max(earlier_grace_ms).max(GRACE_MS_MIN)
        });
        catalog.clock.grace_until_ms =
            (grace_ms > 0).then(|| self.clock.cluster_ms.saturating_add(grace_ms));
        Ok(catalog)
    }

    /// Returns the position in `sessions` of the session that had the id `former` in the backup.
    fn position(&self, former: SessionId) -> Option<usize> {
        self.sessions.binary_search_by_key(&former, |(id, _)| *id).ok()
    }

    /// Increments a session's instance count and returns the session's new id. `former` is the id
    /// that the session has in the backup. Returns `None` if the backup has no such session.
    fn attach(&mut self, former: SessionId) -> Option<SessionId> {
        let at = self.position(former)?;
        let attachments = &mut self.sessions[at].1.attachments;
        *attachments = attachments.saturating_add(1);
        Some(SessionId(self.restore.began_after.0 + 1 + at as u64))
    }

    /// Rewrites a record to use the new cluster's revisions, session ids and fencing tokens.
    /// Returns `None` if the record is not restored, or if [`Self::finish`] adds it later.
    fn renumber(&mut self, record: Record) -> Option<Record> {
        let revision = self.restore.began_after;
        Some(match record {
            Record::Clock(clock) => {
                self.clock = clock;
                return None;
            }
            Record::Session { id, mut value } => {
                value.attachments = 0;
                value.suspect = false;
                value.touched = revision;
                self.sessions.push((id, value));
                return None;
            }
            Record::App { app, value } => {
                let had_documents = value.documents_changed > Revision(0);
                let value = AppRecord {
                    revision,
                    members_changed: revision,
                    documents_changed: if had_documents { revision } else { Revision(0) },
                    ..value
                };
                Record::App { app, value }
            }
            Record::Instance { key, mut value } => {
                let instance = Arc::make_mut(&mut value);
                // If the session is missing from the backup, keep the old id.
                // `Catalog::verify_records` then reports the inconsistency.
                instance.session = self.attach(instance.session).unwrap_or(instance.session);
                instance.incarnation = revision.into();
                instance.revision = revision;
                Record::Instance { key, value }
            }
            Record::Document { app, name, value } => {
                let value = Arc::new(Document { revision, ..Document::clone(&value) });
                Record::Document { app, name, value }
            }
            Record::Override { key, value } => {
                Record::Override { key, value: Override { revision, ..value } }
            }
            Record::Ring { app, value } => {
                let mut ring = Ring::clone(&value);
                ring.set_epoch(revision);
                Record::Ring { app, value: Arc::new(ring) }
            }
            Record::ShardSet { set, value } => {
                let failing_workers = OrdMap::new();
                let value = ShardSetRecord { revision, epoch: revision, failing_workers, ..value };
                Record::ShardSet { set, value }
            }
            Record::Shard { value, .. } if value.deleted => return None,
            // The shard may have gone to another worker after the backup.
            Record::Shard { set, shard, value: Shard { cost, zone, .. } } => {
                Record::Shard { set, shard, value: Shard { cost, zone, ..Shard::default() } }
            }
            Record::LockRequest { value, .. } => {
                let ttl_ms = self.sessions[self.position(value.by.session)?].1.ttl_ms();
                sometimes!("a backup had a request for a lock");
                self.longest_lock_ttl_ms = self.longest_lock_ttl_ms.max(ttl_ms);
                return None;
            }
            Record::EvictionOverride { scope, value } => {
                Record::EvictionOverride { scope, value: Override { revision, ..value } }
            }
            Record::HostDrain { host, value } => {
                Record::HostDrain { host, value: Override { revision, ..value } }
            }
            Record::Host(value) => Record::Host(value),
            Record::Key { key, value } => {
                if let Some(holder) = value.session() {
                    let session = &self.sessions[self.position(holder)?].1;
                    sometimes!("a backup had a held key");
                    self.longest_lock_ttl_ms = self.longest_lock_ttl_ms.max(session.ttl_ms());
                    session.options().filter(|options| options.keeps_keys)?;
                }
                let value =
                    Entry { created: revision, revision, holder: None, ..Entry::clone(&value) };
                Record::Key { key, value: Arc::new(value) }
            }
            Record::LockDelay { key, value } => Record::LockDelay { key, value },
            Record::Token { .. } if !self.restore.keeps_tokens => return None,
            Record::Token { name, value } => {
                let value = Token { revision, restricted_at: revision, ..Token::clone(&value) };
                Record::Token { name, value: Arc::new(value) }
            }
            Record::LockQueue { .. }
            | Record::Tombstone { .. }
            | Record::KeysCompacted(_)
            | Record::CachedResponse { .. }
            | Record::HashMark { .. }
            | Record::SelfPreservation { .. }
            | Record::SessionKey(_) => return None,
        })
    }
}
