//! The records of the replicated state. Each is part of the state hash. Snapshots store records
//! with their field names, except sessions and instances, whose fields are stored by position. A
//! new field of those two types must therefore come last and have a default.

use std::ops::{Index, IndexMut};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use smol_str::SmolStr;
use twox_hash::XxHash64;

use crate::access::{SessionKey, Token};
use crate::command::{
    AppPolicy, FIRST_CLUSTER_VERSION, Outcome, OverrideState, ShardSetConfig, Stamp,
};
use crate::eviction::{EvictionMode, Scope, SelfPreservation};
pub use crate::health::State;
use crate::instance_profile::{PackedProfile, Shapes};
use crate::limits::{SESSION_ATTACHMENTS_MAX, TTL_MS_MAX, TTL_MS_PERSISTENT};
use crate::lock::LockRequest;
use crate::msgpack;
use crate::names::{
    AppName, DocumentName, HostName, IdempotencyKey, Incarnation, InstanceId, InstanceKey, LockKey,
    Revision, SessionId, ShardId, ShardSetName, TokenName,
};
use crate::quota::Usage;
use crate::ring::Ring;
use crate::shards::scaling::ScalingState;
use crate::shards::{Shard, ShardTable};

/// The position and time of a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct At {
    /// The entry's log index.
    pub revision: Revision,
    /// The term in which the entry was proposed.
    pub term: u64,
    pub stamp: Stamp,
}

/// An app with its live instances and its documents. The fields marked as derived are computed from
/// the records of the state, and are not part of snapshots.
#[derive(Clone, Debug)]
pub struct App {
    /// Derived: the name of the app. Sessions that refer to one of the app's instances share this
    /// `Arc` instead of copying the name.
    pub(crate) name: Arc<AppName>,
    pub record: AppRecord,
    pub instances: OrdMap<InstanceId, Arc<Instance>>,
    pub documents: OrdMap<DocumentName, Arc<Document>>,
    /// Derived: the size of the documents as counted against `DOCUMENTS_BYTES_MAX`.
    pub document_bytes: u64,
    /// Derived: the size of the instances as counted for quotas.
    pub instance_bytes: u64,
    /// Derived: the size of the ring as last counted for quotas.
    pub(crate) ring_usage: Usage,
    /// The ring, if enabled. It contains the live instances that are in service.
    pub ring: Option<Arc<Ring>>,
    /// Derived: number of shard sets that use this app's instances as workers.
    pub worker_sets: u32,
    /// Derived: the numbers of instances by the state that they would have without overrides.
    pub(crate) counts: Counts,
    /// Derived: the version, zone and metadata keys that the app's instances have in common, stored
    /// once to save memory.
    pub(crate) shapes: Shapes,
}

/// The record of an app, without its instances and documents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AppRecord {
    pub policy: AppPolicy,
    /// The revision at which the app was created or its policy last set, used as its `ETag`.
    pub revision: Revision,
    /// The revision of the last change to the app's instances or to the states that operators set
    /// for them (overrides), used as the `ETag` of the list of instances.
    pub members_changed: Revision,
    /// The time at which the app became empty, in cluster time ([`Clock::cluster_ms`]); `None`
    /// while it has instances.
    pub empty_since_ms: Option<u64>,
    /// The revision of the last change to the app's documents, including deletions; 0 if the app
    /// never had any. [`App::documents_changed`] replaces that 0 with a real revision.
    pub documents_changed: Revision,
    /// The token for whose quotas it counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenName>,
}

impl AppRecord {
    /// Returns all fields except `members_changed`. Every registration changes that field, so it is
    /// hashed separately and the rest need not be hashed again. So is `token`, if there is one.
    pub(crate) fn rarely_changed(&self) -> impl PartialEq + Serialize + '_ {
        let Self {
            policy,
            revision,
            members_changed: _,
            empty_since_ms,
            documents_changed,
            token: _,
        } = self;
        (policy, revision, empty_since_ms, documents_changed)
    }
}

/// A live instance. Its shard (the work that it causes for a worker) exists exactly as long as the
/// instance. So the state needs no list of shards, only their assignments in each [`ShardSet`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Instance {
    pub profile: PackedProfile,
    pub session: SessionId,
    pub incarnation: Incarnation,
    /// The revision of the instance's last change, used as its `ETag`.
    pub revision: Revision,
    /// The leader's wall clock at registration, milliseconds since 1970, for display.
    pub registered_at_ms: u64,
}

impl Instance {
    /// Returns the state that the instance has unless an override hides it. `suspects` are the
    /// sessions that are suspect.
    pub(crate) fn own_state(&self, suspects: &OrdSet<SessionId>) -> State {
        self.profile.health().status.state(suspects.contains(&self.session))
    }
}

/// A session: the unit that heartbeats renew. The time of the last heartbeat is known to the leader
/// only and not stored here.
//
// There is about one session per instance, so the fields are kept small to save memory.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "StoredSession")]
pub struct Session {
    ttl_ms: u32,
    /// Number of instances and lock requests attached to it, at most `SESSION_ATTACHMENTS_MAX`.
    pub attachments: u16,
    /// True while the session misses heartbeats and self-preservation delays its eviction.
    pub suspect: bool,
    /// The revision at which the session was opened, or last renewed by a registration or a lock
    /// request. An eviction that names an older revision is ignored, since the leader proposed it
    /// without knowing of that renewal.
    pub touched: Revision,
    /// The token with which the session was opened. The session ends with that token, and counts
    /// for its quotas with everything that is attached to it.
    pub token: Option<TokenName>,
    owner: Owner,
}

const _: () =
    assert!(TTL_MS_MAX <= u32::MAX as u64 && SESSION_ATTACHMENTS_MAX <= u16::MAX as usize);

/// The machine of the agent that has opened a session. All sessions with its name are one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    pub name: HostName,
    pub address: SmolStr,
    /// The version of the agent.
    pub version: SmolStr,
    pub zone: SmolStr,
}

/// The two kinds of session.
#[derive(Clone, Debug)]
enum Owner {
    /// Opened by a client and shared by several instances and locks, with a name for display.
    Named(SessionName),
    /// Private: created for an instance that registered without a session, and ends with that
    /// instance. Snapshots do not store the instance's app and id here, so they are `None` until
    /// the loader has filled them in from the instance's record.
    Instance(Option<(Arc<AppName>, InstanceId)>),
}

impl Default for Owner {
    fn default() -> Self {
        Self::Named(SessionName::default())
    }
}

impl Session {
    /// Creates a session with this TTL. The caller must keep the TTL within `TTL_MS_MAX`.
    pub fn of_ttl(ttl_ms: u64) -> Self {
        let mut session = Self::default();
        session.set_ttl_ms(ttl_ms);
        session
    }

    /// Creates a private session: one that belongs to a single instance and ends with it.
    pub(crate) fn of_instance(ttl_ms: u64, app: Arc<AppName>, id: InstanceId) -> Self {
        Self { owner: Owner::Instance(Some((app, id))), ..Self::of_ttl(ttl_ms) }
    }

    /// Sets a name for display, and the host if the session is that of an agent.
    pub fn named(self, name: SmolStr, host: Option<Host>) -> Self {
        Self { owner: Owner::Named(SessionName::new(name, host)), ..self }
    }

    /// Returns the host if the session is that of an agent.
    pub fn host(&self) -> Option<&Host> {
        match &self.owner {
            Owner::Named(SessionName(name)) => name.as_ref()?.1.as_ref(),
            Owner::Instance(_) => None,
        }
    }

    pub fn ttl_ms(&self) -> u64 {
        self.ttl_ms.into()
    }

    pub fn set_ttl_ms(&mut self, ttl_ms: u64) {
        self.ttl_ms = u32::try_from(ttl_ms).unwrap_or(u32::MAX);
    }

    /// Returns true if the session is that of a persistent instance, and so never expires.
    pub fn is_persistent(&self) -> bool {
        self.ttl_ms() == TTL_MS_PERSISTENT
    }

    /// Returns the name for display; may be empty.
    pub fn name(&self) -> &str {
        match &self.owner {
            Owner::Named(name) => name.as_str(),
            Owner::Instance(_) => "",
        }
    }

    /// Returns true if the session was created for a single instance and ends with it.
    pub fn is_private(&self) -> bool {
        matches!(self.owner, Owner::Instance(_))
    }

    /// Returns the instance that this session was created for; `None` if a client opened it.
    pub fn instance(&self) -> Option<(&AppName, &InstanceId)> {
        match &self.owner {
            Owner::Instance(Some((app, id))) => Some((app, id)),
            Owner::Instance(None) | Owner::Named(_) => None,
        }
    }

    /// Clears the app and id of the instance that this session was created for, if any. Snapshots
    /// do not store them here; the snapshot loader restores them with [`Self::set_instance`].
    pub(crate) fn without_derived(mut self) -> Self {
        if let Owner::Instance(instance) = &mut self.owner {
            *instance = None;
        }
        self
    }

    /// Sets the instance that this session was created for. Returns false if a client opened the
    /// session, or if the instance is already set.
    pub(crate) fn set_instance(&mut self, app: &Arc<AppName>, id: &InstanceId) -> bool {
        let is_free = matches!(self.owner, Owner::Instance(None));
        if is_free {
            self.owner = Owner::Instance(Some((app.clone(), id.clone())));
        }
        is_free
    }
}

/// Compares only the data that snapshots store, so ignores the app and id in `owner`.
impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        let Self { ttl_ms, attachments, suspect, touched, token, owner: _ } = other;
        (self.ttl_ms, self.attachments, self.suspect, self.touched)
            == (*ttl_ms, *attachments, *suspect, *touched)
            && (self.is_private(), self.name()) == (other.is_private(), other.name())
            && (&self.token, self.host()) == (token, other.host())
    }
}

impl Serialize for Session {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Fields are stored by position, so only the last ones can be left out.
        let are_set = [self.suspect, self.token.is_some(), self.host().is_some()];
        let optional = are_set.iter().rposition(|is_set| *is_set).map_or(0, |last| last + 1);
        let mut fields = serializer.serialize_struct("Session", 5 + optional)?;
        fields.serialize_field("ttl_ms", &self.ttl_ms)?;
        fields.serialize_field("name", self.name())?;
        fields.serialize_field("private", &self.is_private())?;
        fields.serialize_field("touched", &self.touched)?;
        fields.serialize_field("attachments", &self.attachments)?;
        if optional > 0 {
            fields.serialize_field("suspect", &self.suspect)?;
        }
        if optional > 1 {
            fields.serialize_field("token", &self.token)?;
        }
        if optional > 2 {
            fields.serialize_field("host", &self.host())?;
        }
        fields.end()
    }
}

/// The stored form of a [`Session`].
#[derive(Deserialize)]
struct StoredSession {
    ttl_ms: u32,
    name: SmolStr,
    private: bool,
    touched: Revision,
    attachments: u16,
    #[serde(default)]
    suspect: bool,
    #[serde(default)]
    token: Option<TokenName>,
    #[serde(default)]
    host: Option<Host>,
}

impl From<StoredSession> for Session {
    fn from(stored: StoredSession) -> Self {
        let StoredSession { ttl_ms, name, private, touched, attachments, suspect, token, host } =
            stored;
        let owner = if private {
            Owner::Instance(None)
        } else {
            Owner::Named(SessionName::new(name, host))
        };
        Self { ttl_ms, attachments, suspect, touched, token, owner }
    }
}

/// The display name of a session, and its host. Most sessions have neither, so they are behind a
/// pointer to keep [`Session`] small.
#[derive(Clone, Debug, Default)]
struct SessionName(Option<Arc<(SmolStr, Option<Host>)>>);

impl SessionName {
    fn new(name: SmolStr, host: Option<Host>) -> Self {
        Self((!name.is_empty() || host.is_some()).then(|| Arc::new((name, host))))
    }

    fn as_str(&self) -> &str {
        self.0.as_ref().map_or("", |name| name.0.as_str())
    }
}

/// A setting that an operator forces. `Override<OverrideState>` takes an instance id out of
/// service; in maintenance even while it is not registered. `Override<EvictionMode>` allows or suspends evictions
/// regardless of self-preservation, for one app or for all.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Override<S = OverrideState> {
    pub state: S,
    pub reason: SmolStr,
    /// The time at which the override expires, in cluster time ([`Clock::cluster_ms`]); `None` if
    /// it never does.
    pub expires_at_ms: Option<u64>,
    /// The expiry on the leader's wall clock, for display.
    pub expires_wall_ms: Option<u64>,
    /// The leader's wall clock when the override was set, milliseconds since 1970, for display.
    pub since_ms: u64,
    pub revision: Revision,
    /// The token for whose quotas it counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenName>,
}

/// A small JSON document of an app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// JSON as sent, without insignificant whitespace, so it contains no line breaks.
    pub value: Arc<str>,
    /// Author of the last change, free text.
    pub by: SmolStr,
    /// The revision of the document's last change, used as its `ETag`.
    pub revision: Revision,
    /// The leader's wall clock at the last change, milliseconds since 1970, for display.
    pub changed_at_ms: u64,
    /// The token for whose quotas it counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenName>,
}

/// A shard set with the assignments of its shards.
#[derive(Clone, Debug)]
pub struct ShardSet {
    pub record: ShardSetRecord,
    /// The assignment of shards to workers.
    pub table: ShardTable,
}

/// The record of a shard set, without its shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ShardSetRecord {
    pub config: Arc<ShardSetConfig>,
    /// The revision of the last change to the configuration, used as the set's `ETag`. Changes of
    /// shards do not count.
    pub revision: Revision,
    /// The revision of the last change to any shard of the set.
    pub epoch: Revision,
    /// The recommended number of workers, if the configuration asks for one.
    pub scaling: Option<ScalingState>,
    /// Set while suspects hold shards of the set, or it has unassigned shards but no available
    /// worker. That raises an alarm. The value is the start of that condition, in milliseconds
    /// since 1970 on the leader's wall clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_workers_since_ms: Option<u64>,
    /// The token for whose quotas it counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenName>,
}

/// The first response to a request, cached for its idempotency key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CachedResponse {
    /// Digest of the request. A different request with the same key is rejected.
    pub digest: (u64, u64),
    pub outcome: Outcome,
    /// The time at which the response is removed, in cluster time ([`Clock::cluster_ms`]).
    pub until_ms: u64,
    /// Size of the key and the encoded response, counted against `IDEMPOTENCY_BYTES_MAX`.
    pub bytes: u64,
    /// The token for whose quotas it counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenName>,
}

/// Numbers of live instances by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts([u64; State::ALL.len()]);

impl Index<State> for Counts {
    type Output = u64;

    fn index(&self, state: State) -> &u64 {
        &self.0[state as usize]
    }
}

impl IndexMut<State> for Counts {
    fn index_mut(&mut self, state: State) -> &mut u64 {
        &mut self.0[state as usize]
    }
}

impl FromIterator<(State, u64)> for Counts {
    fn from_iter<I: IntoIterator<Item = (State, u64)>>(parts: I) -> Self {
        let mut counts = Self::default();
        parts.into_iter().for_each(|(state, count)| counts[state] += count);
        counts
    }
}

impl From<OverrideState> for State {
    fn from(state: OverrideState) -> Self {
        match state {
            OverrideState::Draining => Self::Draining,
            OverrideState::Maintenance => Self::Maintenance,
        }
    }
}

/// A record of a snapshot. [`crate::catalog::Catalog::records`] returns each record after those
/// that it refers to: an app comes before its ring, instances and documents, a session before
/// everything attached to it, a shard set before its shards, a lock before its requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Record {
    Clock(Clock),
    Session {
        id: SessionId,
        value: Session,
    },
    App {
        app: AppName,
        value: AppRecord,
    },
    Instance {
        key: InstanceKey,
        value: Arc<Instance>,
    },
    Document {
        app: AppName,
        name: DocumentName,
        value: Arc<Document>,
    },
    Override {
        key: InstanceKey,
        value: Override,
    },
    Ring {
        app: AppName,
        value: Arc<Ring>,
    },
    /// A shard set. In a snapshot it comes after the instances and the states that operators set
    /// for them, because the snapshot loader needs both to find the set's workers.
    ShardSet {
        set: ShardSetName,
        value: ShardSetRecord,
    },
    Shard {
        set: ShardSetName,
        shard: ShardId,
        value: Shard,
    },
    /// A lock or an election, with the revision of its last change.
    LockQueue {
        lock: LockKey,
        revision: Revision,
    },
    LockRequest {
        lock: LockKey,
        value: Arc<LockRequest>,
    },
    Kept {
        key: IdempotencyKey,
        part: u32,
        value: CachedResponse,
    },
    /// The hash that the state had at a recent log index. Nodes publish these hashes, so that their
    /// states can be compared.
    HashMark {
        index: u64,
        hash: u64,
    },
    /// The status of self-preservation for a group of instances. In a snapshot it comes after the
    /// apps.
    SelfPreservation {
        scope: Scope,
        value: SelfPreservation,
    },
    /// An operator's order to allow or suspend the evictions of a group of instances. In a snapshot
    /// it comes after the apps.
    EvictionOverride {
        scope: Scope,
        value: Override<EvictionMode>,
    },
    /// An access token.
    Token {
        name: TokenName,
        value: Arc<Token>,
    },
    /// The key that signs session ids. A backup does not have it.
    SessionKey(SessionKey),
    /// An operator's drain of a host, which need not have an agent now.
    HostDrain {
        host: HostName,
        value: Override,
    },
}

/// Cluster-wide times, counters and settings. The times change with every command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    /// Cluster time: milliseconds during which the cluster had a leader.
    pub cluster_ms: u64,
    /// The leader's wall clock at the last applied command, in milliseconds since 1970. It may go
    /// back, so that a wrong clock leaves no trace in later dates. Timers run on `cluster_ms`.
    pub wall_ms: u64,
    /// The last session id assigned.
    pub last_session: u64,
    /// The revision just before this cluster's first log entry. Revisions and session ids start
    /// above it, so they never repeat those of an earlier cluster at the same addresses (invariant
    /// S15). Records restored from a backup get this revision.
    pub began_after: Revision,
    /// The version of the commands and records that the cluster uses. A node whose binary has a
    /// lower [`crate::command::CLUSTER_VERSION`] cannot be a member.
    pub cluster_version: u32,
    /// The number of nodes that should be Raft voters; 0 means all. The other nodes are standbys:
    /// they have all data, and take the place of lost voters.
    pub voters: u32,
    /// The end of the grace period after a restore, in cluster time. While it is set, no lock,
    /// election or shard is granted (invariant S17).
    pub grace_until_ms: Option<u64>,
}

impl Default for Clock {
    fn default() -> Self {
        Self {
            cluster_ms: 0,
            wall_ms: 0,
            last_session: 0,
            began_after: Revision(0),
            cluster_version: FIRST_CLUSTER_VERSION,
            voters: 0,
            grace_until_ms: None,
        }
    }
}

/// Seed of the state hash. Increase it when the same encoded bytes of a record get another meaning.
/// Otherwise nodes of different versions could compute equal hashes for different states.
const HASH_SCHEMA: u64 = 1;

/// The wrapping sum of XXH64(kind, key, bytes) over all records. A change subtracts the old record
/// and adds the new one, without iterating over the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateHash(u64);

impl StateHash {
    pub(crate) fn add<K: Serialize, V: Serialize>(&mut self, kind: u8, key: &K, value: &V) {
        self.0 = self.0.wrapping_add(hash_of(kind, key, value));
    }

    pub(crate) fn subtract<K: Serialize, V: Serialize>(&mut self, kind: u8, key: &K, value: &V) {
        self.0 = self.0.wrapping_sub(hash_of(kind, key, value));
    }

    /// Updates the hash after a change of a record or of a part of it. `None` means that the record
    /// does not exist, before or after the change.
    pub(crate) fn change<K: Serialize, V: Serialize + PartialEq>(
        &mut self,
        kind: u8,
        key: &K,
        before: Option<V>,
        now: Option<V>,
    ) {
        if before != now {
            before.inspect(|value| self.subtract(kind, key, value));
            now.inspect(|value| self.add(kind, key, value));
        }
    }

    pub(crate) fn change_app(
        &mut self,
        app: &AppName,
        before: Option<&AppRecord>,
        now: Option<&AppRecord>,
    ) {
        let rarely = AppRecord::rarely_changed;
        self.change(kind::APP, app, before.map(rarely), now.map(rarely));
        // Hashed separately: every registration changes this small value, but not the rest of the
        // record.
        let members = |record: &AppRecord| record.members_changed;
        self.change(kind::MEMBERS, app, before.map(members), now.map(members));
        let token = |record: Option<&AppRecord>| record?.token.clone();
        self.change(kind::APP_TOKEN, app, token(before), token(now));
    }

    /// Updates the hash after a change of a shard set's record. The configuration is hashed
    /// separately from the rest, as it may name a thousand apps and rarely changes.
    pub(crate) fn change_shard_set(
        &mut self,
        set: &ShardSetName,
        before: Option<&ShardSetRecord>,
        now: Option<&ShardSetRecord>,
    ) {
        let config = |record: &ShardSetRecord| (record.config.clone(), record.revision);
        self.change(kind::SHARD_SET, set, before.map(config), now.map(config));
        let state = |record: &ShardSetRecord| (record.epoch, record.scaling);
        self.change(kind::SHARD_SET_STATE, set, before.map(state), now.map(state));
        let token = |record: Option<&ShardSetRecord>| record?.token.clone();
        self.change(kind::SHARD_SET_TOKEN, set, token(before), token(now));
    }

    pub(crate) fn add_instance(&mut self, key: &InstanceKey, value: &Instance) {
        self.0 = self.0.wrapping_add(hash_of_instance(key, value));
    }

    pub(crate) fn subtract_instance(&mut self, key: &InstanceKey, value: &Instance) {
        self.0 = self.0.wrapping_sub(hash_of_instance(key, value));
    }

    pub(crate) fn add_session(&mut self, id: SessionId, value: &Session) {
        self.0 = self.0.wrapping_add(hash_of_session(id, value));
    }

    pub(crate) fn subtract_session(&mut self, id: SessionId, value: &Session) {
        self.0 = self.0.wrapping_sub(hash_of_session(id, value));
    }

    /// Returns the final hash, which includes the [`Clock`] record. That record changes with every
    /// command, so it is added when the hash is read instead of being kept in the sum.
    pub(crate) fn with_clock(mut self, clock: &Clock) -> u64 {
        self.add(kind::CLOCK, &(), clock);
        self.0
    }
}

/// Tags that are hashed with each record to tell the kinds of record apart. The numbers must not
/// change, or nodes of different versions would compute different state hashes. `Record::HashMark`
/// has no tag: it only stores an earlier state hash, and is not hashed itself.
pub(crate) mod kind {
    pub const CLOCK: u8 = 0;
    pub const SESSION: u8 = 1;
    pub const APP: u8 = 2;
    pub const INSTANCE: u8 = 3;
    pub const OVERRIDE: u8 = 4;
    pub const CACHED_RESPONSE: u8 = 5;
    pub const DOCUMENT: u8 = 6;
    pub const RING: u8 = 7;
    pub const SHARD_SET: u8 = 8;
    pub const SHARD_SET_STATE: u8 = 9;
    pub const SHARD: u8 = 10;
    pub const LOCK: u8 = 11;
    pub const LOCK_REQUEST: u8 = 12;
    pub const SELF_PRESERVATION: u8 = 13;
    pub const EVICTION_OVERRIDE: u8 = 14;
    pub const MEMBERS: u8 = 15;
    pub const TOKEN: u8 = 16;
    pub const SESSION_KEY: u8 = 17;
    pub const APP_TOKEN: u8 = 18;
    pub const SHARD_SET_TOKEN: u8 = 19;
    pub const HOST_DRAIN: u8 = 20;
}

fn hash_of<K: Serialize, V: Serialize>(kind: u8, key: &K, value: &V) -> u64 {
    hash_of_bytes(kind, |bytes| {
        msgpack::write(bytes, &(key, value)).expect("encoding a record to memory cannot fail");
    })
}

// Instances and sessions are hashed at every registration, so they use a simple encoding that is
// faster than msgpack.

fn hash_of_instance(key: &InstanceKey, value: &Instance) -> u64 {
    let Instance { profile, session, incarnation, revision, registered_at_ms } = value;
    hash_of_bytes(kind::INSTANCE, |bytes| {
        for number in [session.0, incarnation.0, revision.0, *registered_at_ms] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        let [shape, own] = profile.texts();
        for text in [key.app.as_str(), key.id.as_str(), shape, own] {
            write_text(bytes, text);
        }
        bytes.extend_from_slice(profile.payload());
        if let Some(health) = profile.reported_health() {
            write_text(bytes, health.status.as_str());
            write_text(bytes, &health.detail);
        }
        profile.aliases().iter().for_each(|alias| write_text(bytes, alias));
        for tag in profile.tags() {
            // No alias is empty, so a tag does not hash like one.
            write_text(bytes, "");
            write_text(bytes, tag);
        }
    })
}

/// Hashes only the data that snapshots store, so ignores the app and id in `owner`.
fn hash_of_session(id: SessionId, value: &Session) -> u64 {
    let Session { ttl_ms, attachments, suspect, touched, token, owner: _ } = value;
    hash_of_bytes(kind::SESSION, |bytes| {
        for number in [id.0, touched.0, u64::from(*ttl_ms) << 32 | u64::from(*attachments)] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&[u8::from(*suspect), u8::from(value.is_private())]);
        bytes.extend_from_slice(value.name().as_bytes());
        if let Some(token) = token {
            write_text(bytes, token.as_str());
        }
        if let Some(Host { name, address, version, zone }) = value.host() {
            [name.as_str(), address, version, zone]
                .into_iter()
                .for_each(|it| write_text(bytes, it));
        }
    })
}

/// Writes the length first, so that adjacent texts cannot be confused.
fn write_text(bytes: &mut Vec<u8>, text: &str) {
    bytes.extend_from_slice(&(text.len() as u64).to_le_bytes());
    bytes.extend_from_slice(text.as_bytes());
}

/// Hashes a record of this kind, whose bytes `write` appends.
fn hash_of_bytes(kind: u8, write: impl FnOnce(&mut Vec<u8>)) -> u64 {
    thread_local! {
        static SCRATCH: std::cell::RefCell<Vec<u8>> = const { std::cell::RefCell::new(Vec::new()) };
    }
    SCRATCH.with_borrow_mut(|bytes| {
        bytes.clear();
        bytes.push(kind);
        write(bytes);
        XxHash64::oneshot(HASH_SCHEMA, bytes)
    })
}

/// Computes the hash of a state from scratch, to check the incremental one.
pub fn recomputed_hash(records: impl Iterator<Item = Record>) -> u64 {
    let mut hash = StateHash::default();
    let mut clock = Clock::default();
    for record in records {
        hash.add_record(&record);
        if let Record::Clock(found) = record {
            clock = found;
        }
    }
    hash.with_clock(&clock)
}

impl StateHash {
    /// Adds a record to the hash. Skips [`Record::HashMark`], which is never hashed, and the
    /// [`Clock`] record, which [`Self::with_clock`] adds.
    pub(crate) fn add_record(&mut self, record: &Record) {
        match record {
            Record::Session { id, value } => self.add_session(*id, value),
            Record::App { app, value } => self.change_app(app, None, Some(value)),
            Record::Instance { key, value } => self.add_instance(key, value),
            Record::Document { app, name, value } => {
                self.add(kind::DOCUMENT, &(app, name), value);
            }
            Record::Override { key, value } => self.add(kind::OVERRIDE, key, value),
            Record::Ring { app, value } => {
                self.add(kind::RING, app, &(value.epoch(), value.recomputed_fingerprint()));
            }
            Record::ShardSet { set, value } => self.change_shard_set(set, None, Some(value)),
            Record::Shard { set, shard, value } => self.add(kind::SHARD, &(set, shard), value),
            Record::LockQueue { lock, revision } => self.add(kind::LOCK, lock, revision),
            Record::LockRequest { lock, value } => self.add(kind::LOCK_REQUEST, lock, value),
            Record::SelfPreservation { scope, value } => {
                self.add(kind::SELF_PRESERVATION, scope, value);
            }
            Record::EvictionOverride { scope, value } => {
                self.add(kind::EVICTION_OVERRIDE, scope, value);
            }
            Record::HostDrain { host, value } => self.add(kind::HOST_DRAIN, host, value),
            Record::Kept { key, part, value } => {
                self.add(kind::CACHED_RESPONSE, &(key, part), value);
            }
            Record::Token { name, value } => self.add(kind::TOKEN, name, value),
            Record::SessionKey(key) => self.add(kind::SESSION_KEY, &(), key),
            Record::Clock(_) | Record::HashMark { .. } => {}
        }
    }

    /// Adds the hash of another set of records, which gives the hash of both sets.
    pub(crate) fn add_hash(&mut self, other: Self) {
        self.0 = self.0.wrapping_add(other.0);
    }
}
