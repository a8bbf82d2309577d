//! Models the key-value store: transactions (invariant S30), the holders of keys (S31), and sessions
//! that depend on an agent (S32).

use std::collections::BTreeSet;

use super::{Condition, Model, Payer, Reply};

#[derive(Clone, Debug)]
pub struct StoredKey {
    pub revision: u64,
    /// The holder's session and fencing token.
    pub holder: Option<(u64, u64)>,
    pub(super) created: u64,
    pub(super) value: String,
    pub(super) payer: Payer,
}

/// The options of a session that was opened through Consul's API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyOptions {
    pub keeps_keys: bool,
    pub lock_delay_ms: u64,
    /// The host on which the session's token must run an agent.
    pub agent_on: Option<String>,
}

/// An operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// A key, or a prefix.
    pub key: String,
    pub verb: Verb,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    Get,
    GetPrefix,
    Check,
    CheckHolder(u64),
    Put(String),
    Acquire(u64, String),
    Release(u64, String),
    Delete,
    DeletePrefix,
}

/// A key in the response to a transaction. The value is empty unless the operation reads it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub key: String,
    pub revision: u64,
    pub value: String,
}

impl Verb {
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Get | Self::GetPrefix | Self::Check | Self::CheckHolder(_))
    }
}

impl Model {
    pub(super) fn transact(&mut self, operations: &[Operation], author: &Payer) -> Reply {
        let mut after = self.clone();
        let mut found = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            match after.operate(operation, author) {
                Some(more) => found.extend(more),
                None => return Reply::FailedAt(index),
            }
        }
        *self = after;
        Reply::Found(found)
    }

    /// Returns what a transaction would respond if it were the next write.
    pub fn dry_run(&self, operations: &[Operation]) -> Reply {
        Self { revision: self.revision + 1, ..self.clone() }.transact(operations, &None)
    }

    /// Returns the operations with 0 in place of each session that does not exist, as a node may have
    /// proposed them.
    pub fn without_ended_sessions(&self, operations: &[Operation]) -> Vec<Operation> {
        let mut operations = operations.to_vec();
        for Operation { verb, .. } in &mut operations {
            if let Verb::CheckHolder(session)
            | Verb::Acquire(session, _)
            | Verb::Release(session, _) = verb
                && !self.sessions.contains_key(session)
            {
                *session = 0;
            }
        }
        operations
    }

    /// Applies an operation. Returns `None` if it fails.
    fn operate(&mut self, operation: &Operation, author: &Payer) -> Option<Vec<Found>> {
        let Operation { key, verb, condition } = operation;
        let old = self.keys.get(key).cloned();
        let holder = old.as_ref().and_then(|it| it.holder);
        let is_holder = |session: &u64| holder.is_some_and(|(it, _)| it == *session);
        let is_no_op = old.is_none() && *verb == Verb::Delete;
        if !is_no_op && !condition.holds(old.as_ref().map(|it| it.revision)) {
            return None;
        }
        let (value, holder) = match verb {
            Verb::Get => return old.map(|_| self.found(|it| it == key, true)),
            Verb::GetPrefix => return Some(self.found(|it| it.starts_with(key), true)),
            Verb::Check => return Some(self.found(|it| it == key, false)),
            Verb::CheckHolder(session) => {
                return is_holder(session).then(|| self.found(|it| it == key, false));
            }
            Verb::Delete | Verb::DeletePrefix => {
                let is_prefix = *verb == Verb::DeletePrefix;
                super::retain(&mut self.keys, |it, _| {
                    it != key && !(is_prefix && it.starts_with(key))
                });
                return Some(Vec::new());
            }
            Verb::Put(value) => (value, holder),
            Verb::Acquire(session, value) if is_holder(session) => (value, holder),
            Verb::Acquire(session, value) => {
                self.may_attach(*session, false, author).ok()?;
                let is_delayed =
                    self.lock_delays.get(key).is_some_and(|(until, _)| *until > self.time_ms);
                if holder.is_some() || is_delayed || self.grace_until_ms.is_some() {
                    return None;
                }
                self.touch(*session);
                (value, Some((*session, self.revision)))
            }
            Verb::Release(session, value) => is_holder(session).then_some((value, None))?,
        };
        let revision = self.revision;
        let created = old.map_or(revision, |it| it.created);
        let new =
            StoredKey { revision, holder, created, value: value.clone(), payer: author.clone() };
        self.keys.insert(key.clone(), new);
        Some(self.found(|it| it == key, false))
    }

    fn found(&self, is_wanted: impl Fn(&String) -> bool, has_values: bool) -> Vec<Found> {
        let found = |(key, it): (&String, &StoredKey)| Found {
            key: key.clone(),
            revision: it.revision,
            value: if has_values { it.value.clone() } else { String::new() },
        };
        self.keys.iter().filter(|(key, _)| is_wanted(key)).map(found).collect()
    }

    /// Returns the number of keys that a transaction would add to those that `author` pays for.
    pub(super) fn keys_gained(&self, operations: &[Operation], author: &Payer) -> u64 {
        let puts = operations
            .iter()
            .filter(|it| matches!(it.verb, Verb::Put(_) | Verb::Acquire(..) | Verb::Release(..)));
        let is_new = |key: &&String| self.keys.get(*key).is_none_or(|it| it.payer != *author);
        BTreeSet::from_iter(puts.map(|it| &it.key).filter(is_new)).len() as u64
    }

    pub(super) fn key_holders(&self) -> impl Iterator<Item = u64> {
        self.keys.values().filter_map(|it| it.holder).map(|(session, _)| session)
    }

    /// Releases or deletes the keys that a session holds, and starts their lock delay.
    pub(super) fn take_keys_from(&mut self, session: u64) {
        let options = self.sessions.get(&session).and_then(|it| it.options.clone());
        for (key, it) in self.keys.clone() {
            if it.holder.is_none_or(|(holder, _)| holder != session) {
                continue;
            }
            self.keys.remove(&key);
            let Some(options) = &options else { continue };
            if options.lock_delay_ms > 0 {
                let delay = (self.time_ms + options.lock_delay_ms, self.payer_of(session));
                self.lock_delays.insert(key.clone(), delay);
            }
            if options.keeps_keys {
                self.keys.insert(key, StoredKey { holder: None, revision: self.revision, ..it });
            }
        }
    }

    /// Returns the keys of a cluster that is restored from a backup of this state.
    pub(super) fn restored_keys(&self, revision: u64) -> impl Iterator<Item = (String, StoredKey)> {
        let keeps_keys =
            |(session, _)| self.sessions[&session].options.as_ref().is_some_and(|it| it.keeps_keys);
        let kept = self.keys.iter().filter(move |(_, it)| it.holder.is_none_or(keeps_keys));
        kept.map(move |(key, it)| {
            (key.clone(), StoredKey { revision, created: revision, holder: None, ..it.clone() })
        })
    }

    pub(super) fn lacks_agent(&self, options: Option<&KeyOptions>, payer: &Payer) -> bool {
        options.and_then(|it| it.agent_on.as_ref()).is_some_and(|host| {
            !self.agents_on(host).any(|(agent, _)| agent.payer == *payer && !agent.is_suspect)
        })
    }

    pub(super) fn end_sessions_without_agent(&mut self) {
        for (number, session) in &self.sessions.clone() {
            if self.lacks_agent(session.options.as_ref(), &session.payer) {
                self.end_session(*number);
            }
        }
    }
}
