//! The key-value store: transactions, reads, and the keys of sessions that end.

use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use roster_probes::{limit, sometimes};

use super::apps::check;
use super::{ApplyResult, At, Catalog, Session, Timer};
use crate::command::{Rejection, Transact};
use crate::events::{Event, Reason};
use crate::kv::{
    Entry, Hold, Holder, KeyFilter, KeyOperation, KeyRange, LockDelay, PutKey, Transacted, Value,
};
use crate::limits::{TOMBSTONES_MAX, TRANSACTION_RESULT_BYTES_MAX};
use crate::names::{KeyName, Revision, SessionId};
use crate::quota::Usage;
use crate::records::{Record, kind};

/// The records of the key-value store, with their index.
#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    pub entries: OrdMap<KeyName, Arc<Entry>>,
    /// The revision at which each recently deleted key was deleted. With these, the state tells when
    /// any range of keys last changed.
    pub tombstones: OrdMap<KeyName, Revision>,
    /// The revision at which all tombstones were last dropped. Any key may have been deleted up to
    /// then.
    pub compacted: Option<Revision>,
    pub lock_delays: OrdMap<KeyName, LockDelay>,
    /// Derived: the keys that each session holds.
    pub held: OrdSet<(SessionId, KeyName)>,
}

impl Keys {
    pub fn records(&self) -> impl Iterator<Item = Record> + '_ {
        let entries = self.entries.iter();
        let entries =
            entries.map(|(key, value)| Record::Key { key: key.clone(), value: value.clone() });
        let tombstones = self.tombstones.iter();
        let tombstones =
            tombstones.map(|(key, &revision)| Record::Tombstone { key: key.clone(), revision });
        let lock_delays = self.lock_delays.iter();
        let lock_delays = lock_delays
            .map(|(key, value)| Record::LockDelay { key: key.clone(), value: value.clone() });
        entries
            .chain(self.compacted.map(Record::KeysCompacted))
            .chain(tombstones)
            .chain(lock_delays)
    }
}

/// The reply to a transaction, while it is being built.
#[derive(Default)]
struct Results {
    reply: Transacted,
    bytes: usize,
}

impl Results {
    fn push(&mut self, key: &KeyName, entry: Arc<Entry>) -> ApplyResult<()> {
        self.bytes += entry.response_bytes(key);
        if self.bytes > TRANSACTION_RESULT_BYTES_MAX {
            return Err(Rejection::ResultTooLarge { limit: TRANSACTION_RESULT_BYTES_MAX as u64 });
        }
        self.reply.entries.push((key.clone(), entry));
        Ok(())
    }

    fn push_without_value(&mut self, key: &KeyName, entry: &Entry) -> ApplyResult<()> {
        self.push(key, Arc::new(Entry { value: Value::default(), ..entry.clone() }))
    }
}

impl Catalog {
    /// Applies all operations of a transaction in order, or none of them (invariant S30).
    pub(super) fn transact(
        &mut self,
        at: At,
        c: Transact,
        events: &mut Vec<Event>,
    ) -> ApplyResult<Transacted> {
        // A single operation fails before it changes anything, so it needs no copy to return to.
        let before = (c.operations.len() > 1).then(|| (self.clone(), events.len()));
        let mut results = Results::default();
        for (index, operation) in (0..).zip(c.operations) {
            if let Err(why) = self.apply_operation(at, operation, &mut results, events) {
                if let Some((catalog, event_count)) = before {
                    sometimes!(events.len() > event_count, "a transaction was rolled back");
                    *self = catalog;
                    events.truncate(event_count);
                }
                return Err(Rejection::OperationFailed { index, why: Box::new(why) });
            }
        }
        Ok(results.reply)
    }

    /// Evaluates a transaction on a copy of the state. If it has no writes, that is all it takes.
    pub fn dry_run(&self, c: Transact) -> Result<Transacted, Rejection> {
        self.clone().transact(At::default(), c, &mut Vec::new())
    }

    fn apply_operation(
        &mut self,
        at: At,
        operation: KeyOperation,
        results: &mut Results,
        events: &mut Vec<Event>,
    ) -> ApplyResult<()> {
        match operation {
            KeyOperation::Get(KeyRange::Key(key)) => {
                let entry = self.key(&key).ok_or_else(|| Rejection::UnknownKey(key.clone()))?;
                results.push(&key, entry.clone())
            }
            KeyOperation::Get(range) => {
                let mut entries = within(&self.keys.entries, &range, None);
                entries.try_for_each(|(key, entry)| results.push(key, entry.clone()))
            }
            KeyOperation::Check { key, condition } => {
                let entry = self.key(&key);
                check(condition, entry.map(|it| it.revision), || {
                    Rejection::KeyExists(key.clone())
                })?;
                entry.map_or(Ok(()), |entry| results.push_without_value(&key, entry))
            }
            KeyOperation::CheckHolder { key, session } => {
                results.push_without_value(&key, self.key_held_by(&key, session)?)
            }
            KeyOperation::Put(put) => {
                let key = put.key.clone();
                let entry = self.put_key(at, put, events)?;
                results.push_without_value(&key, &entry)
            }
            KeyOperation::Delete { key, condition } => {
                if let Some(entry) = self.key(&key) {
                    check(condition, Some(entry.revision), || Rejection::KeyExists(key.clone()))?;
                    self.delete_key(at, key, &Reason::Deleted, events);
                    results.reply.deleted += 1;
                }
                Ok(())
            }
            KeyOperation::DeletePrefix(prefix) => {
                let range = KeyRange::Prefix(prefix);
                let keys = within(&self.keys.entries, &range, None).map(|(key, _)| key.clone());
                for key in Vec::from_iter(keys) {
                    self.delete_key(at, key, &Reason::Deleted, events);
                    results.reply.deleted += 1;
                }
                Ok(())
            }
        }
    }

    fn put_key(&mut self, at: At, put: PutKey, events: &mut Vec<Event>) -> ApplyResult<Arc<Entry>> {
        let PutKey { key, value, flags, condition, hold } = put;
        let old = self.key(&key);
        check(condition, old.map(|it| it.revision), || Rejection::KeyExists(key.clone()))?;
        let mut entry = Entry {
            value,
            flags,
            created: old.map_or(at.revision, |it| it.created),
            revision: at.revision,
            changed_at_ms: self.clock.wall_ms,
            holder: old.and_then(|it| it.holder),
            acquisitions: old.map_or(0, |it| it.acquisitions),
            token: self.touched.author.clone(),
        };
        match hold {
            Hold::Unchanged => {}
            Hold::Acquire(session) if entry.session() == Some(session) => {}
            Hold::Acquire(session) => {
                self.check_acquirable(&key, session)?;
                entry.holder = Some(Holder { session, fencing_token: at.revision });
                entry.acquisitions += 1;
                // As with a lock, the new holder gets a full TTL.
                if let Some(mut record) = self.session(session).cloned() {
                    record.touched = at.revision;
                    record.attachments += 1;
                    self.renew_session(at, session, record, events);
                }
            }
            Hold::Release(session) => {
                self.key_held_by(&key, session)?;
                self.detach_key_from(session);
                entry.holder = None;
            }
        }
        Ok(self.store_key(key, entry, events))
    }

    /// Checks that a session may become the holder of a key (invariants S17 and S31).
    fn check_acquirable(&self, key: &KeyName, session: SessionId) -> ApplyResult<()> {
        self.check_session_capacity(Some(session), None)?;
        if let Some(holder) = self.key(key).and_then(|entry| entry.holder) {
            return Err(Rejection::KeyHeld { key: key.clone(), holder });
        }
        if let Some(left_ms) = self.grace_left_ms() {
            sometimes!("a key was not acquired in the grace period");
            return Err(Rejection::KeyInGracePeriod { key: key.clone(), left_ms });
        }
        let until_ms = self.keys.lock_delays.get(key).map_or(0, |delay| delay.until_ms);
        let left_ms = until_ms.saturating_sub(self.clock.cluster_ms);
        if left_ms > 0 {
            sometimes!("a key was not acquired during its lock delay");
            return Err(Rejection::KeyInLockDelay { key: key.clone(), left_ms });
        }
        Ok(())
    }

    fn key_held_by(&self, key: &KeyName, session: SessionId) -> ApplyResult<&Arc<Entry>> {
        let entry = self.key(key).filter(|entry| entry.session() == Some(session));
        entry.ok_or_else(|| Rejection::KeyNotHeld(key.clone()))
    }

    fn detach_key_from(&mut self, session: SessionId) {
        if let Some(mut record) = self.session(session).cloned() {
            record.attachments -= 1;
            self.insert_session(session, record);
        }
    }

    fn store_key(&mut self, key: KeyName, entry: Entry, events: &mut Vec<Event>) -> Arc<Entry> {
        let entry = Arc::new(entry);
        self.set_tombstone(&key, None);
        self.set_key(&key, Some(entry.clone()));
        events.push(Event::KeyPut { key, entry: entry.clone() });
        entry
    }

    fn delete_key(&mut self, at: At, key: KeyName, reason: &Reason, events: &mut Vec<Event>) {
        if let Some(session) = self.set_key(&key, None).and_then(|old| old.session()) {
            self.detach_key_from(session);
        }
        self.set_tombstone(&key, Some(at.revision));
        if self.keys.tombstones.len() > limit!(TOMBSTONES_MAX) {
            sometimes!("the tombstones of keys were dropped");
            for key in self.keys.tombstones.clone().keys() {
                self.set_tombstone(key, None);
            }
            self.set_keys_compacted(at.revision);
        }
        events.push(Event::KeyDeleted { key, reason: reason.clone() });
    }

    /// Takes from a session each key for which `ends` returns true. The keys are deleted, unless the
    /// session's options say otherwise.
    pub(super) fn end_held_keys(
        &mut self,
        at: At,
        session: SessionId,
        ends: impl Fn(&KeyName) -> bool,
        reason: &Reason,
        events: &mut Vec<Event>,
    ) {
        let options = self.session(session).and_then(Session::options);
        let keeps_keys = options.is_some_and(|it| it.keeps_keys);
        let lock_delay_ms = options.map_or(0, |it| it.lock_delay_ms);
        let token = self.session(session).and_then(|it| it.token.clone());
        let delay = LockDelay { until_ms: self.clock.cluster_ms + lock_delay_ms, token };
        let keys = Vec::from_iter(self.keys_held_by(session).filter(|key| ends(key)).cloned());
        for key in keys {
            sometimes!("a session lost a key that it held");
            if lock_delay_ms > 0 {
                self.set_lock_delay(&key, Some(delay.clone()));
            }
            match self.key(&key).filter(|_| keeps_keys) {
                Some(held) => {
                    let released = Entry {
                        holder: None,
                        revision: at.revision,
                        changed_at_ms: self.clock.wall_ms,
                        ..Entry::clone(held)
                    };
                    self.detach_key_from(session);
                    self.store_key(key, released, events);
                }
                None => self.delete_key(at, key, reason, events),
            }
        }
    }

    // Low-level writes. Like those in `store.rs`, they keep the derived data consistent, and return
    // the previous value.

    pub(super) fn set_key(
        &mut self,
        key: &KeyName,
        entry: Option<Arc<Entry>>,
    ) -> Option<Arc<Entry>> {
        let old = replace(&mut self.keys.entries, key, entry.clone());
        if let Some(old) = &old {
            self.hash.subtract(kind::KEY, key, old);
            self.charge(old.token.as_ref(), Usage::of_key(key, old), Usage::default());
            if let Some(session) = old.session() {
                self.keys.held.remove(&(session, key.clone()));
            }
        }
        if let Some(entry) = &entry {
            self.hash.add(kind::KEY, key, entry);
            self.charge(entry.token.as_ref(), Usage::default(), Usage::of_key(key, entry));
            self.keys.held.extend(entry.session().map(|session| (session, key.clone())));
        }
        old
    }

    pub(super) fn set_tombstone(
        &mut self,
        key: &KeyName,
        revision: Option<Revision>,
    ) -> Option<Revision> {
        let old = replace(&mut self.keys.tombstones, key, revision);
        self.hash.change(kind::TOMBSTONE, key, old, revision);
        old
    }

    pub(super) fn set_keys_compacted(&mut self, revision: Revision) -> Option<Revision> {
        let old = self.keys.compacted.replace(revision);
        self.hash.change(kind::KEYS_COMPACTED, &(), old, Some(revision));
        old
    }

    pub(super) fn set_lock_delay(
        &mut self,
        key: &KeyName,
        delay: Option<LockDelay>,
    ) -> Option<LockDelay> {
        let old = self.keys.lock_delays.get(key).cloned();
        self.hash.change(kind::LOCK_DELAY, key, old.as_ref(), delay.as_ref());
        if let Some(old) = &old {
            self.charge(old.token.as_ref(), Usage::of_lock_delay(key), Usage::default());
        }
        if let Some(delay) = &delay {
            self.charge(delay.token.as_ref(), Usage::default(), Usage::of_lock_delay(key));
        }
        let until_ms = |delay: &Option<LockDelay>| delay.as_ref().map(|it| it.until_ms);
        self.move_timer(until_ms(&old), until_ms(&delay), || Timer::LockDelay(key.clone()));
        replace(&mut self.keys.lock_delays, key, delay)
    }

    // Read-only methods.

    pub fn key(&self, key: &KeyName) -> Option<&Arc<Entry>> {
        self.keys.entries.get(key)
    }

    pub fn key_count(&self) -> usize {
        self.keys.entries.len()
    }

    /// Returns the keys that a filter selects, in byte order, starting after `after`.
    pub fn keys_after<'a>(
        &'a self,
        filter: &'a KeyFilter,
        after: Option<&'a KeyName>,
    ) -> impl Iterator<Item = (&'a KeyName, &'a Arc<Entry>)> {
        within(&self.keys.entries, &filter.range, after).filter(|(key, _)| filter.matches(key))
    }

    /// Returns whether a range has more than `count` keys and tombstones. Listing it, or calling
    /// [`Self::keys_changed`], takes time in proportion to that number.
    pub fn has_more_keys_than(&self, count: usize, range: &KeyRange) -> bool {
        let keys = within(&self.keys.entries, range, None).map(|(key, _)| key);
        let deleted = within(&self.keys.tombstones, range, None).map(|(key, _)| key);
        keys.chain(deleted).nth(count).is_some()
    }

    /// Returns a revision since which the selected keys have not changed. It rises whenever one of
    /// them is written or deleted, and otherwise only when the tombstones are dropped.
    ///
    /// For a single key that exists, this is always its [`Entry::revision`].
    pub fn keys_changed(&self, filter: &KeyFilter) -> Revision {
        if let KeyRange::Key(key) = &filter.range
            && let Some(entry) = self.key(key)
        {
            return entry.revision;
        }
        let written = self.keys_after(filter, None).map(|(_, entry)| entry.revision);
        let deleted = within(&self.keys.tombstones, &filter.range, None);
        let deleted = deleted.filter(|(key, _)| filter.matches(key)).map(|(_, revision)| *revision);
        let oldest = self.keys.compacted.unwrap_or(self.clock.began_after);
        written.chain(deleted).fold(oldest, Revision::max)
    }

    /// Returns the keys that a session holds, in byte order.
    pub fn keys_held_by(&self, session: SessionId) -> impl Iterator<Item = &KeyName> {
        let held = self.keys.held.range((session, KeyName::lowest())..);
        held.take_while(move |(holder, _)| *holder == session).map(|(_, key)| key)
    }
}

/// Returns the items of `map` that are in `range`, starting after `after`.
fn within<'a, V>(
    map: &'a OrdMap<KeyName, V>,
    range: &'a KeyRange,
    after: Option<&'a KeyName>,
) -> impl Iterator<Item = (&'a KeyName, &'a V)> {
    let from = match after.map(KeyName::as_str) {
        Some(after) if after >= range.start() => Excluded(after),
        Some(_) | None => Included(range.start()),
    };
    map.range::<_, str>((from, Unbounded)).take_while(|(key, _)| range.contains(key.as_str()))
}

/// Inserts or removes a value, and returns the previous one.
fn replace<V: Clone>(map: &mut OrdMap<KeyName, V>, key: &KeyName, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        // Removing copies the path to the key even if the key is absent.
        None if map.contains_key(key) => map.remove(key),
        None => None,
    }
}
