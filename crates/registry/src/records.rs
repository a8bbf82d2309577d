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
    AppPolicy, FIRST_CLUSTER_VERSION, Outcome, OverrideState, SessionOptions, ShardSetConfig, Stamp,
};
use crate::eviction::{EvictionMode, Scope, SelfPreservation};
use crate::health::CheckResult;
pub use crate::health::State;
use crate::instance_profile::{PackedProfile, Shapes};
use crate::kv::{Entry, LockDelay};
use crate::limits::{
    FOREIGN_TTL_MS_MAX, IMPLICIT_APP_EMPTY_MS, SESSION_ATTACHMENTS_MAX, TTL_MS_PERSISTENT,
};
use crate::lock::LockRequest;
use crate::msgpack;
use crate::names::{
    AppName, DocumentName, HostName, IdempotencyKey, Incarnation, InstanceId, InstanceKey, KeyName,
    LockKey, Revision, SessionId, ShardId, ShardSetName, TokenName,
};
use crate::quota::Usage;
use crate::ring::Ring;
use crate::shards::scaling::ScalingState;
use crate::shards::{Shard, ShardTable, WorkerFailure};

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
    /// The total size of the app's documents in bytes, which is limited by `DOCUMENTS_BYTES_MAX`.
    /// Derived from the stored records.
    pub document_bytes: u64,
    /// The total size of the app's instances in bytes, as counted for quotas. This is derived data.
    pub instance_bytes: u64,
    /// The amount that the app's ring currently counts against quotas. Recomputed from the ring
    /// whenever quota usage is updated.
    pub(crate) ring_usage: Usage,
    /// The ring, if enabled. It contains the live instances that are in service.
    pub ring: Option<Arc<Ring>>,
    /// The number of shard sets that use this app's instances as workers. Derived from the stored
    /// records.
    pub worker_sets: u32,
    /// The number of instances in each state. If an operator has overridden an instance's state,
    /// the instance is counted under the state it would have without the override. Derived from the
    /// instance records.
    pub(crate) counts: Counts,
    /// A cache that saves memory by letting instances share one copy of their version, their zone
    /// and their list of metadata keys. Derived from the stored records.
    pub(crate) shapes: Shapes,
}

/// The record of an app, without its instances and documents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AppRecord {
    pub policy: AppPolicy,
    /// The revision at which the app's policy was last set, either at creation or later. Used as
    /// the app's `ETag`.
    pub revision: Revision,
    /// The revision at which any of the app's instances, or an operator's override for one of them,
    /// last changed. Used as the `ETag` of the instance list.
    pub members_changed: Revision,
    /// The time at which the app became empty, in cluster time ([`Clock::cluster_ms`]); `None`
    /// while it has instances.
    pub empty_since_ms: Option<u64>,
    /// The revision at which one of the app's documents was last written or deleted, or 0 if the
    /// app never had a document. If you need a revision that is never 0, use
    /// [`App::documents_changed`].
    pub documents_changed: Revision,
    /// The token whose quotas the app counts against.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenName>,
    /// The app's size when an operator last took one of its instances out of service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recent_size: Option<RecentSize>,
    /// True if a registration or a document created the app, and nobody has set its policy since.
    /// Such an app is deleted once it has been empty for `IMPLICIT_APP_EMPTY_MS`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_implicit: bool,
}

/// The number of instances that an app had at a recent drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentSize {
    pub instances: u64,
    /// The time after which this record is ignored, in cluster time ([`Clock::cluster_ms`]).
    pub until_ms: u64,
}

impl AppRecord {
    /// Returns how long the app may be empty before it is deleted, if nobody has configured it.
    pub fn default_removal_ms(&self) -> Option<u64> {
        self.is_implicit.then_some(IMPLICIT_APP_EMPTY_MS)
    }

    /// Returns all fields except `members_changed` and the optional ones, which are hashed
    /// separately. This avoids rehashing the other fields whenever a registration updates
    /// `members_changed`.
    pub(crate) fn rarely_changed(&self) -> impl PartialEq + Serialize + '_ {
        let Self {
            policy,
            revision,
            members_changed: _,
            empty_since_ms,
            documents_changed,
            token: _,
            recent_size: _,
            is_implicit: _,
        } = self;
        (policy, revision, empty_since_ms, documents_changed)
    }
}

/// A live instance.
///
/// A [`ShardSet`] can treat the instance as a shard (a unit of work) and assign it to a worker.
/// Such a shard exists exactly as long as the instance, so it needs no record of its own. Each
/// shard set stores only the shard's assignment.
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
    /// Returns the state of the instance, ignoring any override. `suspects` is the set of suspect
    /// sessions.
    pub(crate) fn own_state(&self, suspects: &OrdSet<SessionId>) -> State {
        self.profile.health().status.state(suspects.contains(&self.session))
    }
}

/// A session, which is a lease that a client keeps alive by sending heartbeats. The time of the
/// last heartbeat is not stored here; only the leader knows it.
//
// There is about one session per instance, so the fields are kept small to save memory.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "StoredSession")]
pub struct Session {
    ttl_ms: u32,
    /// Number of instances, lock requests and held keys attached to this session, at most
    /// `SESSION_ATTACHMENTS_MAX`.
    pub attachments: u16,
    /// True if the session has expired but is not evicted yet, because self-preservation is slowing
    /// down evictions.
    pub suspect: bool,
    /// The revision at which the session was opened, or last renewed by a registration or a lock
    /// request. An eviction that was based on an older revision is ignored, because the leader
    /// proposed it without knowing about the renewal.
    pub touched: Revision,
    /// The token with which the session was opened. The session ends when that token is revoked.
    /// The session and everything attached to it count against the token's quotas.
    pub token: Option<TokenName>,
    owner: Owner,
}

const _: () =
    assert!(FOREIGN_TTL_MS_MAX <= u32::MAX as u64 && SESSION_ATTACHMENTS_MAX <= u16::MAX as usize);

/// The machine that an agent runs on, stored in the agent's session. Sessions with the same host
/// name belong to the same host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    pub name: HostName,
    pub address: SmolStr,
    /// The version of the agent.
    pub version: SmolStr,
    pub zone: SmolStr,
    /// The checks of the host itself. The agent also lists them in each of its instances.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<CheckResult>,
}

/// The owner and the last known address of a host. Unlike the agents' sessions, this record outlasts
/// a reboot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// The name, in the case in which it was first used.
    pub name: HostName,
    /// The token whose agents determine the address; `None` if they use no token.
    pub owner: Option<TokenName>,
    /// The address that the owner's agent last reported; empty if it has not run yet.
    pub address: SmolStr,
    /// The time at which the record is removed unless the host is in use or drained, in cluster
    /// time ([`Clock::cluster_ms`]).
    pub expires_at_ms: u64,
    /// True if the owner's last agent was evicted, and none has started since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed: bool,
    /// Set if the host was registered without an agent. The record then does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<Arc<ExternalHost>>,
}

impl HostRecord {
    /// Returns the token whose quotas the record counts against. Only an external host has one: a
    /// token cannot delete the other records to make room.
    pub(crate) fn payer(&self) -> Option<&TokenName> {
        self.external.as_ref().and(self.owner.as_ref())
    }

    pub(crate) fn forget_status(&mut self) {
        self.has_failed = false;
        self.external = None;
    }
}

/// The details of a host that runs no agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExternalHost {
    /// Opaque bytes.
    pub payload: serde_bytes::ByteBuf,
    pub checks: Vec<CheckResult>,
}

impl ExternalHost {
    /// Returns the approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.payload.len() + self.checks.iter().map(CheckResult::bytes).sum::<usize>()
    }
}

/// The two kinds of session.
#[derive(Clone, Debug)]
enum Owner {
    /// Shared: opened explicitly by a client, and usable by several instances and locks. Most
    /// sessions are private, so the details are behind a pointer to keep [`Session`] small.
    Named(Option<Arc<Details>>),
    /// Private: created for an instance that registered without a session. It ends when that
    /// instance ends. The instance's app and id are not stored in the session's snapshot record, so
    /// they are `None` until the loader fills them in.
    Instance(Option<(Arc<AppName>, InstanceId)>),
}

impl Default for Owner {
    fn default() -> Self {
        Self::Named(None)
    }
}

impl Session {
    /// Creates a session with this TTL. The caller must keep the TTL within `FOREIGN_TTL_MS_MAX`.
    pub fn of_ttl(ttl_ms: u64) -> Self {
        let mut session = Self::default();
        session.set_ttl_ms(ttl_ms);
        session
    }

    /// Creates a private session: one that belongs to a single instance and ends with it.
    pub(crate) fn of_instance(ttl_ms: u64, app: Arc<AppName>, id: InstanceId) -> Self {
        Self { owner: Owner::Instance(Some((app, id))), ..Self::of_ttl(ttl_ms) }
    }

    /// Sets the session's display name and host. Only an agent's session has a host.
    pub fn named(self, name: SmolStr, host: Option<Host>) -> Self {
        Self { owner: Details { name, host, options: None }.into(), ..self }
    }

    /// Sets the options of a shared session. Has no effect on a private one.
    pub(crate) fn with_options(self, options: Option<SessionOptions>) -> Self {
        if self.is_private() || self.options() == options.as_ref() {
            return self;
        }
        let details = Details { options, ..self.details().cloned().unwrap_or_default() };
        Self { owner: details.into(), ..self }
    }

    fn details(&self) -> Option<&Details> {
        match &self.owner {
            Owner::Named(details) => details.as_deref(),
            Owner::Instance(_) => None,
        }
    }

    pub fn options(&self) -> Option<&SessionOptions> {
        self.details()?.options.as_ref()
    }

    /// Returns the session's host, or `None` if the session does not belong to an agent.
    pub fn host(&self) -> Option<&Host> {
        self.details()?.host.as_ref()
    }

    pub fn ttl_ms(&self) -> u64 {
        self.ttl_ms.into()
    }

    pub fn set_ttl_ms(&mut self, ttl_ms: u64) {
        self.ttl_ms = u32::try_from(ttl_ms).unwrap_or(u32::MAX);
    }

    /// Returns true if the session never expires, like that of a persistent instance.
    pub fn is_persistent(&self) -> bool {
        self.ttl_ms() == TTL_MS_PERSISTENT
    }

    /// Returns the session's display name, which may be empty.
    pub fn name(&self) -> &str {
        self.details().map_or("", |details| &details.name)
    }

    /// Returns true if the session was created for a single instance and ends with it.
    pub fn is_private(&self) -> bool {
        matches!(self.owner, Owner::Instance(_))
    }

    /// Returns the instance that owns this session, if the session was created automatically for an
    /// instance. Returns `None` if a client opened the session explicitly.
    pub fn instance(&self) -> Option<(&AppName, &InstanceId)> {
        match &self.owner {
            Owner::Instance(Some((app, id))) => Some((app, id)),
            Owner::Instance(None) | Owner::Named(_) => None,
        }
    }

    /// Clears the session's reference to the instance that it was created for, if any. Snapshots
    /// omit this reference. The snapshot loader restores it with [`Self::set_instance`].
    pub(crate) fn without_derived(mut self) -> Self {
        if let Owner::Instance(instance) = &mut self.owner {
            *instance = None;
        }
        self
    }

    /// Sets the instance that owns this session. Only a session that was created automatically for
    /// an instance can have such an owner. Returns false for any other session, or if the owner is
    /// already set.
    pub(crate) fn set_instance(&mut self, app: &Arc<AppName>, id: &InstanceId) -> bool {
        let is_free = matches!(self.owner, Owner::Instance(None));
        if is_free {
            self.owner = Owner::Instance(Some((app.clone(), id.clone())));
        }
        is_free
    }
}

/// Compares only the data that snapshots store. A session that was created for a single instance
/// also holds that instance's app name and id. The comparison ignores these two values.
impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        let Self { ttl_ms, attachments, suspect, touched, token, owner: _ } = other;
        (self.ttl_ms, self.attachments, self.suspect, self.touched)
            == (*ttl_ms, *attachments, *suspect, *touched)
            && (self.is_private(), &self.token) == (other.is_private(), token)
            && self.details() == other.details()
    }
}

impl Serialize for Session {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Fields are stored by position, so only the last ones can be left out.
        let are_set =
            [self.suspect, self.token.is_some(), self.host().is_some(), self.options().is_some()];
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
        if optional > 3 {
            fields.serialize_field("options", &self.options())?;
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
    #[serde(default)]
    options: Option<SessionOptions>,
}

impl From<StoredSession> for Session {
    fn from(stored: StoredSession) -> Self {
        let StoredSession {
            ttl_ms,
            name,
            private,
            touched,
            attachments,
            suspect,
            token,
            host,
            options,
        } = stored;
        let owner =
            if private { Owner::Instance(None) } else { Details { name, host, options }.into() };
        Self { ttl_ms, attachments, suspect, touched, token, owner }
    }
}

/// The fields that only a shared session has.
#[derive(Clone, Debug, Default, PartialEq)]
struct Details {
    /// The display name.
    name: SmolStr,
    host: Option<Host>,
    options: Option<SessionOptions>,
}

impl From<Details> for Owner {
    fn from(details: Details) -> Self {
        Self::Named((details != Details::default()).then(|| Arc::new(details)))
    }
}

/// A setting that an operator has made manually. There are two kinds:
///
/// - `Override<OverrideState>` takes an instance out of service. If the state is `maintenance`, the
///   override applies even while the instance is not registered.
/// - `Override<EvictionMode>` allows or suspends evictions for one app or for all apps. It takes
///   precedence over self-preservation, which automatically slows down mass evictions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Override<S = OverrideState> {
    pub state: S,
    pub reason: SmolStr,
    /// The time at which the override expires, in cluster time ([`Clock::cluster_ms`]); `None` if
    /// it never does.
    pub expires_at_ms: Option<u64>,
    /// The time at which the override expires, according to the leader's wall clock. Only used for
    /// display.
    pub expires_wall_ms: Option<u64>,
    /// The time at which the override was set, in milliseconds since the Unix epoch. It comes from
    /// the leader's wall clock and is only used for display.
    pub since_ms: u64,
    pub revision: Revision,
    /// The token whose quotas the override counts against.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenName>,
}

/// A small JSON document that belongs to an app.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// The JSON text that the client sent, with insignificant whitespace removed. It contains no
    /// line breaks.
    pub value: Arc<str>,
    /// Author of the last change, free text.
    pub by: SmolStr,
    /// The revision of the document's last change, used as its `ETag`.
    pub revision: Revision,
    /// The leader's wall-clock time when the document was last changed, in milliseconds since 1970.
    /// Used only for display.
    pub changed_at_ms: u64,
    /// The token whose quotas the document counts against.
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
    /// The revision of the last change to the configuration, used as the set's `ETag`. It is not
    /// updated when the set's shards change.
    pub revision: Revision,
    /// The revision of the last change to any shard of the set.
    pub epoch: Revision,
    /// The recommended number of workers, if the configuration has a scaling policy.
    pub scaling: Option<ScalingState>,
    /// The time at which some of the set's shards were left without a live worker, in milliseconds
    /// since 1970 on the leader's wall clock. The field is set, and an alarm is raised, in these
    /// cases:
    ///
    /// - Shards are held by a worker that has expired but is not evicted yet.
    /// - Shards are unassigned, and no worker is available to take them.
    /// - The set has more shards than its available workers may hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_workers_since_ms: Option<u64>,
    /// The token whose quotas the shard set counts against.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenName>,
    /// See [`ShardTable::worker_failures`].
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub failing_workers: OrdMap<InstanceId, WorkerFailure>,
}

/// The cached response to a request that had an idempotency key. Retries with the same key receive
/// this response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CachedResponse {
    /// Digest of the request. A different request with the same key is rejected.
    pub digest: (u64, u64),
    pub outcome: Outcome,
    /// The time at which the response is removed, in cluster time ([`Clock::cluster_ms`]).
    pub until_ms: u64,
    /// Size of the key and the encoded response, counted against `IDEMPOTENCY_BYTES_MAX`.
    pub bytes: u64,
    /// The access token whose storage usage includes this cached response.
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

/// A record in a snapshot. [`crate::catalog::Catalog::records`] returns each record after the
/// records that it refers to:
///
/// - an app before its ring, instances and documents;
/// - a session before everything attached to it;
/// - a shard set before its shards;
/// - a lock before its requests.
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
    /// A shard set. In a snapshot it comes after the instances and their overrides, because the
    /// snapshot loader needs both to determine the set's workers.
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
    /// A response cached for an idempotency key.
    CachedResponse {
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
    /// An operator's decision to allow or suspend evictions for a group of instances. In a
    /// snapshot, these records follow the app records.
    EvictionOverride {
        scope: Scope,
        value: Override<EvictionMode>,
    },
    /// An access token.
    Token {
        name: TokenName,
        value: Arc<Token>,
    },
    /// The key that signs session ids. Omitted from backups.
    SessionKey(SessionKey),
    /// An operator's drain of a host. It exists even while no agent is running on the host.
    HostDrain {
        host: HostName,
        value: Override,
    },
    /// The owner and the address of a host.
    Host(HostRecord),
    /// A key of the key-value store.
    Key {
        key: KeyName,
        value: Arc<Entry>,
    },
    /// A key that was deleted at `revision`.
    Tombstone {
        key: KeyName,
        revision: Revision,
    },
    /// The revision at which the tombstones were last dropped.
    KeysCompacted(Revision),
    LockDelay {
        key: KeyName,
        value: LockDelay,
    },
}

/// The replicated record of the current time, along with cluster-wide counters and settings. Every
/// command updates the two time fields, `cluster_ms` and `wall_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clock {
    /// The cluster time, in milliseconds. This clock advances only while the cluster has a leader.
    pub cluster_ms: u64,
    /// The leader's wall-clock time at the last applied command, in milliseconds since 1970.
    ///
    /// This value is allowed to move backwards. Otherwise, a single clock reading that is too far
    /// ahead would affect later timestamps. Timers use `cluster_ms` instead.
    pub wall_ms: u64,
    /// The last session id assigned.
    pub last_session: u64,
    /// The revision just before this cluster's first log entry. Revisions and session ids start
    /// above this value, so they cannot collide with those of an earlier cluster that used the same
    /// addresses (invariant S15). Records restored from a backup get this revision.
    pub began_after: Revision,
    /// The version of the commands and records that the cluster uses. A node whose binary has a
    /// lower [`crate::command::CLUSTER_VERSION`] cannot be a member.
    pub cluster_version: u32,
    /// The number of nodes that should be Raft voters; 0 means all. The other nodes are standbys:
    /// they have all data, and take the place of lost voters.
    pub voters: u32,
    /// The time at which the grace period after a restore ends, or `None` outside a grace period.
    /// During the grace period, the cluster grants no locks, decides no elections and assigns no
    /// shards (invariant S17).
    ///
    /// The value is in cluster time, which advances only while there is a leader.
    pub grace_until_ms: Option<u64>,
}

impl Clock {
    /// Converts a cluster time to milliseconds since 1970. The result is too late by any time
    /// without a leader since then.
    pub fn wall_ms_at(&self, cluster_ms: u64) -> u64 {
        self.wall_ms.saturating_add(cluster_ms).saturating_sub(self.cluster_ms)
    }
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

/// Seed of the state hash. Increase it whenever the meaning of a record changes but its encoding
/// does not. Otherwise nodes of different versions could compute equal hashes for different states.
const HASH_SCHEMA: u64 = 1;

/// A checksum of the state: the wrapping sum of XXH64(kind, key, bytes) over all records. It is
/// updated incrementally, by subtracting the old record's hash and adding the new record's hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateHash(u64);

impl StateHash {
    pub(crate) fn add<K: Serialize, V: Serialize>(&mut self, kind: u8, key: &K, value: &V) {
        self.0 = self.0.wrapping_add(hash_of(kind, key, value));
    }

    pub(crate) fn subtract<K: Serialize, V: Serialize>(&mut self, kind: u8, key: &K, value: &V) {
        self.0 = self.0.wrapping_sub(hash_of(kind, key, value));
    }

    /// Updates the hash after a record, or a part of one, has changed. Pass `None` as the old value
    /// for a new record, and as the new value for a deleted record.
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
        let size = |record: Option<&AppRecord>| record?.recent_size;
        self.change(kind::RECENT_SIZE, app, size(before), size(now));
        let implicit = |record: Option<&AppRecord>| record?.is_implicit.then_some(true);
        self.change(kind::IMPLICIT_APP, app, implicit(before), implicit(now));
    }

    /// Updates the hash after a shard set's record has changed. The configuration is hashed
    /// separately from the other fields, because it rarely changes and can contain a thousand app
    /// names.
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
        let failing = |record: Option<&ShardSetRecord>| {
            Some(record?.failing_workers.clone()).filter(|it| !it.is_empty())
        };
        self.change(kind::FAILING_WORKERS, set, failing(before), failing(now));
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

    /// Returns the final state hash, after adding the hash of the [`Clock`] record. The clock
    /// changes with every command, so it is hashed only here and not on every change like the other
    /// records.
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
    pub const HOST: u8 = 21;
    pub const RECENT_SIZE: u8 = 22;
    pub const FAILING_WORKERS: u8 = 23;
    pub const IMPLICIT_APP: u8 = 24;
    pub const KEY: u8 = 25;
    pub const TOMBSTONE: u8 = 26;
    pub const KEYS_COMPACTED: u8 = 27;
    pub const LOCK_DELAY: u8 = 28;
}

fn hash_of<K: Serialize, V: Serialize>(kind: u8, key: &K, value: &V) -> u64 {
    hash_of_bytes(kind, |bytes| write_encoded(bytes, &(key, value)))
}

fn write_encoded(bytes: &mut Vec<u8>, value: &impl Serialize) {
    msgpack::write(bytes, value).expect("encoding a record to memory cannot fail");
}

// Instances and sessions are hashed at every registration, so they use a simple encoding that is
// faster than msgpack.

fn hash_of_instance(key: &InstanceKey, value: &Instance) -> u64 {
    let Instance { profile, session, incarnation, revision, registered_at_ms } = value;
    hash_of_bytes(kind::INSTANCE, |bytes| {
        for number in [session.0, incarnation.0, revision.0, *registered_at_ms] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        let [shape, own] = profile.strings();
        for text in [key.app.as_str(), key.id.as_str(), shape, own] {
            write_string(bytes, text);
        }
        bytes.extend_from_slice(profile.payload());
        if let Some(health) = profile.reported_health() {
            write_string(bytes, health.status.as_str());
            write_string(bytes, &health.detail);
        }
        profile.aliases().iter().for_each(|alias| write_string(bytes, alias));
        for tag in profile.tags() {
            // The empty string marks a tag. Aliases are never empty, so a tag cannot hash like an
            // alias.
            write_string(bytes, "");
            write_string(bytes, tag);
        }
        if let Some(checks) = profile.checks() {
            write_encoded(bytes, &checks);
        }
    })
}

/// Hashes the fields of a session that are stored in snapshots. A session that was created for a
/// single instance also has that instance's app and id. Snapshots do not store these two values, so
/// they are not hashed.
fn hash_of_session(id: SessionId, value: &Session) -> u64 {
    let Session { ttl_ms, attachments, suspect, touched, token, owner: _ } = value;
    hash_of_bytes(kind::SESSION, |bytes| {
        for number in [id.0, touched.0, u64::from(*ttl_ms) << 32 | u64::from(*attachments)] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&[u8::from(*suspect), u8::from(value.is_private())]);
        bytes.extend_from_slice(value.name().as_bytes());
        if let Some(token) = token {
            write_string(bytes, token.as_str());
        }
        if let Some(Host { name, address, version, zone, checks }) = value.host() {
            [name.as_str(), address, version, zone]
                .into_iter()
                .for_each(|it| write_string(bytes, it));
            checks.iter().for_each(|check| write_encoded(bytes, check));
        }
        if let Some(options) = value.options() {
            write_encoded(bytes, options);
        }
    })
}

/// Appends a string prefixed by its length, so that the boundary between adjacent strings is
/// unambiguous.
fn write_string(bytes: &mut Vec<u8>, text: &str) {
    bytes.extend_from_slice(&(text.len() as u64).to_le_bytes());
    bytes.extend_from_slice(text.as_bytes());
}

/// Hashes a record of the given kind. `write` must append the record's bytes to the buffer.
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
            Record::Host(value) => self.add(kind::HOST, &(), value),
            Record::Key { key, value } => self.add(kind::KEY, key, value),
            Record::Tombstone { key, revision } => self.add(kind::TOMBSTONE, key, revision),
            Record::KeysCompacted(revision) => self.add(kind::KEYS_COMPACTED, &(), revision),
            Record::LockDelay { key, value } => self.add(kind::LOCK_DELAY, key, value),
            Record::CachedResponse { key, part, value } => {
                self.add(kind::CACHED_RESPONSE, &(key, part), value);
            }
            Record::Token { name, value } => self.add(kind::TOKEN, name, value),
            Record::SessionKey(key) => self.add(kind::SESSION_KEY, &(), key),
            Record::Clock(_) | Record::HashMark { .. } => {}
        }
    }

    /// Merges in the hash of another set of records. Afterwards, this hash covers both sets.
    pub(crate) fn add_hash(&mut self, other: Self) {
        self.0 = self.0.wrapping_add(other.0);
    }
}
