//! Counts what each token has stored, and rejects commands that would store more than its quotas
//! allow.
//!
//! An object counts for the token that created it, a document or an override for the one that last
//! wrote it, and an instance or a lock request for the token of its session.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use roster_probes::sometimes;
use smol_str::SmolStr;

use super::{App, CachedResponse, Catalog, Document, Instance, Override, Session, ShardSet};
use crate::access::Level;
use crate::command::{BatchItem, Command, Patch, Register, Rejection};
use crate::instance_profile::PackedProfile;
use crate::limits::{
    IDEMPOTENCY_BYTES_COUNTED_MIN, QUOTA_BYTES_DEFAULT, QUOTA_OBJECTS_DEFAULT,
    QUOTA_SHARD_SETS_DEFAULT, TTL_MS_PERSISTENT,
};
use crate::lock::LockRequest;
use crate::names::{
    AppName, DocumentName, HostName, InstanceId, InstanceKey, LockKey, SessionId, TokenName,
};
use crate::quota::{Quota, Usage};

/// Memory of an object without its texts, in bytes.
const OBJECT_BYTES: usize = 640;

/// Like [`OBJECT_BYTES`], for an app or a lock request, which may be the first in maps of their own.
const CONTAINER_BYTES: usize = 2_048;

/// Memory of a shard or a worker in one shard set or ring, and of a slot on a ring, in bytes.
const SHARD_BYTES: usize = 256;
const SLOT_BYTES: usize = 16;

/// Number of copies of a name that the state keeps, in the record and in its indexes.
const NAME_COPIES: usize = 3;

/// The sums of all objects, without the shard sets, which are few enough to be added when needed.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Ledger {
    total: Usage,
    by_token: OrdMap<TokenName, Usage>,
}

impl Ledger {
    fn change(&mut self, token: Option<&TokenName>, before: Usage, now: Usage) {
        self.total = self.total + now - before;
        let Some(token) = token else { return };
        let used = self.by_token.entry(token.clone()).or_default();
        *used = *used + now - before;
        if *used == Usage::default() {
            self.by_token.remove(token);
        }
    }
}

impl Usage {
    fn of_object(bytes: usize) -> Self {
        Self { objects: 1, bytes: bytes as u64, ..Self::default() }
    }

    pub(super) fn of_app(name: &AppName) -> Self {
        Self::of_object(CONTAINER_BYTES + NAME_COPIES * name.as_str().len())
    }

    /// The ids of the present workers are a part of their instances.
    pub(super) fn of_ring(app: &App) -> Self {
        let bytes = app.ring.as_ref().map_or(0, |ring| {
            let (departed, id_bytes) = ring.last_holders();
            ring.slots() * SLOT_BYTES + departed * SHARD_BYTES + id_bytes
        });
        Self { bytes: bytes as u64, ..Self::default() }
    }

    pub(super) fn of_instance(id: &InstanceId, instance: &Instance) -> Self {
        let id_bytes = NAME_COPIES * id.as_str().len();
        Self::of_object(OBJECT_BYTES + id_bytes + instance.profile.memory_bytes())
    }

    /// A private session is a part of its instance.
    pub(super) fn of_session(session: &Session) -> Self {
        if session.is_private() {
            Self::default()
        } else {
            let host = session.host().map_or(0, |host| {
                let texts = host.address.len() + host.version.len() + host.zone.len();
                OBJECT_BYTES + host.name.as_str().len() + texts
            });
            Self::of_object(OBJECT_BYTES + session.name().len() + host)
        }
    }

    pub(super) fn of_host_drain(host: &HostName, value: &Override) -> Self {
        Self::of_object(OBJECT_BYTES + host.as_str().len() + value.reason.len())
    }

    pub(super) fn of_lock_request(lock: &LockKey, request: &LockRequest) -> Self {
        let names = lock.name.as_str().len() + request.by.owner.len();
        Self::of_object(CONTAINER_BYTES + NAME_COPIES * names + request.value.len())
    }

    pub(super) fn of_document(name: &DocumentName, document: &Document) -> Self {
        let texts = name.as_str().len() + document.value.len() + document.by.len();
        Self::of_object(OBJECT_BYTES + texts)
    }

    pub(super) fn of_override(key: &InstanceKey, value: &Override) -> Self {
        let names = key.app.as_str().len() + key.id.as_str().len();
        Self::of_object(OBJECT_BYTES + names + value.reason.len())
    }

    pub(super) fn of_response(cached: &CachedResponse) -> Self {
        Self { response_bytes: cached.bytes.max(IDEMPOTENCY_BYTES_COUNTED_MIN), ..Self::default() }
    }

    fn of_shard_set(set: &ShardSet) -> Self {
        let shards = set.table.shard_count();
        let workers = set.table.worker_count();
        let rows = (shards + workers) * SHARD_BYTES + set.table.id_bytes();
        // A worker with shards has an index of its own.
        let bytes = (rows + workers.min(shards) * CONTAINER_BYTES) as u64;
        Self { objects: 1, bytes, shard_sets: 1, response_bytes: 0 }
    }
}

/// What a command would add to the state.
#[derive(Clone, Copy, Default)]
struct Growth<'a> {
    adds_object: bool,
    adds_bytes: bool,
    adds_shard_set: bool,
    /// The session for whose token the growth counts, if not for the command's author.
    session: Option<SessionId>,
    /// The app whose ring and shard sets grow, too.
    app: Option<&'a AppName>,
}

impl Growth<'_> {
    fn of(adds_object: bool, adds_bytes: bool) -> Self {
        Self { adds_object, adds_bytes, ..Self::default() }
    }

    fn is_any(&self) -> bool {
        self.adds_object || self.adds_bytes
    }
}

impl Catalog {
    /// Records that an object of `token` has changed its size from `before` to `now`.
    pub(super) fn charge(&mut self, token: Option<&TokenName>, before: Usage, now: Usage) {
        self.freed_bytes += before.bytes + before.response_bytes;
        if before != now {
            self.ledger.change(token, before, now);
        }
    }

    /// Like [`Self::charge`], for an object that is attached to a session.
    pub(super) fn charge_session(&mut self, session: SessionId, before: Usage, now: Usage) {
        self.charge(self.token_of(session).cloned().as_ref(), before, now);
    }

    fn token_of(&self, session: SessionId) -> Option<&TokenName> {
        self.sessions.get(&session)?.token.as_ref()
    }

    /// Returns what a token has stored.
    pub fn usage_of(&self, token: &TokenName) -> Usage {
        let sets = self.shard_sets.values().filter(|set| set.record.token.as_ref() == Some(token));
        let counted = self.ledger.by_token.get(token).copied().unwrap_or_default();
        sets.fold(counted, |sum, set| sum + Usage::of_shard_set(set))
    }

    /// Returns what all clients together have stored.
    pub fn usage(&self) -> Usage {
        self.shard_sets.values().fold(self.ledger.total, |sum, set| sum + Usage::of_shard_set(set))
    }

    /// Returns the bytes of all objects that were replaced or removed since this node loaded the
    /// state. The difference between two versions is the memory that keeping the older one costs.
    pub fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    /// Returns whether a command by `author` would store more than is stored now.
    pub fn would_grow(&self, command: &Command, author: Option<&TokenName>) -> bool {
        let item_grows = |item: &BatchItem| match item {
            BatchItem::Register(c) => {
                self.growth_by_registration(c, self.instance(&c.key), author).is_any()
            }
            BatchItem::Deregister(_) | BatchItem::Displace(_) => false,
        };
        match command {
            Command::Batch(batch) => batch.items.iter().any(item_grows),
            command => self.growth(command, author).is_any(),
        }
    }

    /// Rejects a command that would store more for a token that has reached a quota. Registrations
    /// are left to [`Self::check_quotas_of_registration`].
    pub(super) fn check_quotas(&self, command: &Command) -> Result<(), Rejection> {
        match (&self.touched.author, command) {
            (None, _) | (_, Command::Register(_)) => Ok(()),
            (Some(author), _) => self.check_growth(author, self.growth(command, Some(author))),
        }
    }

    /// `live` is the instance that has the id now, which the caller has looked up anyway.
    pub(super) fn check_quotas_of_registration(
        &self,
        c: &Register,
        live: Option<&Arc<Instance>>,
    ) -> Result<(), Rejection> {
        let Some(author) = &self.touched.author else { return Ok(()) };
        self.check_growth(author, self.growth_by_registration(c, live, Some(author)))
    }

    fn check_growth(&self, author: &TokenName, growth: Growth<'_>) -> Result<(), Rejection> {
        if !growth.is_any() {
            return Ok(());
        }
        let app = growth.app.and_then(|name| self.app(name));
        let ring = app.filter(|app| app.ring.is_some());
        let other = growth.session.and_then(|id| self.token_of(id)).filter(|it| *it != author);
        for name in other.into_iter().chain([author]) {
            // Nobody enlarges a ring for which it would have no room, whoever pays for it.
            let of_other = ring.filter(|app| app.record.token.as_ref() != Some(name));
            let used = self.usage_of(name) + of_other.map(|app| app.ring_usage).unwrap_or_default();
            if growth.adds_shard_set {
                let default = QUOTA_SHARD_SETS_DEFAULT;
                self.check_quota(name, Quota::ShardSets, used.shard_sets, default)?;
            }
            if growth.adds_object {
                self.check_quota(name, Quota::Objects, used.objects, QUOTA_OBJECTS_DEFAULT)?;
            }
            self.check_quota(name, Quota::Bytes, used.bytes, QUOTA_BYTES_DEFAULT)?;
        }
        let ring_payer = ring.and_then(|app| app.record.token.as_ref());
        growth.app.map_or(Ok(()), |app| self.check_payers_of(app, ring_payer))
    }

    /// Refuses to let an app grow if that enlarges a ring or a shard set whose token has no bytes
    /// left. A token that may only read the app is left out, or it could stop the registrations of
    /// another team.
    fn check_payers_of(&self, app: &AppName, of_ring: Option<&TokenName>) -> Result<(), Rejection> {
        let may_join = |name: &&TokenName| {
            let token = self.access.tokens.get(*name);
            token.is_some_and(|token| token.grants.require(Level::Join, app.as_str()).is_ok())
        };
        let records = self.shard_sets.values().map(|set| &set.record);
        let enlarged = records.filter(|set| set.config.covers(app) || set.config.workers == *app);
        let of_sets = enlarged.filter_map(|set| set.token.as_ref());
        let tokens: BTreeSet<_> = of_sets.chain(of_ring).collect();
        tokens.into_iter().filter(may_join).try_for_each(|name| {
            self.check_quota(name, Quota::Bytes, self.usage_of(name).bytes, QUOTA_BYTES_DEFAULT)
        })
    }

    fn check_quota(
        &self,
        name: &TokenName,
        quota: Quota,
        used: u64,
        default: u64,
    ) -> Result<(), Rejection> {
        match self.access.tokens.get(name).and_then(|token| token.quota(quota, default)) {
            Some(limit) if used >= limit => {
                sometimes!("a token reached a quota");
                Err(Rejection::QuotaReached { token: name.clone(), quota, limit })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// An object that passes from one token to another is a new one for the latter.
    fn growth<'a>(&self, command: &'a Command, author: Option<&TokenName>) -> Growth<'a> {
        let replacing = |old: Option<(&Option<TokenName>, usize)>, bytes: usize| {
            let own = old.filter(|(token, _)| token.as_ref() == author);
            Growth::of(own.is_none(), own.is_some_and(|(_, before)| bytes > before))
        };
        match command {
            Command::Register(c) => self.growth_by_registration(c, self.instance(&c.key), author),
            Command::Patch(c) => {
                let live = self.instance(&c.key);
                let growth = Growth::of(false, live.is_some_and(|live| enlarges(c, live)));
                Growth { session: live.map(|live| live.session), app: Some(&c.key.app), ..growth }
            }
            Command::AcquireLock(c) => {
                let known = self.lock_request_of(&c.by, &c.lock);
                let is_larger = known.is_some_and(|known| c.value.len() > known.value.len());
                Growth { session: Some(c.by.session), ..Growth::of(known.is_none(), is_larger) }
            }
            Command::PutDocument(c) => {
                let old = self.document(&c.app, &c.name);
                let old = old.map(|old| (&old.token, old.value.len() + old.by.len()));
                replacing(old, c.value.len() + c.by.len())
            }
            Command::PutOverride(c) => {
                let old = self.override_of(&c.key).map(|old| (&old.token, old.reason.len()));
                replacing(old, c.reason.len())
            }
            Command::PutApp(c) => Growth::of(self.app(&c.app).is_none(), false),
            Command::PutRing(c) => Growth::of(false, self.ring(&c.app).is_none()),
            Command::PutShardSet(c) => {
                let is_new = self.shard_set(&c.set).is_none();
                Growth { adds_shard_set: is_new, ..Growth::of(is_new, true) }
            }
            Command::OpenSession(c) => Growth::of(self.resumed_by(c, author).is_none(), false),
            Command::DrainHost(c) => {
                let old = self.host_drain(&c.host).map(|old| (&old.token, old.reason.len()));
                replacing(old, c.reason.len())
            }
            _ => Growth::default(),
        }
    }

    fn growth_by_registration<'a>(
        &self,
        c: &'a Register,
        live: Option<&Arc<Instance>>,
        author: Option<&TokenName>,
    ) -> Growth<'a> {
        let app = Some(&c.key.app);
        let Some(live) = live else {
            return Growth { session: c.session, app, ..Growth::of(true, false) };
        };
        let passes =
            author.is_some() && self.session(live.session).is_some_and(Session::is_private);
        let is_persistent = c.ttl_ms == Some(TTL_MS_PERSISTENT);
        let stays = !c.takeover && !is_persistent && !self.is_restored(live) && !passes;
        let named = c.session.filter(|named| !passes || *named != live.session);
        let session = named.or(stays.then_some(live.session));
        let token = session.map_or(author, |session| self.token_of(session));
        let bytes = |it: &PackedProfile| it.memory_bytes() - it.health().detail.len();
        let is_larger =
            bytes(&c.profile) > bytes(&live.profile) || c.profile.weight() > live.profile.weight();
        Growth { session, app, ..Growth::of(token != self.token_of(live.session), is_larger) }
    }

    /// Adds up all objects from scratch.
    pub(super) fn recomputed_ledger(&self) -> Ledger {
        let mut ledger = Ledger::default();
        let mut add = |token: Option<&TokenName>, now| ledger.change(token, Usage::default(), now);
        let mut has_tokens = false;
        for session in self.sessions.values() {
            has_tokens |= session.token.is_some();
            add(session.token.as_ref(), Usage::of_session(session));
        }
        let token_of = |session| if has_tokens { self.token_of(session) } else { None };
        for (name, app) in &self.apps {
            add(app.record.token.as_ref(), Usage::of_app(name) + Usage::of_ring(app));
            for (id, instance) in &app.instances {
                add(token_of(instance.session), Usage::of_instance(id, instance));
            }
            for (name, document) in &app.documents {
                add(document.token.as_ref(), Usage::of_document(name, document));
            }
        }
        for (key, lock) in &self.locks {
            for request in lock.lock_requests() {
                add(token_of(request.by.session), Usage::of_lock_request(key, request));
            }
        }
        for (key, value) in &self.overrides {
            add(value.token.as_ref(), Usage::of_override(key, value));
        }
        for (host, value) in &self.host_drains {
            add(value.token.as_ref(), Usage::of_host_drain(host, value));
        }
        for cached in self.cached_responses.values() {
            add(cached.token.as_ref(), Usage::of_response(cached));
        }
        ledger
    }
}

/// Returns whether a patch makes any part of an instance larger. Its health does not count: a full
/// quota must not keep a broken instance in service.
fn enlarges(patch: &Patch, live: &Instance) -> bool {
    let profile = &live.profile;
    let mut entries = patch.metadata.entries.iter();
    let bytes = |tags: &[SmolStr]| tags.iter().map(SmolStr::len).sum::<usize>();
    let are_larger =
        |tags: &[SmolStr]| tags.len() > profile.tags().len() || bytes(tags) > bytes(profile.tags());
    entries.any(|(key, value)| {
        value.as_ref().map(|value| value.len()) > profile.metadata().get(key).map(str::len)
    }) || patch.payload.as_ref().is_some_and(|payload| payload.len() > profile.payload().len())
        || patch.tags.as_deref().is_some_and(are_larger)
        || patch.weight.is_some_and(|weight| weight > profile.weight())
}
