//! Tracks how much each token stores, and rejects commands that would exceed its quotas.
//!
//! An object is normally charged to the token that created it. Documents, keys and overrides are
//! charged to the token that last wrote them. Instances and lock requests are charged to the token that
//! owns their session.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use roster_probes::sometimes;
use smol_str::SmolStr;

use super::{
    App, CachedResponse, Catalog, Document, Host, HostRecord, Instance, Override, Session, ShardSet,
};
use crate::access::Level;
use crate::command::{AppPolicy, BatchItem, Command, OverrideState, Patch, Register, Rejection};
use crate::health::CheckResult;
use crate::instance_profile::PackedProfile;
use crate::kv::{Entry, KeyOperation};
use crate::limits::{IDEMPOTENCY_BYTES_COUNTED_MIN, TTL_MS_PERSISTENT};
use crate::lock::LockRequest;
use crate::names::{
    AppName, DocumentName, HostName, InstanceId, InstanceKey, KeyName, LockKey, SessionId,
    TokenName,
};
use crate::quota::{Quota, Usage};
use crate::shards::ShardTable;

/// Estimated memory of an object in bytes, excluding its strings.
const OBJECT_BYTES: usize = 640;

/// Estimated memory usage of an app or a lock request in bytes, excluding strings. This is larger
/// than [`OBJECT_BYTES`] because creating an app or a lock request may also allocate new maps.
const CONTAINER_BYTES: usize = 2_048;

/// Estimated memory in bytes that a shard set uses for each shard and each worker. Also used for
/// each former worker that a ring remembers.
const SHARD_BYTES: usize = 256;
/// Estimated memory of one ring slot, in bytes.
const SLOT_BYTES: usize = 16;

/// Number of copies of a name that the state keeps, in the record and in its indexes.
const NAME_COPIES: usize = 3;

/// Running totals of usage, overall and per token.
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

    /// Changes the table of a shard set, and records how its size has changed.
    pub fn tracking<T>(
        &mut self,
        set: &mut ShardSet,
        change: impl FnOnce(&mut ShardTable) -> T,
    ) -> T {
        let before = Usage::of_shard_set(set);
        let result = change(&mut set.table);
        let now = Usage::of_shard_set(set);
        if before != now {
            self.change(set.record.token.as_ref(), before, now);
        }
        result
    }
}

impl Usage {
    fn of_object(bytes: usize) -> Self {
        Self { objects: 1, bytes: bytes as u64, ..Self::default() }
    }

    pub(super) fn of_app(name: &AppName, policy: &AppPolicy) -> Self {
        Self::of_object(CONTAINER_BYTES + NAME_COPIES * name.as_str().len() + policy.heap_bytes())
    }

    /// Returns the storage used by an app's hash ring. Excludes the ids of the instances that are
    /// currently on the ring, because each id is already counted in the size of its instance.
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

    /// Returns how much quota a session uses. Returns zero for a session that was created
    /// implicitly for a single instance, because the instance's usage already includes that
    /// session.
    pub(super) fn of_session(session: &Session) -> Self {
        if session.is_private() {
            Self::default()
        } else {
            let host = session.host().map_or(0, |host| {
                let string_bytes = host.address.len() + host.version.len() + host.zone.len();
                let checks: usize = host.checks.iter().map(CheckResult::bytes).sum();
                OBJECT_BYTES + host.name.as_str().len() + string_bytes + checks
            });
            let options = session.options().map_or(0, |options| {
                let host = options.host.as_ref().map_or(0, |host| host.as_str().len());
                let checks = options.checks.iter().map(|check| {
                    let instance = check.instance.as_ref();
                    let names =
                        instance.map_or(0, |it| it.app.as_str().len() + it.id.as_str().len());
                    OBJECT_BYTES + names + check.id.len()
                });
                NAME_COPIES * host + checks.sum::<usize>()
            });
            Self::of_object(OBJECT_BYTES + session.name().len() + host + options)
        }
    }

    pub(super) fn of_host_drain(host: &HostName, value: &Override) -> Self {
        Self::of_object(OBJECT_BYTES + host.as_str().len() + value.reason.len())
    }

    pub(super) fn of_host_record(record: &HostRecord) -> Self {
        let strings = record.name.as_str().len() + record.address.len();
        let external = record.external.as_ref().map_or(0, |it| it.bytes());
        Self::of_object(OBJECT_BYTES + NAME_COPIES * strings + external)
    }

    pub(super) fn of_key(key: &KeyName, entry: &Entry) -> Self {
        Self::of_object(OBJECT_BYTES + key.as_str().len() + entry.value.0.len())
    }

    pub(super) fn of_lock_delay(key: &KeyName) -> Self {
        Self { objects: 0, ..Self::of_object(OBJECT_BYTES + key.as_str().len()) }
    }

    pub(super) fn of_lock_request(lock: &LockKey, request: &LockRequest) -> Self {
        let names = lock.name.as_str().len() + request.by.owner.len();
        Self::of_object(CONTAINER_BYTES + NAME_COPIES * names + request.value.len())
    }

    pub(super) fn of_document(name: &DocumentName, document: &Document) -> Self {
        let string_bytes = name.as_str().len() + document.value.len() + document.by.len();
        Self::of_object(OBJECT_BYTES + string_bytes)
    }

    pub(super) fn of_override(key: &InstanceKey, value: &Override) -> Self {
        let names = key.app.as_str().len() + key.id.as_str().len();
        Self::of_object(OBJECT_BYTES + names + value.reason.len())
    }

    pub(super) fn of_response(cached: &CachedResponse) -> Self {
        Self { response_bytes: cached.bytes.max(IDEMPOTENCY_BYTES_COUNTED_MIN), ..Self::default() }
    }

    pub(super) fn of_shard_set(set: &ShardSet) -> Self {
        let shards = set.table.shard_count();
        let workers = set.table.worker_count();
        let rows =
            (shards + workers) * SHARD_BYTES + set.table.id_bytes() + set.table.trouble_bytes();
        // A worker with shards has an index of its own.
        let bytes = (rows + workers.min(shards) * CONTAINER_BYTES) as u64;
        Self { objects: 1, bytes, shard_sets: 1, response_bytes: 0 }
    }
}

/// What a command would add to the state.
#[derive(Clone, Copy, Default)]
struct Growth<'a> {
    adds_object: bool,
    /// The number of added objects beyond the first.
    further_objects: u64,
    adds_bytes: bool,
    adds_shard_set: bool,
    /// The session that the new data is attached to. The data counts towards the quota of the token
    /// that owns this session. If there is no session, the data counts towards the quota of the
    /// token that sent the command.
    session: Option<SessionId>,
    /// The app in which the command registers or changes an instance. This can also make the app's
    /// hash ring and shard sets grow.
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
    /// Records that an object charged to `token` has changed in size from `before` to `now`.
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

    pub(super) fn token_of(&self, session: SessionId) -> Option<&TokenName> {
        self.sessions.get(&session)?.token.as_ref()
    }

    /// Returns the storage used by a token.
    pub fn usage_of(&self, token: &TokenName) -> Usage {
        self.ledger.by_token.get(token).copied().unwrap_or_default()
    }

    /// Returns a token's limit for a storage quota, or `None` if it has none.
    pub fn storage_quota(&self, token: &TokenName, quota: Quota) -> Option<u64> {
        self.access.tokens.get(token)?.quota(quota, self.limits().default_of(quota)?)
    }

    /// Returns each token that stores anything, with its usage. It may have been revoked.
    pub fn usage_by_token(&self) -> impl Iterator<Item = (&TokenName, &Usage)> {
        self.ledger.by_token.iter()
    }

    /// Returns the total storage used by all clients.
    pub fn usage(&self) -> Usage {
        self.ledger.total
    }

    /// Returns the total size in bytes of all objects that were replaced or removed since this node
    /// loaded the state. Subtracting the values for two versions of the catalogue gives the extra
    /// memory needed to keep the older version alive.
    pub fn freed_bytes(&self) -> u64 {
        self.freed_bytes
    }

    /// Returns whether a command sent by `author` would increase the amount of stored data.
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

    /// Rejects a command that would store more data for a token that has reached a quota.
    /// Registrations are checked separately, by [`Self::check_quotas_of_registration`].
    pub(super) fn check_quotas(&self, command: &Command) -> Result<(), Rejection> {
        match (&self.touched.author, command) {
            (None, _) | (_, Command::Register(_)) => Ok(()),
            (Some(author), _) => self.check_growth(author, self.growth(command, Some(author))),
        }
    }

    /// Checks the quotas for a registration. `live` is the instance that is currently registered
    /// under the same id, which the caller has already looked up.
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
            // A token may only enlarge a ring that would fit into its own quota, even if the ring
            // is charged to another token.
            let of_other = ring.filter(|app| app.record.token.as_ref() != Some(name));
            let used = self.usage_of(name) + of_other.map(|app| app.ring_usage).unwrap_or_default();
            if growth.adds_shard_set {
                self.check_quota(name, Quota::ShardSets, used.shard_sets)?;
            }
            if growth.adds_object {
                self.check_quota(name, Quota::Objects, used.objects + growth.further_objects)?;
            }
            self.check_quota(name, Quota::Bytes, used.bytes)?;
        }
        let ring_payer = ring.and_then(|app| app.record.token.as_ref());
        growth.app.map_or(Ok(()), |app| self.check_payers_of(app, ring_payer))
    }

    /// Checks the storage quotas (in bytes) that are affected when an app grows.
    ///
    /// When an app grows, so do its hash ring and any shard sets that use the app. Each of these
    /// objects is charged to the access token that owns the object. The check fails if one of those
    /// tokens has reached its quota.
    ///
    /// A token is not checked if it can only read the app. Otherwise, the token's owner could block
    /// another team's registrations.
    fn check_payers_of(&self, app: &AppName, of_ring: Option<&TokenName>) -> Result<(), Rejection> {
        let may_join = |name: &&TokenName| {
            let token = self.access.tokens.get(*name);
            token.is_some_and(|token| token.grants.require(Level::Join, app.as_str()).is_ok())
        };
        let of_sets = self.sets_of(app).filter_map(|(_, set)| set.record.token.as_ref());
        let tokens: BTreeSet<_> = of_sets.chain(of_ring).collect();
        tokens
            .into_iter()
            .filter(may_join)
            .try_for_each(|name| self.check_quota(name, Quota::Bytes, self.usage_of(name).bytes))
    }

    fn check_quota(&self, name: &TokenName, quota: Quota, used: u64) -> Result<(), Rejection> {
        match self.storage_quota(name, quota) {
            Some(limit) if used >= limit => {
                sometimes!("a token reached a quota");
                Err(Rejection::QuotaReached { token: name.clone(), quota, limit })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns what `command` would add to the state. An object that is transferred to another
    /// token counts as a new object for that token.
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
                let existing = self.lock_request_of(&c.by, &c.lock);
                let is_larger =
                    existing.is_some_and(|existing| c.value.len() > existing.value.len());
                Growth { session: Some(c.by.session), ..Growth::of(existing.is_none(), is_larger) }
            }
            Command::PutDocument(c) => {
                let old = self.document(&c.app, &c.name);
                let old = old.map(|old| (&old.token, old.value.len() + old.by.len()));
                replacing(old, c.value.len() + c.by.len())
            }
            // A drain is how an instance is removed without losing calls, and it ends with it.
            Command::PutOverride(c)
                if c.state == OverrideState::Draining && self.has_fleet_limits() =>
            {
                Growth::default()
            }
            Command::PutOverride(c) => {
                // Maintenance outlasts its instance, so it does not inherit a drain's exemption.
                let is_exempt = |old: &&Override| {
                    old.state == OverrideState::Draining && self.has_fleet_limits()
                };
                let old = self.override_of(&c.key).filter(|old| !is_exempt(old));
                replacing(old.map(|old| (&old.token, old.reason.len())), c.reason.len())
            }
            Command::PutApp(c) => {
                let old = self.app(&c.app).map(|old| old.record.policy.heap_bytes());
                Growth::of(old.is_none(), c.policy.heap_bytes() > old.unwrap_or(0))
            }
            Command::PutRing(c) => Growth::of(false, self.ring(&c.app).is_none()),
            Command::PutShardSet(c) => match self.shard_set(&c.set) {
                Some(old) => {
                    let may_grow = c.config.may_exceed(&old.record.config);
                    Growth::of(false, may_grow || !self.has_fleet_limits())
                }
                None => Growth { adds_shard_set: true, ..Growth::of(true, true) },
            },
            Command::OpenSession(c) => {
                let resumed = self.resumed_by(c, author).and_then(|id| self.session(id)?.host());
                let bytes = |host: Option<&Host>| {
                    let checks = host.iter().flat_map(|host| &host.checks);
                    checks.map(CheckResult::fixed_bytes).sum::<usize>()
                };
                Growth::of(resumed.is_none(), bytes(c.host.as_deref()) > bytes(resumed))
            }
            Command::RegisterHost(c) => {
                let old = self.host_record(&c.host);
                let old = old.and_then(|old| Some((&old.owner, old.external.as_ref()?.bytes())));
                replacing(old, c.external.bytes())
            }
            Command::Transact(c) => {
                let mut new_keys = BTreeSet::new();
                let mut adds_bytes = false;
                for operation in &c.operations {
                    let KeyOperation::Put(put) = operation else { continue };
                    let old = self.key(&put.key).map(|old| (&old.token, old.value.0.len()));
                    let growth = replacing(old, put.value.0.len());
                    new_keys.extend(growth.adds_object.then_some(&put.key));
                    adds_bytes |= growth.adds_bytes;
                }
                let further_objects = new_keys.len().saturating_sub(1) as u64;
                Growth { further_objects, ..Growth::of(!new_keys.is_empty(), adds_bytes) }
            }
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
        let keeps_token = (!is_persistent && !passes) || self.updates_service_of_owner(c, live);
        let stays = !c.takeover && !self.is_restored(live) && keeps_token;
        let named = c.session.filter(|named| !passes || *named != live.session);
        let session = named.or(stays.then_some(live.session));
        let token = session.map_or(author, |session| self.token_of(session));
        let bytes = |it: &PackedProfile| it.memory_bytes() - it.message_bytes();
        let is_larger =
            bytes(&c.profile) > bytes(&live.profile) || c.profile.weight() > live.profile.weight();
        Growth { session, app, ..Growth::of(token != self.token_of(live.session), is_larger) }
    }

    /// Recomputes how much storage each token uses, by scanning all objects in the catalog.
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
            add(
                app.record.token.as_ref(),
                Usage::of_app(name, &app.record.policy) + Usage::of_ring(app),
            );
            for (id, instance) in &app.instances {
                add(token_of(instance.session), Usage::of_instance(id, instance));
            }
            for (name, document) in &app.documents {
                add(document.token.as_ref(), Usage::of_document(name, document));
            }
        }
        for set in self.shard_sets.values() {
            add(set.record.token.as_ref(), Usage::of_shard_set(set));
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
        for record in self.host_records.all() {
            add(record.payer(), Usage::of_host_record(record));
        }
        for (key, entry) in &self.keys.entries {
            add(entry.token.as_ref(), Usage::of_key(key, entry));
        }
        for (key, delay) in &self.keys.lock_delays {
            add(delay.token.as_ref(), Usage::of_lock_delay(key));
        }
        for cached in self.cached_responses.values() {
            add(cached.token.as_ref(), Usage::of_response(cached));
        }
        ledger
    }
}

/// Returns whether a patch makes any part of an instance larger. Health changes are ignored, so
/// that a broken instance can report itself as unhealthy even if its token has reached a quota.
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
