//! A sequential reference model of apps, instances, sessions, documents, locks, keys, tokens and their
//! quotas. For each write in the committed log, it computes the expected response and the resulting
//! records.
//!
//! The model follows docs/reference/http-api.md, and shares no code with `crates/registry/`. It has
//! no indexes, and scans all records whenever that is simpler. Rings and shards are not modelled:
//! the checker has separate rules for them.

mod availability;
mod hosts;
mod keys;
mod locks;
mod records;
mod writes;

use std::collections::BTreeMap;
use std::net::IpAddr;

use imbl::OrdMap;
use roster_wire::error::Code;

pub use hosts::OnHost;
pub use keys::{Found, KeyOptions, Operation, StoredKey, Verb};
use locks::Request;
pub use locks::{Lock, Owner};
pub use records::{
    Record, Records, difference, format_document, format_instance, format_key, is_serving,
};
pub use writes::{
    Author, Condition, Entry, IdempotentRequest, Key, ModelResult, Patch, Quotas, Register, Reply,
    Write,
};

/// The TTL of a session that does not specify one, in milliseconds.
const TTL_MS_DEFAULT: u64 = 15_000;
/// The TTL value that marks a persistent instance.
pub const TTL_MS_PERSISTENT: u64 = 0;

/// The lower bound for the default grace period after a restore, in milliseconds. The operator can
/// still set a shorter grace period explicitly.
const GRACE_MS_MIN: u64 = 30_000;

/// How long the response to a transaction is cached, in milliseconds.
const TRANSACTION_CACHED_MS: u64 = 30_000;

/// The name of the token whose quota an object counts against.
type Payer = Option<String>;

/// The modelled registry state after a log entry. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Model {
    pub revision: u64,
    pub last_session: u64,
    pub apps: OrdMap<String, App>,
    pub instances: OrdMap<Key, Instance>,
    pub sessions: OrdMap<u64, Session>,
    pub documents: OrdMap<Key, Document>,
    pub overrides: OrdMap<Key, Override>,
    pub locks: OrdMap<Lock, Vec<Request>>,
    pub keys: OrdMap<String, StoredKey>,
    /// The time until which each key cannot be acquired, and the token of its last holder.
    lock_delays: OrdMap<String, (u64, Payer)>,
    pub tokens: OrdMap<String, Token>,
    shard_sets: OrdMap<String, ShardSet>,
    host_drains: OrdMap<String, Payer>,
    /// The owner and the last address of each remembered host. A run ends before any would expire.
    host_owners: OrdMap<String, (Payer, String)>,
    /// The first response for each idempotency key.
    responses: OrdMap<String, (IdempotentRequest, u64, ModelResult)>,
    /// The time at which each response to a transaction expires. A run ends before any other does.
    response_expiries: OrdMap<String, u64>,
    limits: Limits,
    pub began_after: u64,
    time_ms: u64,
    grace_until_ms: Option<u64>,
}

/// The node limits that affect the model. The fuzzer reduces them in some runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Limits {
    pub session_attachments: usize,
    pub lock_requests: usize,
    pub keeps_one_response: bool,
}

#[derive(Clone, Debug)]
pub struct App {
    pub revision: u64,
    payer: Payer,
    min_available: Option<u64>,
    /// The most instances that the app had at an operator's drain. A run ends before this would be
    /// forgotten.
    size_at_drains: u64,
}

#[derive(Clone, Debug)]
struct ShardSet {
    workers: String,
    payer: Payer,
}

#[derive(Clone, Debug)]
pub struct Instance {
    ip: Option<IpAddr>,
    pub session: u64,
    pub incarnation: u64,
    pub revision: u64,
    pub health: &'static str,
    pub metadata: BTreeMap<String, String>,
}

#[derive(Clone, Debug)]
pub struct Session {
    /// The session's name. `None` for the private session of an instance.
    pub name: Option<String>,
    pub ttl_ms: u64,
    pub touched: u64,
    is_suspect: bool,
    payer: Payer,
    host: Option<OnHost>,
    options: Option<KeyOptions>,
}

#[derive(Clone, Debug)]
pub struct Document {
    pub revision: u64,
    value: String,
    payer: Payer,
}

#[derive(Clone, Debug)]
pub struct Override {
    state: &'static str,
    until_ms: Option<u64>,
    payer: Payer,
    /// The host, if this is the drain of the instance's host.
    host: Option<String>,
}

#[derive(Clone, Copy, Debug)]
pub struct Token {
    /// The revision at which the token received its current grants.
    granted: u64,
    pub changed: u64,
    pub has_grants: bool,
    quotas: Quotas,
}

impl Model {
    pub fn new(began_after: u64, limits: Limits) -> Self {
        Self {
            revision: began_after,
            last_session: began_after,
            began_after,
            limits,
            ..Self::default()
        }
    }

    /// Returns the initial state of a cluster that is restored from a backup of this state.
    pub fn restored(&self, began_after: u64, grace_ms: Option<u64>) -> Self {
        let mut new = Self::new(began_after, self.limits);
        let revision = began_after;
        for (number, session) in &self.sessions {
            new.last_session += 1;
            for (key, it) in self.instances.iter().filter(|(_, it)| it.session == *number) {
                let session = Session { touched: revision, is_suspect: false, ..session.clone() };
                new.sessions.insert(new.last_session, session);
                let session = new.last_session;
                let incarnation = revision;
                new.instances
                    .insert(key.clone(), Instance { session, incarnation, revision, ..it.clone() });
            }
        }
        for (name, app) in &self.apps {
            new.apps.insert(name.clone(), App { revision, ..app.clone() });
        }
        for (key, document) in &self.documents {
            new.documents.insert(key.clone(), Document { revision, ..document.clone() });
        }
        for (name, token) in &self.tokens {
            new.tokens
                .insert(name.clone(), Token { granted: revision, changed: revision, ..*token });
        }
        new.keys = self.restored_keys(revision).collect();
        new.lock_delays = self.lock_delays.clone();
        let time_ms = self.time_ms;
        let overrides = self.overrides.clone();
        let grace_until_ms = Some(time_ms + grace_ms.unwrap_or(self.default_grace_ms()));
        let shard_sets = self.shard_sets.clone();
        let host_drains = self.host_drains.clone();
        let host_owners = self.host_owners.clone();
        Self { time_ms, overrides, shard_sets, host_drains, host_owners, grace_until_ms, ..new }
    }

    /// Returns the default grace period in milliseconds, during which no locks or shards are
    /// granted after this state is restored from a backup. The period lasts as long as a client
    /// might still rely on a lock or shard from before the restore.
    fn default_grace_ms(&self) -> u64 {
        let workers = self.instances.iter().filter(|(key, _)| self.has_workers(&key.app));
        let lockers = self.locks.values().flatten().map(|request| request.by.session);
        let sessions =
            workers.map(|(_, live)| live.session).chain(lockers).chain(self.key_holders());
        let ttls = sessions.map(|number| self.sessions[&number].ttl_ms);
        ttls.chain(self.grace_left_ms()).fold(GRACE_MS_MIN, u64::max)
    }

    pub fn grace_left_ms(&self) -> Option<u64> {
        Some(self.grace_until_ms?.saturating_sub(self.time_ms))
    }

    /// Applies a log entry, and returns the revision and content of the expected response. A
    /// retried request gets the revision of its first attempt.
    pub fn apply(&mut self, entry: &Entry) -> (u64, ModelResult) {
        self.time_ms = self.time_ms.max(entry.time_ms);
        // Expired overrides are only removed by entries that have no author, so that the removal is
        // not attributed to a token.
        if entry.author.is_none() {
            for (key, it) in self.overrides.clone() {
                let is_due = it.until_ms.is_some_and(|until| until <= self.time_ms);
                if is_due && !entry.postponed.contains(&key) {
                    self.end_override(&key);
                }
            }
        }
        let response = self.respond_once(entry);
        self.end_sessions_without_agent();
        self.grant_locks();
        response
    }

    /// Forgets the responses that have expired by `time_ms`. A node may keep one a little longer, so
    /// `is_cached` tells whether it still has the response of a revision.
    pub fn expire_responses(&mut self, time_ms: u64, is_cached: impl Fn(u64) -> bool) {
        for (key, until_ms) in &self.response_expiries.clone() {
            if *until_ms <= time_ms.max(self.time_ms) && !is_cached(self.responses[key].1) {
                self.responses.remove(key);
                self.response_expiries.remove(key);
            }
        }
    }

    fn respond_once(&mut self, entry: &Entry) -> (u64, ModelResult) {
        let here = |response| (entry.revision, response);
        self.revision = entry.revision;
        if let Some(Author { name, known_at }) = &entry.author
            && self.tokens.get(name).is_none_or(|it| it.granted > *known_at || !it.has_grants)
        {
            return here(Err(Code::Unauthenticated));
        }
        let idempotency = entry.idempotency.as_ref();
        if let Some((first, revision, response)) =
            idempotency.and_then(|it| self.responses.get(&it.key))
        {
            let is_same = idempotency == Some(first);
            return if is_same {
                (*revision, response.clone())
            } else {
                here(Err(Code::KeyReused))
            };
        }
        if idempotency.is_some() && self.limits.keeps_one_response && !self.responses.is_empty() {
            return here(Err(Code::RateLimited));
        }
        let author = entry.author.as_ref().map(|author| author.name.clone());
        if let Err(full) = self.check_quota(&entry.write, &author) {
            return here(Err(full));
        }
        let response = self.respond(entry, &entry.write, &author);
        if let Some(request) = idempotency {
            self.responses
                .insert(request.key.clone(), (request.clone(), entry.revision, response.clone()));
            if matches!(entry.write, Write::Transact(_)) {
                self.response_expiries
                    .insert(request.key.clone(), self.time_ms + TRANSACTION_CACHED_MS);
            }
        }
        here(response)
    }

    fn respond(&mut self, entry: &Entry, write: &Write, author: &Payer) -> ModelResult {
        let revision = self.revision;
        let payer = author.clone();
        match write {
            Write::PutApp { app, min_available, condition } => {
                let current = self.apps.get(app).map(|it| it.revision);
                condition.check(current, Code::AppExists)?;
                let app = self.ensure_app(app, author);
                app.revision = revision;
                app.min_available = *min_available;
                return Ok(Reply::Put { created: current.is_none() });
            }
            Write::DeleteApp { app, cascade, condition } => {
                self.delete_app(app, *cascade, *condition)?;
            }
            Write::Register(register) => return self.register(register, author),
            Write::Patch(patch) => return self.patch(patch),
            Write::Deregister { key, incarnation, condition } => {
                let live = self.live(key, *incarnation)?.clone();
                condition.check(Some(live.revision), Code::InstanceExists)?;
                self.may_end(&live)?;
                self.end_instance(key);
                return Ok(Reply::Changed { incarnation: live.incarnation });
            }
            Write::Batch(items) => {
                let each = items.iter().map(|item| {
                    self.check_quota(item, author)
                        .and_then(|()| self.respond(entry, item, author))
                        .err()
                });
                return Ok(Reply::Each(each.collect()));
            }
            Write::PutOverride { key, state, expires_in_ms, force } => {
                self.app(&key.app)?;
                if *state == "draining" && !self.instances.contains_key(key) {
                    return Err(Code::UnknownInstance);
                }
                self.take_out_of_service(std::slice::from_ref(key), 0, *force)?;
                let until_ms = expires_in_ms.map(|ms| self.time_ms + ms);
                let value = Override { state, until_ms, payer, host: None };
                self.overrides.insert(key.clone(), value);
            }
            Write::ClearOverride(key) => {
                self.app(&key.app)?;
                self.end_override(key);
            }
            Write::PutDocument { key, value, creates_app, condition } => {
                self.may_write_to(&key.app, *creates_app)?;
                condition
                    .check(self.documents.get(key).map(|it| it.revision), Code::DocumentExists)?;
                self.ensure_app(&key.app, author);
                let document = Document { revision, value: value.clone(), payer };
                return Ok(Reply::Put {
                    created: self.documents.insert(key.clone(), document).is_none(),
                });
            }
            Write::DeleteDocument { key, condition } => {
                self.app(&key.app)?;
                let document = self.documents.get(key).ok_or(Code::UnknownDocument)?;
                condition.check(Some(document.revision), Code::DocumentExists)?;
                self.documents.remove(key);
            }
            Write::Transact(operations) => return Ok(self.transact(operations, author)),
            Write::OpenSession { options, .. } if self.lacks_agent(options.as_ref(), author) => {
                return Err(Code::UnknownHost);
            }
            Write::OpenSession { name, ttl_ms, host, options } => {
                let resumed = self.resumed(name, host.as_ref(), author);
                let number =
                    resumed.unwrap_or_else(|| self.open_session(Some(name.clone()), author));
                let session = self.touch(number);
                session.ttl_ms = ttl_ms.unwrap_or(TTL_MS_DEFAULT);
                session.host = host.clone();
                session.options = options.clone();
                host.iter().for_each(|host| self.remember_host(&host.name));
                return Ok(Reply::Opened(number));
            }
            Write::DrainHost { host, force } => self.drain_host(host, payer, *force)?,
            Write::ResumeHost(host) => self.resume_host(host)?,
            Write::TransferHost { host, owner } => self.transfer_host(host, owner)?,
            Write::CloseSession(session) => {
                self.session(*session)?;
                self.end_session(*session);
            }
            Write::Acquire { lock, by, is_shared, waits } => {
                return self.acquire(lock, by, *is_shared, *waits, entry.call, author);
            }
            Write::Leave { lock, by, call, releases } => {
                return self.leave(lock, by, *call, *releases);
            }
            Write::Release { lock, token, by } => self.release(lock, *token, by.as_ref())?,
            Write::Break { lock, token } => self.take_away(lock, *token)?,
            Write::Evict { term, sessions } => {
                for (session, touched) in sessions.iter().filter(|_| *term == entry.term) {
                    if self.session(*session).is_ok_and(|it| it.touched == *touched) {
                        self.end_session(*session);
                    }
                }
            }
            Write::Suspect { term, sessions } => {
                for (session, touched, is_suspect) in
                    sessions.iter().filter(|_| *term == entry.term)
                {
                    let current =
                        self.sessions.get_mut(session).filter(|it| it.touched == *touched);
                    current.into_iter().for_each(|it| it.is_suspect = *is_suspect);
                }
            }
            Write::Tick => {
                self.grace_until_ms = self.grace_until_ms.filter(|until| *until > self.time_ms);
            }
            &Write::PutToken { ref name, has_grants, quotas } => {
                let current = self.tokens.get(name).filter(|it| it.has_grants == has_grants);
                let granted = current.map_or(revision, |it| it.granted);
                let token = Token { granted, changed: revision, has_grants, quotas };
                self.tokens.insert(name.clone(), token);
                if !has_grants {
                    self.sessions_of(name, false).into_iter().for_each(|it| self.empty_session(it));
                }
            }
            Write::DeleteToken { name, delete_persistent } => {
                let sessions = self.sessions_of(name, *delete_persistent);
                if self.tokens.remove(name).is_none() && sessions.is_empty() {
                    return Err(Code::UnknownToken);
                }
                sessions.into_iter().for_each(|it| self.end_session(it));
            }
            Write::PutShardSet { set, workers } => {
                self.app(workers)?;
                let payer = self.shard_sets.get(set).map_or(payer, |it| it.payer.clone());
                self.shard_sets.insert(set.clone(), ShardSet { workers: workers.clone(), payer });
            }
            Write::DeleteShardSet(set) => {
                self.shard_sets.remove(set).ok_or(Code::UnknownShardSet)?;
            }
            Write::BeyondBytes { .. } | Write::Other => {}
        }
        Ok(Reply::Done)
    }

    /// Returns a description of one session or operator override that is due to expire, or `None`
    /// if there is none. Sessions with a TTL longer than `ms` milliseconds are ignored.
    ///
    /// After the clients have stopped, this should eventually return `None`.
    pub fn any_ending_within(&self, ms: u64) -> Option<String> {
        let is_short = |it: &Session| (1..=ms).contains(&it.ttl_ms) && !it.is_suspect;
        let mut sessions = self.sessions.iter().filter(|(_, it)| is_short(it));
        let mut overrides = self.overrides.iter().filter(|(_, it)| it.until_ms.is_some());
        (sessions.next().map(|(number, it)| format!("session {number}, {it:?}")))
            .or(overrides.next().map(|(key, it)| format!("{key:?}, {it:?}")))
    }

    /// Returns the instances whose sessions have expired but are retained by self-preservation.
    pub fn suspects(&self) -> impl Iterator<Item = &Key> {
        let all = self.instances.iter();
        all.filter(|(_, it)| self.sessions[&it.session].is_suspect).map(|(key, _)| key)
    }

    // Apps.

    fn app(&self, name: &str) -> Result<&App, Code> {
        self.apps.get(name).ok_or(Code::UnknownApp)
    }

    fn has_workers(&self, app: &str) -> bool {
        self.shard_sets.values().any(|set| set.workers == app)
    }

    fn may_write_to(&self, app: &str, creates_app: bool) -> Result<(), Code> {
        if creates_app { Ok(()) } else { self.app(app).map(drop) }
    }

    fn ensure_app(&mut self, name: &str, author: &Payer) -> &mut App {
        self.apps.entry(name.into()).or_insert(App {
            revision: self.revision,
            payer: author.clone(),
            min_available: None,
            size_at_drains: 0,
        })
    }

    fn delete_app(&mut self, app: &str, cascade: bool, condition: Condition) -> Result<(), Code> {
        condition.check(Some(self.app(app)?.revision), Code::AppExists)?;
        if self.has_workers(app) {
            return Err(Code::AppInUse);
        }
        let keys = self.instances.keys().chain(self.documents.keys());
        let keys = Vec::from_iter(keys.filter(|key| key.app == app).cloned());
        if !keys.is_empty() && !cascade {
            return Err(Code::AppNotEmpty);
        }
        for key in &keys {
            self.end_instance(key);
            self.documents.remove(key);
        }
        retain(&mut self.overrides, |key, _| key.app != app);
        self.apps.remove(app);
        Ok(())
    }

    // Instances.

    fn is_restored(&self, instance: &Instance) -> bool {
        instance.incarnation == self.began_after
            && self.sessions[&instance.session].ttl_ms != TTL_MS_PERSISTENT
    }

    fn live(&self, key: &Key, incarnation: Option<u64>) -> Result<&Instance, Code> {
        self.app(&key.app)?;
        let live = self.instances.get(key).ok_or(Code::UnknownInstance)?;
        match incarnation.filter(|it| *it != live.incarnation) {
            None => Ok(live),
            Some(_) if self.is_restored(live) => Err(Code::UnknownInstance),
            Some(_) => Err(Code::StaleIncarnation),
        }
    }

    /// Checks that the instance may be removed. An instance cannot be created and removed in the
    /// same revision, so the check fails if the instance was created in the current revision.
    fn may_end(&self, live: &Instance) -> Result<(), Code> {
        if live.incarnation == self.revision { Err(Code::StaleIncarnation) } else { Ok(()) }
    }

    fn register(&mut self, register: &Register, author: &Payer) -> ModelResult {
        let Register {
            key,
            ip,
            session,
            ttl_ms,
            takeover,
            creates_app,
            condition,
            health,
            metadata,
        } = register;
        self.may_write_to(&key.app, *creates_app)?;
        let live = self.instances.get(key).cloned();
        let is_absent =
            |live: &&Instance| self.is_restored(live) && *condition == Condition::Absent;
        let current = live.as_ref().filter(|live| !is_absent(live));
        condition.check(current.map(|live| live.revision), Code::InstanceExists)?;
        let is_persistent = |ttl_ms| ttl_ms == Some(TTL_MS_PERSISTENT);
        let staying = live.as_ref().filter(|live| {
            let keeps_kind =
                is_persistent(Some(self.sessions[&live.session].ttl_ms)) == is_persistent(*ttl_ms);
            (keeps_kind || ttl_ms.is_none())
                && !takeover
                && !self.is_restored(live)
                && session.is_none_or(|it| it == live.session)
        });
        let (session, incarnation) = match staying {
            Some(live) => (live.session, live.incarnation),
            None => {
                live.iter().try_for_each(|live| self.may_end(live))?;
                if let Some(session) = *session {
                    let is_there = live.as_ref().is_some_and(|live| live.session == session);
                    self.may_attach(session, is_there, author)?;
                }
                self.end_instance(key);
                (session.unwrap_or_else(|| self.open_session(None, author)), self.revision)
            }
        };
        self.ensure_app(&key.app, author);
        let touched = self.touch(session);
        if touched.name.is_none() {
            touched.ttl_ms = ttl_ms.unwrap_or(touched.ttl_ms);
            touched.payer = author.clone().or(touched.payer.take());
        }
        let revision = self.revision;
        let metadata = metadata.clone();
        self.instances.insert(
            key.clone(),
            Instance { ip: *ip, session, incarnation, revision, health, metadata },
        );
        let has_moved =
            staying.is_some_and(|live| live.ip != *ip && self.host_of(session).is_none());
        if has_moved && self.overrides.get(key).is_some_and(|it| it.host.is_some()) {
            self.overrides.remove(key);
        }
        if has_moved || staying.is_none() {
            self.inherit_drain(key);
        }
        Ok(Reply::Registered { created: staying.is_none(), incarnation })
    }

    fn patch(&mut self, patch: &Patch) -> ModelResult {
        let mut live = self.live(&patch.key, patch.incarnation)?.clone();
        patch.condition.check(Some(live.revision), Code::InstanceExists)?;
        live.metadata.retain(|name, _| !patch.clears && !patch.metadata.contains_key(name));
        live.metadata.extend(
            patch.metadata.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))),
        );
        live.revision = self.revision;
        live.health = patch.health.unwrap_or(live.health);
        let incarnation = live.incarnation;
        self.instances.insert(patch.key.clone(), live);
        Ok(Reply::Changed { incarnation })
    }

    fn end_instance(&mut self, key: &Key) {
        let Some(ended) = self.instances.remove(key) else { return };
        retain(&mut self.overrides, |of, it| of != key || it.state != "draining");
        if self.sessions[&ended.session].name.is_none() {
            self.sessions.remove(&ended.session);
        }
    }

    /// Returns the state of a live instance as clients see it.
    fn state_of(&self, key: &Key, live: &Instance) -> &'static str {
        match self.overrides.get(key) {
            Some(active) => active.state,
            None if live.health != "healthy" => live.health,
            None if self.sessions[&live.session].is_suspect => "suspect",
            None => "up",
        }
    }

    // Sessions.

    fn session(&self, number: u64) -> Result<&Session, Code> {
        self.sessions.get(&number).ok_or(Code::UnknownSession)
    }

    fn open_session(&mut self, name: Option<String>, author: &Payer) -> u64 {
        let ttl_ms = TTL_MS_DEFAULT;
        let payer = author.clone();
        self.last_session += 1;
        let session = Session {
            name,
            ttl_ms,
            touched: self.revision,
            is_suspect: false,
            payer,
            host: None,
            options: None,
        };
        self.sessions.insert(self.last_session, session);
        self.last_session
    }

    fn touch(&mut self, session: u64) -> &mut Session {
        let session = self.sessions.get_mut(&session).expect("it was checked");
        session.touched = self.revision;
        session.is_suspect = false;
        session
    }

    /// Returns the session number of each instance and each lock request.
    fn attachments(&self) -> impl Iterator<Item = u64> {
        let requests = self.locks.values().flatten().map(|request| request.by.session);
        self.instances.values().map(|live| live.session).chain(requests)
    }

    /// Checks that one more instance, lock request or key can be attached to a session. The per-session
    /// limit does not apply if `replaces` is true, which means that an existing attachment is being
    /// replaced.
    fn may_attach(&self, number: u64, replaces: bool, author: &Payer) -> Result<(), Code> {
        let session = self.session(number)?;
        let count = self.attachments().chain(self.key_holders()).filter(|it| *it == number).count();
        match (&session.payer, author) {
            _ if session.name.is_none() => Err(Code::UnknownSession),
            _ if replaces => Ok(()),
            (Some(payer), Some(author)) if payer != author => Err(Code::Forbidden),
            _ if count >= self.limits.session_attachments => Err(Code::RateLimited),
            _ => Ok(()),
        }
    }

    fn sessions_of(&self, token: &str, with_persistent: bool) -> Vec<u64> {
        let owned = self.sessions.iter().filter(|(_, it)| it.payer.as_deref() == Some(token));
        let is_of_persistent = |it: &Session| it.ttl_ms == TTL_MS_PERSISTENT && it.name.is_none();
        let owned = owned.filter(|(_, it)| with_persistent || !is_of_persistent(it));
        owned.map(|(number, _)| *number).collect()
    }

    fn end_session(&mut self, session: u64) {
        self.remember_host_of(session);
        self.empty_session(session);
        self.sessions.remove(&session);
    }

    fn empty_session(&mut self, session: u64) {
        let attached = self.instances.iter().filter(|(_, live)| live.session == session);
        for key in Vec::from_iter(attached.map(|(key, _)| key.clone())) {
            self.end_instance(&key);
        }
        self.remove_requests(|_, request| request.by.session == session);
        self.take_keys_from(session);
    }

    // Quotas.

    fn payer_of(&self, session: u64) -> Payer {
        self.sessions.get(&session)?.payer.clone()
    }

    fn objects_of(&self, payer: &Payer) -> u64 {
        let shared = self.sessions.values().filter(|it| it.name.is_some()).map(|it| &it.payer);
        let payers = (self.apps.values().map(|it| &it.payer))
            .chain(self.documents.values().map(|it| &it.payer))
            .chain(self.keys.values().map(|it| &it.payer))
            .chain(self.overrides.values().map(|it| &it.payer))
            .chain(self.shard_sets.values().map(|it| &it.payer))
            .chain(self.host_drains.values())
            .chain(self.attachments().map(|session| &self.sessions[&session].payer))
            .chain(shared);
        payers.filter(|it| *it == payer).count() as u64
    }

    /// Checks the quotas for a write that adds an object. Each object counts against the quota of
    /// one access token, and the write is rejected if that quota is used up. If the write was sent
    /// with a different token, the quota of that token is checked too.
    fn check_quota(&self, write: &Write, author: &Payer) -> Result<(), Code> {
        let is_new = |payer: Option<&Payer>| (payer != Some(author)).then(|| author.clone());
        let quotas = |payer: &Payer| Some(self.tokens.get(payer.as_ref()?)?.quotas);
        let has_few_bytes = |payer: &Payer| quotas(payer).is_some_and(|it| it.has_few_bytes);
        let gaining = match write {
            Write::BeyondBytes { token, may_join } => {
                let payer = Some(token.clone());
                let has_lock_delay = self.lock_delays.values().any(|(_, it)| *it == payer);
                let is_full = has_few_bytes(&payer)
                    && (*may_join || has_lock_delay || self.objects_of(&payer) > 0);
                return if is_full { Err(Code::RateLimited) } else { Ok(()) };
            }
            Write::PutShardSet { set, .. } if !self.shard_sets.contains_key(set) => {
                let count =
                    self.shard_sets.values().filter(|it| it.payer == *author).count() as u64;
                if quotas(author).and_then(|it| it.shard_sets).is_some_and(|most| count >= most) {
                    return Err(Code::RateLimited);
                }
                Some(author.clone())
            }
            Write::PutApp { app, .. } => (!self.apps.contains_key(app)).then(|| author.clone()),
            Write::OpenSession { name, host, .. } => {
                self.resumed(name, host.as_ref(), author).is_none().then(|| author.clone())
            }
            Write::PutDocument { key, .. } => is_new(self.documents.get(key).map(|it| &it.payer)),
            Write::Transact(operations) => {
                let gained = self.keys_gained(operations, author);
                let most = quotas(author).and_then(|it| it.objects);
                if gained > 0 && most.is_some_and(|most| self.objects_of(author) + gained > most) {
                    return Err(Code::RateLimited);
                }
                (gained > 0).then(|| author.clone())
            }
            Write::PutOverride { state: "draining", .. } => None,
            Write::PutOverride { key, .. } => {
                let old = self.overrides.get(key).filter(|it| it.state != "draining");
                is_new(old.map(|it| &it.payer))
            }
            Write::DrainHost { host, .. } => is_new(self.host_drains.get(host)),
            Write::Acquire { lock, by, .. } => {
                self.request(lock, by).is_none().then(|| self.payer_of(by.session))
            }
            Write::Register(register) => {
                self.may_write_to(&register.key.app, register.creates_app)?;
                self.gaining_by(register, author)
            }
            _ => None,
        };
        let is_full = |payer: &Payer| {
            let most = if has_few_bytes(payer) {
                Some(1)
            } else {
                quotas(payer).and_then(|it| it.objects)
            };
            most.is_some_and(|most| self.objects_of(payer) >= most)
        };
        match gaining {
            Some(payer) if author.is_some() && (is_full(&payer) || is_full(author)) => {
                Err(Code::RateLimited)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the token whose quota the instance would count against after this registration.
    /// Returns `None` if the instance already counts against that token's quota.
    fn gaining_by(&self, register: &Register, author: &Payer) -> Option<Payer> {
        let payer = |session: Option<u64>| session.map_or(author.clone(), |it| self.payer_of(it));
        let Some(live) = self.instances.get(&register.key) else {
            return Some(payer(register.session));
        };
        let is_shared = self.sessions[&live.session].name.is_some();
        let is_new_incarnation = register.takeover
            || register.ttl_ms == Some(TTL_MS_PERSISTENT)
            || self.is_restored(live);
        let session = register.session.or((!is_new_incarnation).then_some(live.session));
        // Ownership of a private session passes to the author.
        let session = session.filter(|it| is_shared || *it != live.session);
        Some(payer(session)).filter(|payer| *payer != self.payer_of(live.session))
    }
}

fn retain<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>, keeps: impl Fn(&K, &V) -> bool) {
    for (key, _) in map.clone().iter().filter(|(key, value)| !keeps(key, value)) {
        map.remove(key);
    }
}
