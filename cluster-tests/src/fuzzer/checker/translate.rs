//! Translates the commands, outcomes and records of `crates/registry/` into the model's types.

use std::collections::BTreeSet;

use roster_api::error::ApiError;
use roster_registry::access::Level;
use roster_registry::catalog::{Catalog, Host, State};
use roster_registry::command::{
    self, Acquisition, BatchItem, Command, Proposal, QueueExit, Rejection,
};
use roster_registry::kv::{Hold, KeyFilter, KeyOperation, KeyRange, Value};
use roster_registry::lock::{LockOwner, Mode};
use roster_registry::names::{InstanceKey, LockKey, LockKind};
use roster_registry::quota::Quota;
use roster_storage::raft_types::LogId;
use roster_wire::error::Code;

use crate::fuzzer::model::{
    Author, Condition, Entry, Found, IdempotentRequest, Key, KeyOptions, Lock, ModelResult, OnHost,
    Operation, Owner, Patch, Quotas, Record, Records, Register, Reply, Verb, Write,
    format_document, format_instance, format_key,
};

pub fn entry(id: LogId, proposal: &Proposal, command: &Command) -> Entry {
    let author = proposal.command.author().expect("it was applied");
    Entry {
        revision: id.index,
        term: id.committed_leader_id().term,
        time_ms: proposal.stamp.cluster_ms,
        author: author.map(|it| Author { name: it.name.to_string(), known_at: it.known_at.0 }),
        idempotency: command.request().map(|it| IdempotentRequest {
            key: format!("{:?} {}", it.key, it.part),
            digest: it.digest,
        }),
        call: if let Command::AcquireLock(c) = command { c.request_id } else { 0 },
        write: write(command),
        postponed: [].into(),
    }
}

pub fn write(command: &Command) -> Write {
    match command {
        Command::PutApp(c) => Write::PutApp {
            app: c.app.to_string(),
            min_available: c.policy.min_available.map(u64::from),
            condition: condition(c.condition),
        },
        Command::DeleteApp(c) => Write::DeleteApp {
            app: c.app.to_string(),
            cascade: c.cascade,
            condition: condition(c.condition),
        },
        Command::Register(c) => register(c),
        Command::Patch(c) => {
            let entries = c.metadata.entries.iter();
            Write::Patch(Patch {
                key: key(&c.key),
                incarnation: c.incarnation.map(|it| it.0),
                condition: condition(c.condition),
                health: c.health.as_ref().map(|it| it.status.as_str()),
                clears: c.metadata.clear,
                metadata: entries
                    .map(|(name, value)| (name.to_string(), value.as_deref().map(String::from)))
                    .collect(),
            })
        }
        Command::Deregister(c) => deregister(c),
        Command::Batch(c) => Write::Batch(Vec::from_iter(c.items.iter().map(|item| match item {
            BatchItem::Register(c) => register(c),
            BatchItem::Deregister(c) => deregister(c),
            BatchItem::Displace(c) => Write::Deregister {
                key: key(&c.key),
                incarnation: Some(c.incarnation.0),
                condition: Condition::Any,
            },
        }))),
        Command::PutOverride(c) => Write::PutOverride {
            key: key(&c.key),
            state: State::from(c.state).as_str(),
            expires_in_ms: c.expires_in_ms,
            force: c.force,
        },
        Command::ClearOverride(c) => Write::ClearOverride(key(&c.key)),
        Command::PutDocument(c) => Write::PutDocument {
            key: Key::new(&c.app, &c.name),
            value: c.value.to_string(),
            creates_app: c.create_app,
            condition: condition(c.condition),
        },
        Command::DeleteDocument(c) => Write::DeleteDocument {
            key: Key::new(&c.app, &c.name),
            condition: condition(c.condition),
        },
        Command::OpenSession(c) => {
            let host = c.host.as_ref().map(|host| OnHost {
                name: host.name.to_string(),
                address: host.address.to_string(),
                resumes: c.resumes.map(|it| it.0),
            });
            let options = c.options.as_ref().map(|it| KeyOptions {
                keeps_keys: it.keeps_keys,
                lock_delay_ms: it.lock_delay_ms,
                agent_on: it.host.as_ref().filter(|_| it.requires_agent).map(ToString::to_string),
            });
            Write::OpenSession { name: c.name.to_string(), ttl_ms: c.ttl_ms, host, options }
        }
        Command::Transact(c) => Write::Transact(c.operations.iter().map(operation).collect()),
        Command::DrainHost(c) => Write::DrainHost { host: c.host.to_string(), force: c.force },
        Command::TransferHost(c) => {
            Write::TransferHost { host: c.host.to_string(), owner: c.owner.to_string() }
        }
        Command::ResumeHost(c) => Write::ResumeHost(c.host.to_string()),
        Command::CloseSession(c) => Write::CloseSession(c.session.0),
        Command::AcquireLock(c) => Write::Acquire {
            lock: lock(&c.lock),
            by: owner(&c.by),
            is_shared: c.mode == Mode::Shared,
            waits: c.waits,
        },
        Command::LeaveQueue(c) => Write::Leave {
            lock: lock(&c.lock),
            by: owner(&c.by),
            call: c.last_request,
            releases: c.if_acquired,
        },
        Command::ReleaseLock(c) => Write::Release {
            lock: lock(&c.lock),
            token: c.fencing_token.0,
            by: c.by.as_ref().map(owner),
        },
        Command::BreakLock(c) => {
            Write::Break { lock: lock(&c.lock), token: c.fencing_token.map(|it| it.0) }
        }
        Command::Evict(c) => Write::Evict {
            term: c.term,
            sessions: c.sessions.iter().map(|it| (it.session.0, it.touched.0)).collect(),
        },
        Command::Suspect(c) => Write::Suspect {
            term: c.term,
            sessions: c
                .sessions
                .iter()
                .map(|it| (it.session.0, it.touched.0, it.suspect))
                .collect(),
        },
        Command::Tick => Write::Tick,
        Command::PutToken(c) => Write::PutToken {
            name: c.name.to_string(),
            has_grants: c.grants.require_for_all(Level::Join).is_ok(),
            quotas: Quotas {
                objects: c.quotas.get(&Quota::Objects).copied(),
                shard_sets: c.quotas.get(&Quota::ShardSets).copied(),
                has_few_bytes: c.quotas.contains_key(&Quota::Bytes),
            },
        },
        Command::DeleteToken(c) => {
            Write::DeleteToken { name: c.name.to_string(), delete_persistent: c.delete_persistent }
        }
        Command::PutShardSet(c) => {
            Write::PutShardSet { set: c.set.to_string(), workers: c.config.workers.to_string() }
        }
        Command::DeleteShardSet(c) => Write::DeleteShardSet(c.set.to_string()),
        _ => Write::Other,
    }
}

/// Returns [`Write::BeyondBytes`] in place of a write that was rejected for exceeding a byte quota.
/// Other writes are returned unchanged. Each write in a batch is handled separately.
pub fn within_bytes(write: &Write, result: &Result<command::Reply, Rejection>) -> Write {
    let replace = |write: &Write, rejection: Option<&Rejection>| match rejection {
        Some(Rejection::QuotaReached { token, quota: Quota::Bytes, .. }) if write.may_grow() => {
            let may_join = matches!(write, Write::Register(_) | Write::Patch(_));
            Write::BeyondBytes { token: token.to_string(), may_join }
        }
        Some(_) | None => write.clone(),
    };
    match (write, result) {
        (Write::Batch(items), Ok(command::Reply::Batch(each))) if items.len() == each.len() => {
            Write::Batch(
                items.iter().zip(each).map(|(item, it)| replace(item, it.as_ref().err())).collect(),
            )
        }
        _ => replace(write, result.as_ref().err()),
    }
}

/// Returns the instances that have an override with an expiry time.
pub fn with_expiring_override(catalog: &Catalog) -> BTreeSet<Key> {
    let keys = catalog.records().filter_map(|record| match record {
        roster_registry::catalog::Record::Override { key: it, value } => {
            value.expires_at_ms.map(|_| key(&it))
        }
        _ => None,
    });
    keys.collect()
}

/// Returns whether the response of a revision is still cached for its idempotency key.
pub fn has_cached_response(catalog: &Catalog, revision: u64) -> bool {
    use roster_registry::catalog::Record::CachedResponse;
    catalog.records().any(
        |it| matches!(it, CachedResponse { value, .. } if value.outcome.revision.0 == revision),
    )
}

fn register(c: &command::Register) -> Write {
    Write::Register(Register {
        key: key(&c.key),
        ip: c.profile.ip().parse().ok(),
        session: c.session.map(|it| it.0),
        ttl_ms: c.ttl_ms,
        takeover: c.takeover,
        creates_app: c.create_app.is_some(),
        condition: condition(c.condition),
        health: c.profile.health().status.as_str(),
        metadata: c.profile.metadata().map(|(name, value)| (name.into(), value.into())).collect(),
    })
}

fn deregister(c: &command::Deregister) -> Write {
    Write::Deregister {
        key: key(&c.key),
        incarnation: c.incarnation.map(|it| it.0),
        condition: condition(c.condition),
    }
}

fn operation(operation: &KeyOperation) -> Operation {
    let any = command::Condition::Any;
    let (verb, own_condition) = match operation {
        KeyOperation::Get(KeyRange::Key(_)) => (Verb::Get, any),
        KeyOperation::Get(KeyRange::Prefix(_)) => (Verb::GetPrefix, any),
        KeyOperation::Check { condition, .. } => (Verb::Check, *condition),
        KeyOperation::CheckHolder { session, .. } => (Verb::CheckHolder(session.0), any),
        KeyOperation::Put(put) => {
            let verb = match put.hold {
                Hold::Unchanged => Verb::Put(text(&put.value)),
                Hold::Acquire(session) => Verb::Acquire(session.0, text(&put.value)),
                Hold::Release(session) => Verb::Release(session.0, text(&put.value)),
            };
            (verb, put.condition)
        }
        KeyOperation::Delete { condition, .. } => (Verb::Delete, *condition),
        KeyOperation::DeletePrefix(_) => (Verb::DeletePrefix, any),
    };
    Operation { key: operation.range().start().into(), verb, condition: condition(own_condition) }
}

fn text(value: &Value) -> String {
    String::from_utf8_lossy(&value.0).into_owned()
}

fn key(key: &InstanceKey) -> Key {
    Key::new(&key.app, &key.id)
}

fn lock(key: &LockKey) -> Lock {
    Lock {
        kind: if key.kind == LockKind::Lock { "lock" } else { "election" },
        name: key.name.to_string(),
    }
}

fn owner(by: &LockOwner) -> Owner {
    Owner { session: by.session.0, name: by.owner.to_string() }
}

fn condition(condition: command::Condition) -> Condition {
    match condition {
        command::Condition::Any => Condition::Any,
        command::Condition::Absent => Condition::Absent,
        command::Condition::Unchanged(revision) => Condition::At(revision.0),
    }
}

pub fn result(result: &Result<command::Reply, Rejection>) -> ModelResult {
    use command::Reply as Own;
    let code = |rejection: &Rejection| ApiError::from(rejection.clone()).code().clone();
    if let Err(Rejection::OperationFailed { index, .. }) = result {
        return Ok(Reply::FailedAt(*index as usize));
    }
    Ok(match result.as_ref().map_err(code)? {
        Own::Transact(done) => {
            Reply::Found(Vec::from_iter(done.entries.iter().map(|(key, it)| Found {
                key: key.to_string(),
                revision: it.revision.0,
                value: text(&it.value),
            })))
        }
        Own::PutApp(put) | Own::PutDocument(put) => Reply::Put { created: put.created },
        Own::Register(it) => {
            Reply::Registered { created: it.created, incarnation: it.incarnation.0 }
        }
        Own::Patch(it) | Own::Deregister(it) => Reply::Changed { incarnation: it.0 },
        Own::Batch(each) => {
            Reply::Each(each.iter().map(|it| it.as_ref().err().map(code)).collect())
        }
        Own::OpenSession(it) => Reply::Opened(it.session.0),
        Own::AcquireLock(Acquisition::Holds { fencing_token })
        | Own::LeaveQueue(QueueExit::Holds { fencing_token }) => Reply::Holds(fencing_token.0),
        Own::AcquireLock(Acquisition::Waits) | Own::LeaveQueue(QueueExit::StillQueued) => {
            Reply::Waits
        }
        Own::AcquireLock(Acquisition::GivenUp) => return Err(Code::LockHeld),
        Own::LeaveQueue(QueueExit::NotQueued) => return Err(Code::StaleToken),
        _ => Reply::Done,
    })
}

/// Converts a node's catalogue to records that can be compared with the model's.
pub fn records(catalog: &Catalog) -> Records {
    let mut records = Records::new();
    for (name, app) in catalog.apps_after(None) {
        records.insert(Record::new("app", name, ""), String::new());
        for (id, live) in &app.instances {
            let state = catalog.state_of(&InstanceKey::new(name.clone(), id.clone())).as_str();
            let value = format_instance(
                live.incarnation.0,
                live.revision.0,
                state,
                live.profile.metadata(),
            );
            records.insert(Record::new("instance", name, id), value);
        }
        for (id, it) in &app.documents {
            records.insert(
                Record::new("document", name, id),
                format_document(it.revision.0, &it.value),
            );
        }
    }
    for key in catalog.all_locks_after(None) {
        for request in catalog.lock(key).into_iter().flat_map(|queue| queue.lock_requests()) {
            let owner = format!("{} {}", request.by.session.0, request.by.owner);
            let token = request.fencing_token.map(|it| it.0);
            records.insert(Record::new(lock(key).kind, &key.name, owner), format!("{token:?}"));
        }
    }
    for (key, it) in catalog.keys_after(&KeyFilter::all(KeyRange::Prefix("".into())), None) {
        let holder = it.holder.map(|holder| (holder.session.0, holder.fencing_token.0));
        let value = format_key(it.created.0, it.revision.0, holder, &text(&it.value));
        records.insert(Record::new("key", "", key), value);
    }
    for (id, it) in catalog.sessions() {
        let payer = it.token.as_ref().map(|name| name.as_str());
        let value = format!("{:?}", (it.ttl_ms(), it.touched.0, it.suspect, payer));
        records.insert(Record::new("session", "", id.0), value);
        if let Some(Host { name, .. }) = it.host() {
            let owner = catalog.host_owner(name).map(|owner| owner.as_str());
            let value = format!("{:?}", (owner, catalog.host_address(name)));
            records.insert(Record::new("host", "", name), value);
        }
    }
    records
}
