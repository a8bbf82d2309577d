//! Generates random commands over a few names: two apps, three ids, two documents, two shard sets,
//! three locks, a few sessions and keys.
//!
//! Some commands have an effect only if a value in them matches the state: a session id, the
//! revision of a session's last renewal, an instance's incarnation number, or a fencing token.
//! These values are filled in from the state just before the command is applied, and usually match.

use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use roster_registry::access::{Digest, Grants, SessionKey};
use roster_registry::catalog::{At, Catalog, HashedRecords, Restore, Restorer};
use roster_registry::command::{
    AcquireLock, AppPolicy, Batch, BatchItem, BreakLock, CLUSTER_VERSION, ClearEvictionOverride,
    ClearOverride, CloseSession, Command, CompactRing, Condition, CoveredApps, DeleteApp,
    DeleteDocument, DeleteRing, DeleteShardSet, DeleteToken, Deregister, EncodedCommand, Evict,
    Eviction, KEYS_SINCE, LeaveQueue, MetadataPatch, MoveShards, OpenSession, OverrideState, Patch,
    Profile, PutApp, PutDocument, PutEvictionOverride, PutOverride, PutRing, PutShardSet, PutToken,
    RaiseClusterVersion, ReadyShards, Rebalance, Register, Release, ReleaseLock, ReleasedBy,
    Request, RetryShards, SHARD_SETTINGS_SINCE, SelfPreservationChange, SelfPreservationEnd,
    SessionOptions, SetCosts, SetSelfPreservation, SetVoters, ShardSetConfig, Stamp, StaticShards,
    Suspect, SuspectChange, Transact,
};
use roster_registry::eviction::{EvictionMode, Scope};
use roster_registry::health::{Health, HealthStatus};
use roster_registry::instance_profile::PackedProfile;
use roster_registry::kv::{Hold, KeyOperation, KeyRange, PutKey, Value};
use roster_registry::limits::IDEMPOTENCY_MS;
use roster_registry::lock::{LockOwner, LockRequest, Mode};
use roster_registry::names::{
    AppName, DocumentName, Incarnation, InstanceId, InstanceKey, KeyName, LockKey, LockKind,
    Revision, SessionId, ShardId, ShardSetName, TokenName,
};
use roster_registry::quota::Quotas;
use roster_registry::shards::scaling::ScalingPolicy;
use roster_registry::shards::{Cost, CostSource, HandoverMode, Settings, Shard};
use smol_str::SmolStr;

const APPS: [&str; 2] = ["pay", "pay/eu"];
const IDS: [&str; 3] = [" ", "a", "b"];
const SETS: [&str; 2] = ["S", "T"];
pub const KEYS: [&str; 4] = ["a", "a/x", "a/y", "b"];

/// A randomly generated log entry. [`World::step`] turns it into a command by filling in values
/// from the current state.
#[derive(Clone, Debug)]
pub struct Action {
    kind: Kind,
    /// Milliseconds by which cluster time advances from the previous entry.
    pass_ms: u64,
    /// Milliseconds by which the test `clocks_never_go_back` moves the entry's timestamp back.
    /// Other tests ignore this field.
    pub back_ms: u64,
    new_term: bool,
}

#[derive(Clone, Debug)]
enum Kind {
    PutApp {
        app: AppName,
        policy: AppPolicy,
        condition: Pick,
    },
    DeleteApp {
        app: AppName,
        cascade: bool,
        condition: Pick,
    },
    Item(Item),
    Patch {
        key: InstanceKey,
        incarnation: Pick,
        weight: u16,
        clear: bool,
        condition: Pick,
    },
    PutOverride {
        key: InstanceKey,
        expires_in_ms: Option<u64>,
    },
    ClearOverride {
        key: InstanceKey,
    },
    PutDocument {
        app: AppName,
        name: DocumentName,
        bytes: usize,
        create_app: bool,
        condition: Pick,
    },
    DeleteDocument {
        app: AppName,
        name: DocumentName,
        condition: Pick,
    },
    PutRing {
        app: AppName,
        seed: u64,
        replicas: u8,
        condition: Pick,
    },
    DeleteRing {
        app: AppName,
        condition: Pick,
    },
    CompactRing {
        app: AppName,
        condition: Pick,
    },
    PutShardSet {
        set: ShardSetName,
        config: ShardSetConfig,
        condition: Pick,
    },
    DeleteShardSet {
        set: ShardSetName,
        condition: Pick,
    },
    Release {
        set: ShardSetName,
        /// Selects the worker that releases the shards. With `Pick::None`, an operator does.
        worker: Pick,
        /// If true, selects only shards that their holder must release: moving or deleted ones.
        waiting: bool,
        shards: Vec<(u8, Pick)>,
    },
    /// Does something with the `n`th of the shards for which it makes sense.
    OnShard {
        set: ShardSetName,
        n: u8,
        action: ShardAction,
    },
    Rebalance {
        sets: Vec<ShardSetName>,
    },
    Open {
        request: Option<Request>,
    },
    Close {
        session: Pick,
    },
    Batch {
        items: Vec<Item>,
        request: Option<Request>,
    },
    LockRequest {
        lock: LockKey,
        session: Pick,
        owner: SmolStr,
        mode: Mode,
        value: &'static str,
        waits: bool,
    },
    Withdraw {
        lock: LockKey,
        lock_request: Pick,
        last_request: Pick,
        if_acquired: bool,
    },
    ReleaseLock {
        lock: LockKey,
        fencing_token: Pick,
        by: Pick,
        request: Option<Request>,
    },
    BreakLock {
        lock: LockKey,
        fencing_token: Pick,
    },
    Evict {
        sessions: Vec<(Pick, bool)>,
        term_moved: bool,
    },
    Tick,
    Suspect {
        sessions: Vec<(Pick, bool)>,
        suspect: bool,
        term_moved: bool,
    },
    SelfPreservation {
        scope: Scope,
        change: SelfPreservationChange,
        term_moved: bool,
    },
    PutEvictionOverride {
        scope: Scope,
        expires_in_ms: Option<u64>,
    },
    ClearEvictionOverride {
        scope: Scope,
    },
    Token {
        name: TokenName,
        grant: &'static str,
        secret: Option<u8>,
        expires_in_ms: Option<u64>,
        overlap_ms: u64,
    },
    DeleteToken(TokenName),
    RaiseClusterVersion,
    SetVoters(u32),
    OpenForKeys {
        keeps_keys: bool,
        lock_delay_ms: u64,
    },
    Transact {
        operations: Vec<OnKey>,
        request: Option<Request>,
    },
}

/// An operation of a transaction.
#[derive(Clone, Debug)]
struct OnKey {
    verb: KeyVerb,
    key: KeyName,
    session: Pick,
    condition: Pick,
}

#[derive(Clone, Copy, Debug)]
enum KeyVerb {
    Get,
    Check,
    Put,
    Acquire,
    Release,
    Delete,
    DeletePrefix,
}

#[derive(Clone, Debug)]
enum Item {
    Register {
        key: InstanceKey,
        session: Pick,
        ttl_ms: Option<u64>,
        takeover: bool,
        create_app: bool,
        condition: Pick,
    },
    Deregister {
        key: InstanceKey,
        incarnation: Pick,
        condition: Pick,
    },
}

/// How to fill in a value that must match the state, such as a session or a fencing token: omit it,
/// take a matching value from the state, or use a value that does not match.
#[derive(Clone, Copy, Debug)]
enum Pick {
    None,
    Right(u8),
    Wrong,
}

/// A command with its position in the log.
#[derive(Clone, Debug)]
pub struct Step {
    pub at: At,
    pub command: Command,
}

/// A catalogue and the position of its last log entry.
#[derive(Default)]
pub struct World {
    pub catalog: Catalog,
    at: At,
}

impl World {
    /// Returns a new cluster, restored from a backup of this one. The new log starts just after
    /// revision `began_after`.
    pub fn restored(&self, began_after: Revision) -> Self {
        let backup = self.catalog.for_backup();
        let session_key = SessionKey::new([7; 16]);
        let mut restorer =
            Restorer::new(Restore { began_after, session_key, keeps_tokens: true, grace_ms: None });
        let added = restorer.add_all(HashedRecords::new(backup.records().collect()));
        assert_eq!(restorer.backup_hash(), backup.state_hash());
        let catalog = added.and_then(|()| restorer.finish());
        let at = At { revision: began_after, term: 0, stamp: self.at.stamp };
        Self { catalog: catalog.expect("the records are consistent"), at }
    }

    /// Returns the next log entry: the action, adapted to the state. The caller applies it.
    pub fn step(&mut self, action: &Action) -> Step {
        self.at.revision.0 += 1;
        self.at.term += u64::from(action.new_term || self.at.term == 0);
        let cluster_ms = self.at.stamp.cluster_ms + action.pass_ms;
        self.at.stamp = Stamp { cluster_ms, wall_ms: cluster_ms + 1_000_000 };
        Step { at: self.at, command: self.command(&action.kind) }
    }

    fn command(&self, kind: &Kind) -> Command {
        match kind.clone() {
            Kind::PutApp { app, policy, condition } => {
                let condition = self.app_condition(&app, condition);
                Command::PutApp(PutApp { app, policy, condition })
            }
            Kind::DeleteApp { app, cascade, condition } => {
                let condition = self.app_condition(&app, condition);
                Command::DeleteApp(DeleteApp { app, cascade, condition })
            }
            Kind::Item(item) => match self.item(&item) {
                BatchItem::Register(c) => Command::Register(c),
                BatchItem::Deregister(c) => Command::Deregister(c),
                item @ BatchItem::Displace(_) => {
                    Command::Batch(Batch { items: vec![item], request: None })
                }
            },
            Kind::Patch { key, incarnation, weight, clear, condition } => Command::Patch(Patch {
                incarnation: self.incarnation(&key, incarnation),
                condition: self.condition(&key, condition),
                metadata: MetadataPatch { clear, ..MetadataPatch::default() },
                weight: Some(weight),
                payload: None,
                tags: Some(vec!["blue".into(); usize::from(weight % 3)]),
                // Weights are random, so this visits every status.
                health: clear.then(|| {
                    Health::new(
                        HealthStatus::ALL[usize::from(weight) % HealthStatus::ALL.len()],
                        "",
                    )
                }),
                key,
            }),
            Kind::PutOverride { key, expires_in_ms } => Command::PutOverride(PutOverride {
                key,
                state: match expires_in_ms {
                    Some(ms) if ms % 2 == 0 => OverrideState::Maintenance,
                    _ => OverrideState::Draining,
                },
                reason: "disk".into(),
                expires_in_ms,
                force: false,
            }),
            Kind::ClearOverride { key } => {
                Command::ClearOverride(ClearOverride { key, reason: "".into() })
            }
            Kind::PutDocument { app, name, bytes, create_app, condition } => {
                Command::PutDocument(PutDocument {
                    condition: self.document_condition(&app, &name, condition),
                    value: "1".repeat(bytes).into(),
                    create_app,
                    ..document(app.as_str(), name.as_str())
                })
            }
            Kind::DeleteDocument { app, name, condition } => {
                let condition = self.document_condition(&app, &name, condition);
                Command::DeleteDocument(DeleteDocument { app, name, by: "ops".into(), condition })
            }
            Kind::PutRing { app, seed, replicas, condition } => {
                let condition = self.ring_condition(&app, condition);
                Command::PutRing(PutRing { app, seed, replicas, condition })
            }
            Kind::DeleteRing { app, condition } => {
                let condition = self.ring_condition(&app, condition);
                Command::DeleteRing(DeleteRing { app, condition })
            }
            Kind::CompactRing { app, condition } => {
                let condition = self.ring_condition(&app, condition);
                Command::CompactRing(CompactRing { app, condition })
            }
            Kind::PutShardSet { set, mut config, condition } => {
                if !self.may_use_settings() {
                    config.settings = Settings::default();
                }
                let condition = self.shard_set_condition(&set, condition);
                Command::PutShardSet(PutShardSet { set, config, condition })
            }
            Kind::DeleteShardSet { set, condition } => {
                let condition = self.shard_set_condition(&set, condition);
                Command::DeleteShardSet(DeleteShardSet { set, condition })
            }
            Kind::Release { set, worker, waiting, shards } => {
                Command::Release(self.release(set, worker, waiting, &shards))
            }
            Kind::OnShard { set, n, action } => self.on_shard(set, n.into(), action),
            Kind::Rebalance { sets } => Command::Rebalance(Rebalance { sets }),
            Kind::Open { request } => Command::OpenSession(OpenSession {
                name: "host".into(),
                request,
                ..OpenSession::default()
            }),
            Kind::Close { session } => {
                let session = self.session(session).unwrap_or_default();
                Command::CloseSession(CloseSession { session })
            }
            Kind::Batch { items, request } => {
                let items = items.iter().map(|item| self.item(item)).collect();
                Command::Batch(Batch { items, request })
            }
            Kind::LockRequest { lock, session, owner, mode, value, waits } => {
                let by = LockOwner { session: self.session(session).unwrap_or_default(), owner };
                Command::AcquireLock(AcquireLock {
                    lock,
                    by,
                    mode,
                    value: value.into(),
                    waits,
                    request_id: self.at.revision.0,
                })
            }
            Kind::Withdraw { lock, lock_request, last_request, if_acquired } => {
                let known = self.lock_request(&lock, lock_request);
                let last_request =
                    picked(last_request, known.map(|lock_request| lock_request.last_request), 1);
                let by = self.lock_owner(known);
                Command::LeaveQueue(LeaveQueue {
                    lock,
                    by,
                    last_request,
                    if_acquired,
                    request: None,
                })
            }
            Kind::ReleaseLock { lock, fencing_token, by, request } => {
                let known = self
                    .lock_request(&lock, fencing_token)
                    .filter(|lock_request| lock_request.fencing_token.is_some());
                let fencing_token = known
                    .and_then(|lock_request| lock_request.fencing_token)
                    .unwrap_or(Revision(1));
                let by = match by {
                    Pick::None => None,
                    Pick::Right(_) => Some(self.lock_owner(known)),
                    Pick::Wrong => Some(self.lock_owner(None)),
                };
                Command::ReleaseLock(ReleaseLock { lock, fencing_token, by, request })
            }
            Kind::BreakLock { lock, fencing_token } => {
                let holder = self.catalog.lock(&lock).and_then(|known| known.holders().next());
                let fencing_token = picked(
                    fencing_token,
                    holder.and_then(|lock_request| lock_request.fencing_token),
                    Revision(1),
                );
                Command::BreakLock(BreakLock { lock, fencing_token, reason: "".into() })
            }
            Kind::Evict { sessions, term_moved } => Command::Evict(Evict {
                term: self.at.term - u64::from(term_moved),
                sessions: sessions.into_iter().map(|(s, late)| self.expiry(s, late)).collect(),
            }),
            Kind::Tick => Command::Tick,
            Kind::Suspect { sessions, suspect, term_moved } => Command::Suspect(Suspect {
                term: self.at.term - u64::from(term_moved),
                sessions: sessions
                    .into_iter()
                    .map(|(session, late)| self.expiry(session, late))
                    .map(|e| SuspectChange { session: e.session, touched: e.touched, suspect })
                    .collect(),
            }),
            Kind::SelfPreservation { scope, change, term_moved } => {
                let term = self.at.term - u64::from(term_moved);
                Command::SetSelfPreservation(SetSelfPreservation { term, scope, change })
            }
            Kind::PutEvictionOverride { scope, expires_in_ms } => {
                Command::PutEvictionOverride(PutEvictionOverride {
                    scope,
                    mode: EvictionMode::Suspend,
                    reason: "works on the network".into(),
                    expires_in_ms,
                })
            }
            Kind::ClearEvictionOverride { scope } => {
                Command::ClearEvictionOverride(ClearEvictionOverride { scope })
            }
            Kind::Token { name, grant, secret, expires_in_ms, overlap_ms } => {
                Command::PutToken(PutToken {
                    name,
                    grants: Grants(vec![grant.parse().expect("a grant")]),
                    quotas: Quotas::new(),
                    note: SmolStr::default(),
                    secret: secret.map(|byte| Digest([byte; 32])),
                    expires_in_ms,
                    overlap_ms,
                    condition: Condition::Any,
                })
            }
            Kind::DeleteToken(name) => Command::DeleteToken(DeleteToken {
                name,
                condition: Condition::Any,
                delete_persistent: false,
            }),
            Kind::RaiseClusterVersion => Command::RaiseClusterVersion(RaiseClusterVersion {
                cluster_version: CLUSTER_VERSION,
            }),
            Kind::SetVoters(count) => Command::SetVoters(SetVoters { count }),
            Kind::OpenForKeys { .. } | Kind::Transact { .. }
                if self.catalog.clock().cluster_version < KEYS_SINCE =>
            {
                Command::Tick
            }
            Kind::OpenForKeys { keeps_keys, lock_delay_ms } => {
                let options = SessionOptions { keeps_keys, lock_delay_ms, ..Default::default() };
                Command::OpenSession(OpenSession {
                    options: Some(options.into()),
                    ..Default::default()
                })
            }
            Kind::Transact { operations, request } => {
                let operations = operations.into_iter().map(|it| self.key_operation(it)).collect();
                Command::Transact(Transact { operations, request })
            }
        }
    }

    fn key_operation(&self, OnKey { verb, key, session, condition: pick }: OnKey) -> KeyOperation {
        let known = self.catalog.key(&key);
        let condition = condition(pick, known.map(|it| it.revision));
        let session = self.session(session).unwrap_or_default();
        let hold = match verb {
            KeyVerb::Get => return KeyOperation::Get(KeyRange::Key(key)),
            KeyVerb::Check => return KeyOperation::Check { key, condition },
            KeyVerb::Delete => return KeyOperation::Delete { key, condition },
            KeyVerb::DeletePrefix => return KeyOperation::DeletePrefix(key.as_str().into()),
            KeyVerb::Put => Hold::Unchanged,
            KeyVerb::Acquire => Hold::Acquire(session),
            KeyVerb::Release => Hold::Release(known.and_then(|it| it.session()).unwrap_or(session)),
        };
        let value = Value(self.at.revision.to_string().into());
        KeyOperation::Put(PutKey { key, value, flags: 0, condition, hold })
    }

    fn item(&self, item: &Item) -> BatchItem {
        match item.clone() {
            Item::Register { key, session, ttl_ms, takeover, create_app, condition } => {
                BatchItem::Register(Register {
                    session: self.session(session),
                    condition: self.condition(&key, condition),
                    ttl_ms,
                    takeover,
                    create_app: create_app.then_some(1),
                    profile: profile(self.at.revision.0 as u32 % 2),
                    ..register(key.app.as_str(), key.id.as_str())
                })
            }
            Item::Deregister { key, incarnation, condition } => BatchItem::Deregister(Deregister {
                incarnation: self.incarnation(&key, incarnation),
                by_operator: false,
                reason: SmolStr::default(),
                condition: self.condition(&key, condition),
                key,
            }),
        }
    }

    fn session(&self, pick: Pick) -> Option<SessionId> {
        match pick {
            Pick::None => None,
            Pick::Right(n) => {
                let count = self.catalog.session_count().max(1);
                self.catalog.sessions().nth(usize::from(n) % count).map(|(id, _)| id)
            }
            Pick::Wrong => Some(SessionId(self.catalog.clock().last_session + 1)),
        }
    }

    /// Picks one of the requests in a lock's queue.
    fn lock_request(&self, lock: &LockKey, pick: Pick) -> Option<&LockRequest> {
        let known = self.catalog.lock(lock)?;
        match pick {
            Pick::None => known.lock_requests().next().map(|lock_request| &**lock_request),
            Pick::Right(n) => known
                .lock_requests()
                .nth(usize::from(n) % known.len())
                .map(|lock_request| &**lock_request),
            Pick::Wrong => None,
        }
    }

    /// Returns the owner of `lock_request`, or for `None` an owner that has not requested any lock.
    fn lock_owner(&self, lock_request: Option<&LockRequest>) -> LockOwner {
        let nobody = || LockOwner {
            session: self.session(Pick::Right(0)).unwrap_or_default(),
            owner: "nobody".into(),
        };
        lock_request.map_or_else(nobody, |lock_request| lock_request.by.clone())
    }

    fn incarnation(&self, key: &InstanceKey, pick: Pick) -> Option<Incarnation> {
        match pick {
            Pick::None => None,
            Pick::Right(_) => self.catalog.instance(key).map(|i| i.incarnation),
            Pick::Wrong => Some(Incarnation(0)),
        }
    }

    fn condition(&self, key: &InstanceKey, pick: Pick) -> Condition {
        condition(pick, self.catalog.instance(key).map(|i| i.revision))
    }

    fn app_condition(&self, app: &AppName, pick: Pick) -> Condition {
        condition(pick, self.catalog.app(app).map(|a| a.record.revision))
    }

    fn document_condition(&self, app: &AppName, name: &DocumentName, pick: Pick) -> Condition {
        condition(pick, self.catalog.document(app, name).map(|d| d.revision))
    }

    fn ring_condition(&self, app: &AppName, pick: Pick) -> Condition {
        condition(pick, self.catalog.ring(app).map(|ring| ring.epoch()))
    }

    fn shard_set_condition(&self, set: &ShardSetName, pick: Pick) -> Condition {
        condition(pick, self.catalog.shard_set(set).map(|known| known.record.revision))
    }

    fn release(
        &self,
        set: ShardSetName,
        worker: Pick,
        waiting: bool,
        shards: &[(u8, Pick)],
    ) -> Release {
        let known = self.catalog.shard_set(&set).map(|known| &known.table);
        let workers: Vec<_> = known.into_iter().flat_map(|table| table.workers()).collect();
        let by = match worker {
            Pick::Right(n) if !workers.is_empty() => {
                ReleasedBy::Worker(workers[usize::from(n) % workers.len()].0.clone())
            }
            Pick::Right(_) | Pick::Wrong => ReleasedBy::Worker(id("nobody")),
            Pick::None => ReleasedBy::Operator,
        };
        let candidates: Vec<_> = known
            .into_iter()
            .flat_map(|table| table.shards())
            .filter(|(_, shard)| may_release(&by, shard))
            .filter(|(_, shard)| !waiting || shard.is_revoking())
            .collect();
        let named = |(n, fencing_token): &(u8, Pick)| match candidates
            .get(usize::from(*n) % candidates.len().max(1))
        {
            None => (ShardId::from(&InstanceKey::new(app_name("pay"), id("a"))), Revision(1)),
            Some((shard, known)) => match fencing_token {
                Pick::None | Pick::Right(_) => ((*shard).clone(), known.fencing_token),
                Pick::Wrong => {
                    ((*shard).clone(), Revision(known.fencing_token.0.saturating_sub(1)))
                }
            },
        };
        Release { shards: shards.iter().map(named).collect(), set, by, errors: [].into() }
    }

    fn on_shard(&self, set: ShardSetName, n: usize, action: ShardAction) -> Command {
        let Some(known) = self.catalog.shard_set(&set) else { return Command::Tick };
        let is_about_next = matches!(action, ShardAction::Ready { .. } | ShardAction::FailNext);
        let worker_of = |shard: &Shard| match shard.incoming() {
            Some((next, incoming)) if is_about_next => Some((next.clone(), incoming.fencing_token)),
            _ if is_about_next => None,
            _ => Some((shard.holder.clone().unwrap_or_else(|| id("a")), shard.fencing_token)),
        };
        let candidates =
            known.table.shards().filter_map(|(id, it)| Some((id.clone(), worker_of(it)?)));
        let candidates = Vec::from_iter(candidates);
        let Some((shard, (worker, token))) = candidates.get(n % candidates.len().max(1)).cloned()
        else {
            return Command::Tick;
        };
        let command = match action {
            ShardAction::Ready { delay_ms } => {
                ReadyShards { set, worker, shards: vec![(shard, token)], delay_ms }.into()
            }
            ShardAction::FailHolder | ShardAction::FailNext => {
                let errors = [(shard.clone(), "no disk".into())].into();
                Release {
                    set,
                    by: ReleasedBy::Worker(worker),
                    shards: vec![(shard, token)],
                    errors,
                }
                .into()
            }
            ShardAction::Move(to) => {
                MoveShards { set, shards: [shard].into(), to: to.map(id) }.into()
            }
            ShardAction::Retry { all } => {
                RetryShards { set, shards: (!all).then(|| [shard].into()) }.into()
            }
            ShardAction::Cost(cost) => {
                SetCosts { set, costs: vec![(shard, Cost::saturating(cost))] }.into()
            }
        };
        if self.may_use_settings() { command } else { Command::Tick }
    }

    fn may_use_settings(&self) -> bool {
        self.catalog.clock().cluster_version >= SHARD_SETTINGS_SINCE
    }

    fn expiry(&self, pick: Pick, late: bool) -> Eviction {
        let session = self.session(pick).unwrap_or_default();
        let touched = self.catalog.session(session).map_or(0, |s| s.touched.0);
        let touched = Revision(touched.saturating_sub(u64::from(late)));
        Eviction { session, touched, silent_ms: 15_200 }
    }
}

/// Returns whether `by` may release the shard: a worker only if it holds the shard, an operator if
/// any worker does. Does not check the fencing token.
pub fn may_release(by: &ReleasedBy, shard: &Shard) -> bool {
    match by {
        ReleasedBy::Worker(worker) => shard.holder.as_ref() == Some(worker),
        ReleasedBy::Operator => shard.holder.is_some(),
    }
}

/// Picks `current`, `wrong` or no value.
fn picked<T>(pick: Pick, current: Option<T>, wrong: T) -> Option<T> {
    match pick {
        Pick::None => None,
        Pick::Right(_) => current,
        Pick::Wrong => Some(wrong),
    }
}

fn condition(pick: Pick, current: Option<Revision>) -> Condition {
    match (pick, current) {
        (Pick::None, _) => Condition::Any,
        (Pick::Right(_), Some(revision)) => Condition::Unchanged(revision),
        (Pick::Right(_), None) => Condition::Absent,
        (Pick::Wrong, Some(_)) => Condition::Absent,
        (Pick::Wrong, None) => Condition::Unchanged(Revision(1)),
    }
}

/// Returns a command that registers an instance, and creates its app if that is missing.
pub fn register(app: &str, id: &str) -> Register {
    let key = InstanceKey::new(app.parse().expect("a name"), id.parse().expect("an id"));
    Register {
        key,
        profile: profile(0),
        session: None,
        ttl_ms: None,
        takeover: false,
        create_app: Some(0),
        condition: Condition::Any,
    }
}

fn profile(port: u32) -> PackedProfile {
    let metadata = [("version".into(), "2".into())].into_iter().collect();
    Profile { port, weight: 1, metadata: Arc::new(metadata), ..Profile::default() }.into()
}

/// Returns a command that writes a minimal document, and creates its app if that is missing.
pub fn document(app: &str, name: &str) -> PutDocument {
    PutDocument {
        app: app.parse().expect("a name"),
        name: name.parse().expect("a name"),
        value: "1".into(),
        by: "ops".into(),
        create_app: true,
        condition: Condition::Any,
    }
}

/// Returns a command that creates an app that is deleted after 10 s without instances.
pub fn short_lived(app: AppName) -> PutApp {
    let policy = AppPolicy { remove_when_empty_after_ms: Some(10_000), ..AppPolicy::default() };
    PutApp { app, policy, condition: Condition::Any }
}

/// Generates up to `most` entries for an empty catalogue. A quarter of the sequences first set up
/// rings and shard sets for all apps, then mostly send commands that affect them. Half of them first
/// open sessions, then mostly send commands for locks or for keys. The rest are fully random.
pub fn actions(most: usize) -> impl Strategy<Value = Vec<Action>> {
    let any = vec(action(kind()), 0..most);
    let remaining = most.saturating_sub(setup_actions().len()).max(1);
    let with_workers =
        vec(action(prop_oneof![1 => kind(), 3 => kind_of_rings_and_shard_sets()]), 0..remaining);
    // In half of the runs, the shard sets can have settings.
    let with_workers = (with_workers, prop::bool::ANY).prop_map(|(actions, is_upgraded)| {
        let upgrade = is_upgraded.then(|| alone(Kind::RaiseClusterVersion));
        upgrade.into_iter().chain(setup_actions()).chain(actions).collect()
    });
    let sessions = || (0..4).map(|_| alone(Kind::Open { request: None }));
    let locked = vec(
        action(prop_oneof![1 => kind(), 4 => kind_of_locks()]),
        0..most.saturating_sub(4).max(1),
    );
    let locked = locked.prop_map(move |actions| sessions().chain(actions).collect());
    let with_keys = vec(
        action(prop_oneof![1 => kind(), 3 => kind_of_keys()]),
        0..most.saturating_sub(5).max(1),
    );
    let with_keys = with_keys.prop_map(move |actions| {
        sessions().chain([alone(Kind::RaiseClusterVersion)]).chain(actions).collect()
    });
    prop_oneof![any, with_workers, locked, with_keys]
}

fn action(kind: impl Strategy<Value = Kind>) -> impl Strategy<Value = Action> {
    let pass_ms = prop_oneof![4 => 0..100_u64, 2 => 1_000..20_000_u64, 1 => Just(IDEMPOTENCY_MS)];
    let action = (kind, pass_ms, 0..30_000_u64, prop::bool::weighted(0.05));
    action.prop_map(|(kind, pass_ms, back_ms, new_term)| Action {
        kind,
        pass_ms,
        back_ms,
        new_term,
    })
}

/// Returns actions that register all instances, and give each of the two apps a ring and a shard
/// set. In each set, one app provides the workers and the other the shards.
fn setup_actions() -> Vec<Action> {
    let all_instances = APPS.iter().flat_map(|app| IDS.iter().map(move |name| (app, name)));
    let items = all_instances.map(|(app, name)| Item::Register {
        key: InstanceKey::new(app_name(app), id(name)),
        session: Pick::None,
        ttl_ms: None,
        takeover: false,
        create_app: true,
        condition: Pick::None,
    });
    let mut kinds = vec![Kind::Batch { items: items.collect(), request: None }];
    for (n, set) in SETS.iter().enumerate() {
        let set: ShardSetName = set.parse().expect("a name");
        let app = app_name(APPS[n]);
        let apps = CoveredApps::All;
        let config = ShardSetConfig {
            shards: None,
            workers: app.clone(),
            apps,
            copies: 2,
            scaling: None,
            metadata: Default::default(),
            settings: Default::default(),
            weights: Default::default(),
        };
        kinds.push(Kind::PutRing { app, seed: 0, replicas: 1, condition: Pick::None });
        kinds.push(Kind::PutShardSet { set: set.clone(), config, condition: Pick::None });
        kinds.push(Kind::Rebalance { sets: vec![set] });
    }
    kinds.into_iter().map(alone).collect()
}

fn alone(kind: Kind) -> Action {
    Action { kind, pass_ms: 1, back_ms: 0, new_term: false }
}

fn kind() -> impl Strategy<Value = Kind> {
    prop_oneof![
        2 => (app(), policy(), condition_pick())
            .prop_map(|(app, policy, condition)| Kind::PutApp { app, policy, condition }),
        1 => (app(), any::<bool>(), condition_pick())
            .prop_map(|(app, cascade, condition)| Kind::DeleteApp { app, cascade, condition }),
        8 => item().prop_map(Kind::Item),
        2 => (key(), pick(), 1..9_u16, any::<bool>(), condition_pick()).prop_map(
            |(key, incarnation, weight, clear, condition)| {
                Kind::Patch { key, incarnation, weight, clear, condition }
            }
        ),
        2 => (key(), prop::option::of(0..10_000_u64))
            .prop_map(|(key, expires_in_ms)| Kind::PutOverride { key, expires_in_ms }),
        1 => key().prop_map(|key| Kind::ClearOverride { key }),
        3 => (app(), document_name(), 1..300_usize, prop::bool::weighted(0.8), condition_pick()).prop_map(
            |(app, name, bytes, create_app, condition)| {
                Kind::PutDocument { app, name, bytes, create_app, condition }
            }
        ),
        3 => (app(), document_name(), condition_pick())
            .prop_map(|(app, name, condition)| Kind::DeleteDocument { app, name, condition }),
        2 => (app(), select(vec![0, 0, 0, 7]), 1..4_u8, condition_pick()).prop_map(
            |(app, seed, replicas, condition)| Kind::PutRing { app, seed, replicas, condition }
        ),
        1 => delete_or_compact_ring(),
        3 => (set(), config(), condition_pick())
            .prop_map(|(set, config, condition)| Kind::PutShardSet { set, config, condition }),
        1 => (set(), condition_pick())
            .prop_map(|(set, condition)| Kind::DeleteShardSet { set, condition }),
        4 => (set(), pick(), any::<bool>(), vec((any::<u8>(), pick()), 0..5)).prop_map(
            |(set, worker, waiting, shards)| Kind::Release { set, worker, waiting, shards }
        ),
        6 => vec(set(), 1..3).prop_map(|sets| Kind::Rebalance { sets }),
        3 => on_shard(),
        3 => request().prop_map(|request| Kind::Open { request }),
        1 => pick().prop_map(|session| Kind::Close { session }),
        4 => (vec(item(), 0..6), request())
            .prop_map(|(items, request)| Kind::Batch { items, request }),
        2 => (vec((pick(), prop::bool::weighted(0.3)), 0..4), prop::bool::weighted(0.2))
            .prop_map(|(sessions, term_moved)| Kind::Evict { sessions, term_moved }),
        6 => kind_of_locks(),
        6 => kind_of_preserved_scopes(),
        1 => Just(Kind::Tick),
    ]
}

/// Generates commands that affect rings and shard sets.
fn kind_of_rings_and_shard_sets() -> impl Strategy<Value = Kind> {
    let registration = (key(), any::<bool>()).prop_map(|(key, takeover)| Item::Register {
        key,
        session: Pick::None,
        ttl_ms: None,
        takeover,
        create_app: true,
        condition: Pick::None,
    });
    let deregistration = key().prop_map(|key| Item::Deregister {
        key,
        incarnation: Pick::None,
        condition: Pick::None,
    });
    let weight = (key(), 1..5_u16).prop_map(|(key, weight)| Kind::Patch {
        key,
        incarnation: Pick::None,
        weight,
        clear: false,
        condition: Pick::None,
    });
    prop_oneof![
        6 => registration.prop_map(Kind::Item),
        3 => deregistration.prop_map(Kind::Item),
        2 => weight,
        2 => (key(), prop::option::of(0..10_000_u64))
            .prop_map(|(key, expires_in_ms)| Kind::PutOverride { key, expires_in_ms }),
        1 => key().prop_map(|key| Kind::ClearOverride { key }),
        1 => (set(), config())
            .prop_map(|(set, config)| Kind::PutShardSet { set, config, condition: Pick::None }),
        6 => (set(), pick(), any::<bool>(), vec((any::<u8>(), pick()), 1..5)).prop_map(
            |(set, worker, waiting, shards)| Kind::Release { set, worker, waiting, shards }
        ),
        8 => vec(set(), 1..3).prop_map(|sets| Kind::Rebalance { sets }),
        8 => on_shard(),
    ]
}

/// Generates the leader's and operators' commands for evictions and access tokens.
fn kind_of_preserved_scopes() -> impl Strategy<Value = Kind> {
    let scope = || {
        prop_oneof![Just(Scope::All), app().prop_map(Scope::App), (1..3_u64).prop_map(Scope::Node)]
    };
    let change = prop_oneof![
        2 => (0..4_u64, 1..4_u64).prop_map(|(missing, of)| SelfPreservationChange::On { missing, of }),
        1 => select(vec![SelfPreservationEnd::Recovered, SelfPreservationEnd::Evicted, SelfPreservationEnd::Released])
            .prop_map(|because| SelfPreservationChange::Off { because }),
    ];
    let sessions = vec((pick(), prop::bool::weighted(0.2)), 0..4);
    let moved = || prop::bool::weighted(0.1);
    prop_oneof![
        4 => (sessions, prop::bool::weighted(0.7), moved()).prop_map(
            |(sessions, suspect, term_moved)| Kind::Suspect { sessions, suspect, term_moved }
        ),
        2 => (scope(), change, moved())
            .prop_map(|(scope, change, term_moved)| Kind::SelfPreservation { scope, change, term_moved }),
        1 => (scope(), prop::option::of(0..10_000_u64))
            .prop_map(|(scope, expires_in_ms)| Kind::PutEvictionOverride { scope, expires_in_ms }),
        1 => scope().prop_map(|scope| Kind::ClearEvictionOverride { scope }),
        2 => token_kind(),
    ]
}

/// Generates commands that change access tokens, set the number of voters, or raise the cluster
/// version (the format version of commands and records that all nodes can read).
fn token_kind() -> impl Strategy<Value = Kind> {
    let name =
        || select(vec!["ci", "ops", "anonymous"]).prop_map(|name| name.parse().expect("a name"));
    let grant = select(vec!["read *", "join pay-*"]);
    let ms = || select(vec![1, 5_000, 60_000]);
    let put = (name(), grant, prop::option::of(0_u8..4), prop::option::of(ms()), ms());
    prop_oneof![
        6 => put.prop_map(|(name, grant, secret, expires_in_ms, overlap_ms)| {
            Kind::Token { name, grant, secret, expires_in_ms, overlap_ms }
        }),
        2 => name().prop_map(Kind::DeleteToken),
        1 => Just(Kind::RaiseClusterVersion),
        1 => (1_u32..6).prop_map(Kind::SetVoters),
    ]
}

/// Generates commands that request and release locks, and end sessions.
fn kind_of_locks() -> impl Strategy<Value = Kind> {
    let mode = prop_oneof![Just(Mode::Exclusive), Just(Mode::Shared)];
    let lock_request =
        (lock(), pick_one(), select(vec!["", "x"]), mode, select(vec!["", "a", "b"]));
    let lock_request = (lock_request, prop::bool::weighted(0.8)).prop_map(
        |((lock, session, owner, mode, value), waits)| Kind::LockRequest {
            lock,
            session,
            owner: owner.into(),
            mode,
            value,
            waits,
        },
    );
    prop_oneof![
        12 => lock_request,
        3 => (lock(), pick_one(), pick(), any::<bool>()).prop_map(
            |(lock, lock_request, last_request, if_acquired)| Kind::Withdraw { lock, lock_request, last_request, if_acquired }
        ),
        4 => (lock(), pick(), pick(), prop_oneof![3 => Just(None), 1 => request()]).prop_map(
            |(lock, fencing_token, by, request)| Kind::ReleaseLock { lock, fencing_token, by, request }
        ),
        1 => (lock(), pick()).prop_map(|(lock, fencing_token)| Kind::BreakLock { lock, fencing_token }),
        1 => Just(Kind::Open { request: None }),
        1 => vec((pick_one(), prop::bool::weighted(0.2)), 1..3)
            .prop_map(|sessions| Kind::Evict { sessions, term_moved: false }),
    ]
}

/// Generates transactions, and commands that open and end the sessions that hold keys.
fn kind_of_keys() -> impl Strategy<Value = Kind> {
    use KeyVerb::{Acquire, Check, Delete, DeletePrefix, Get, Put, Release};
    let verb = select(vec![
        Get,
        Check,
        Put,
        Put,
        Acquire,
        Acquire,
        Acquire,
        Release,
        Delete,
        DeletePrefix,
    ]);
    let key = select(KEYS.to_vec()).prop_map(|name| name.parse().expect("a name"));
    let operation = (verb, key, pick_one(), condition_pick())
        .prop_map(|(verb, key, session, condition)| OnKey { verb, key, session, condition });
    prop_oneof![
        12 => (vec(operation, 1..4), prop_oneof![5 => Just(None), 1 => request()])
            .prop_map(|(operations, request)| Kind::Transact { operations, request }),
        3 => (any::<bool>(), select(vec![0, 15_000]))
            .prop_map(|(keeps_keys, lock_delay_ms)| Kind::OpenForKeys { keeps_keys, lock_delay_ms }),
        2 => pick_one().prop_map(|session| Kind::Close { session }),
    ]
}

/// Generates one of two locks, or an election that has the same name as one of them.
fn lock() -> impl Strategy<Value = LockKey> {
    use LockKind::{Election, Lock};
    select(vec![(Lock, "pay"), (Lock, " "), (Election, "pay")])
        .prop_map(|(kind, name)| LockKey::new(kind, name.parse().expect("a name")))
}

fn pick_one() -> impl Strategy<Value = Pick> {
    prop_oneof![12 => any::<u8>().prop_map(Pick::Right), 1 => Just(Pick::Wrong)]
}

fn delete_or_compact_ring() -> impl Strategy<Value = Kind> {
    (app(), condition_pick(), any::<bool>()).prop_map(|(app, condition, delete)| {
        if delete {
            Kind::DeleteRing { app, condition }
        } else {
            Kind::CompactRing { app, condition }
        }
    })
}

fn item() -> impl Strategy<Value = Item> {
    let ttl_ms = prop::option::weighted(0.3, select(vec![500, 5_000, 10_000]));
    let flags = (prop::bool::weighted(0.2), prop::bool::weighted(0.8));
    prop_oneof![
        3 => (key(), pick(), ttl_ms, flags, condition_pick()).prop_map(
            |(key, session, ttl_ms, (takeover, create_app), condition)| {
                Item::Register { key, session, ttl_ms, takeover, create_app, condition }
            }
        ),
        1 => (key(), pick(), condition_pick()).prop_map(|(key, incarnation, condition)| {
            Item::Deregister { key, incarnation, condition }
        }),
    ]
}

fn policy() -> impl Strategy<Value = AppPolicy> {
    let ms = || prop::option::of(select(vec![1_000, 8_000, 20_000]));
    let traffic = prop::option::of(select(vec!["v1", "a-longer-version"]).prop_map(|version| {
        let split = [(version.into(), 100)].into();
        Box::new(roster_registry::command::TrafficPolicy { split, ..Default::default() })
    }));
    let for_callers = (ms(), ms(), prop::option::of(1..3_u16), any::<bool>(), traffic);
    let min_available = prop::option::of(0..3_u32);
    let all =
        (ms(), ms(), ms(), ms(), any::<bool>(), any::<Option<bool>>(), for_callers, min_available);
    all.prop_map(
        |(
            ttl_ms,
            ttl_min_ms,
            ttl_max_ms,
            empty,
            metrics,
            self_preservation,
            (warm_up_ms, settle_ms, own_zone_first, failover, traffic),
            min_available,
        )| {
            AppPolicy {
                kind: 0,
                metrics,
                ttl_ms,
                ttl_min_ms,
                ttl_max_ms,
                remove_when_empty_after_ms: empty,
                self_preservation,
                warm_up_ms,
                settle_ms,
                own_zone_first,
                failover,
                min_available,
                traffic,
            }
        },
    )
}

fn request() -> impl Strategy<Value = Option<Request>> {
    let request = (select(vec!["K", "L"]), 0..2_u64, 0..2_u32).prop_map(|(key, body, part)| {
        Request { key: key.parse().expect("a key"), digest: (body, body), part }
    });
    prop::option::of(request)
}

fn set() -> impl Strategy<Value = ShardSetName> {
    select(SETS.to_vec()).prop_map(|name| name.parse().expect("a name"))
}

#[derive(Clone, Copy, Debug)]
pub enum ShardAction {
    Ready { delay_ms: u64 },
    FailHolder,
    FailNext,
    Move(Option<&'static str>),
    Retry { all: bool },
    Cost(u64),
}

fn on_shard() -> impl Strategy<Value = Kind> {
    let action = prop_oneof![
        4 => select(vec![0, 0, 5_000]).prop_map(|delay_ms| ShardAction::Ready { delay_ms }),
        2 => Just(ShardAction::FailHolder),
        1 => Just(ShardAction::FailNext),
        2 => prop::option::of(select(IDS.to_vec())).prop_map(ShardAction::Move),
        1 => any::<bool>().prop_map(|all| ShardAction::Retry { all }),
        2 => (1..10_000_u64).prop_map(ShardAction::Cost),
    ];
    (set(), any::<u8>(), action).prop_map(|(set, n, action)| Kind::OnShard { set, n, action })
}

fn settings() -> impl Strategy<Value = Settings> {
    let delay = || prop::option::of(select(vec![1_000, 60_000]));
    let limit = prop::option::weighted(0.3, 1..5_u32);
    let choices = (select(CostSource::ALL.to_vec()), select(HandoverMode::ALL.to_vec()));
    (choices, limit, any::<bool>(), [delay(), delay(), delay()]).prop_map(
        |((cost, handover), max_per_worker, zone_affinity, delays)| {
            let [prepare_timeout_ms, release_timeout_ms, rebalance_delay_ms] = delays;
            Settings {
                cost,
                max_per_worker,
                zone_affinity,
                handover,
                prepare_timeout_ms,
                release_timeout_ms,
                rebalance_delay_ms,
                route_keys: false,
            }
        },
    )
}

fn config() -> impl Strategy<Value = ShardSetConfig> {
    let covered = vec![vec!["pay"], vec!["pay/eu"], vec!["pay", "pay/eu"]];
    let covered = select(covered)
        .prop_map(|names| CoveredApps::Apps(names.into_iter().map(app_name).collect()));
    let of_instances = prop_oneof![1 => Just(CoveredApps::All), 1 => covered];
    let of_none = |count| (CoveredApps::Apps([].into()), Some(StaticShards::Count(count)));
    let apps = prop_oneof![4 => of_instances.prop_map(|apps| (apps, None)), 1 => (0..12_u32).prop_map(of_none)];
    let scaling = prop::option::of((1..3_u32, 0..3_u32, 1..4_u32, select(vec![0, 5_000, 30_000])));
    let scaling = scaling.prop_map(|policy| {
        let (shards_per_worker, min, max, cooldown_ms) = policy?;
        Some(ScalingPolicy { shards_per_worker, min, max, cooldown_ms, load_per_worker: None })
    });
    let version =
        [vec![], vec![("version".into(), None)], vec![("version".into(), Some("2".into()))]];
    let metadata = select(version.to_vec()).prop_map(|entries| entries.into_iter().collect());
    let settings = prop_oneof![1 => Just(Settings::default()), 3 => settings()];
    (app(), apps, 1..3_u8, scaling, metadata, settings).prop_map(
        |(workers, (apps, shards), copies, scaling, metadata, settings)| ShardSetConfig {
            shards,
            workers,
            apps,
            copies,
            scaling,
            metadata,
            settings,
            weights: Default::default(),
        },
    )
}

fn app() -> impl Strategy<Value = AppName> {
    select(APPS.to_vec()).prop_map(app_name)
}

fn app_name(name: &str) -> AppName {
    name.parse().expect("a name")
}

fn id(id: &str) -> InstanceId {
    id.parse().expect("an id")
}

fn key() -> impl Strategy<Value = InstanceKey> {
    let id = select(IDS.to_vec()).prop_map(id);
    (app(), id).prop_map(|(app, id)| InstanceKey::new(app, id))
}

fn document_name() -> impl Strategy<Value = DocumentName> {
    select(vec![" ", "flow"]).prop_map(|name| name.parse().expect("a name"))
}

fn pick() -> impl Strategy<Value = Pick> {
    prop_oneof![4 => Just(Pick::None), 4 => any::<u8>().prop_map(Pick::Right), 1 => Just(Pick::Wrong)]
}

fn condition_pick() -> impl Strategy<Value = Pick> {
    prop_oneof![8 => Just(Pick::None), 1 => Just(Pick::Right(0)), 1 => Just(Pick::Wrong)]
}

/// Generates random bytes, and encoded commands that are truncated or have one byte changed.
pub fn garbage() -> impl Strategy<Value = Vec<u8>> {
    let damaged = (actions(2), any::<u16>(), any::<u8>(), any::<bool>()).prop_map(
        |(actions, at, byte, cut)| {
            let mut world = World::default();
            let command =
                actions.first().map_or(Command::Tick, |action| world.step(action).command);
            let encoded = EncodedCommand::new(&command).expect("small");
            let wrapped = rmp_serde::to_vec(&encoded).expect("encodes");
            let bytes: serde_bytes::ByteBuf = rmp_serde::from_slice(&wrapped).expect("bytes");
            let mut bytes = bytes.into_vec();
            let at = usize::from(at) % bytes.len();
            bytes[at] = byte;
            if cut {
                bytes.truncate(at);
            }
            bytes
        },
    );
    prop_oneof![vec(any::<u8>(), 0..200), damaged]
}
