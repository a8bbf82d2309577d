//! All commands that change the replicated state, and their results: applying a [`Command`] gives
//! an [`Outcome`].
//!
//! To add a command, add a line to `commands!` here, an arm in `Catalog::decide`, a route, and a script under
//! `crates/registry/tests/scripts`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::iter::successors;
use std::sync::Arc;

use bytes::Bytes;
use rmp_serde::decode::Error::InvalidMarkerRead;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::{Author, Digest, Grants};
use crate::binary::ensure_cluster_version;
use crate::eviction::{EvictionMode, Scope};
use crate::health::Health;
use crate::instance_profile::PackedProfile;
pub use crate::instance_profile::Profile;
use crate::limits::{COMMAND_BYTES_MAX, DOCUMENT_BYTES_COUNTED_MIN};
use crate::lock::{LockOwner, LockRequest, Mode};
use crate::msgpack;
use crate::names::{
    AppName, DocumentName, HostName, IdempotencyKey, Incarnation, InstanceId, InstanceKey, LockKey,
    Revision, SessionId, ShardId, ShardSetName, TokenName,
};
use crate::quota::{Quota, Quotas};
use crate::records::Host;
use crate::shards::scaling::ScalingPolicy;

/// The level of this binary: the newest format version of commands and records that it supports. A
/// change of a command, a record or a message between nodes raises this number
/// (docs/internals/formats.md).
///
/// The cluster has its own level and uses no newer format. An operator raises the cluster's level
/// once all nodes are upgraded, so no node receives anything that it cannot read.
pub const CLUSTER_VERSION: u32 = 1;

/// The lowest level that a cluster can have.
pub const FIRST_CLUSTER_VERSION: u32 = 1;

/// A command together with the type of its reply.
pub trait Operation: Into<Command> {
    type Reply;

    /// Returns the content of a reply to this command, or else the reply to another one.
    fn reply(reply: Reply) -> Result<Self::Reply, Reply>;
}

/// Defines [`Command`], [`Reply`] and each [`Operation`] from lines of the form `command -> reply`.
macro_rules! commands {
    ($($(#[$comment:meta])* $name:ident -> $reply:ty,)*) => {
        /// A replicated command. Encoded with field names, so that later versions can read it. All its
        /// parts reject unknown fields, so that no node applies half of it (invariant S24).
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub enum Command {
            $($(#[$comment])* $name($name),)*
            /// Advances the replicated clock ([`Stamp::cluster_ms`]). Only log entries move that clock, so
            /// without ticks no timer would fire while there are no writes. Also ends the grace period
            /// after a restore, once its time is over.
            Tick,
        }

        /// The reply to the [`Command`] of the same name.
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub enum Reply {
            $($name($reply),)*
            /// No result: the log entry was a [`Command::Tick`] or was written by Raft itself.
            Done,
        }

        $(
            impl From<$name> for Command {
                fn from(command: $name) -> Self {
                    Self::$name(command)
                }
            }

            impl Operation for $name {
                type Reply = $reply;

                fn reply(reply: Reply) -> Result<$reply, Reply> {
                    if let Reply::$name(own) = reply { Ok(own) } else { Err(reply) }
                }
            }
        )*
    };
}

commands! {
    /// Creates an app or replaces its policy.
    PutApp -> Put,
    /// Deletes an app; with `cascade`, its instances and documents too.
    DeleteApp -> Removed,
    /// Registers an instance. If its id is registered already, either updates that instance in
    /// place, or ends it and begins a new registration (a new incarnation).
    Register -> Registered,
    /// Changes metadata, tags, weight, payload or health of a live instance. Does not count as a
    /// heartbeat.
    Patch -> Incarnation,
    /// Removes an instance and its shard.
    Deregister -> Incarnation,
    /// An operator sets an instance to draining or maintenance. Only maintenance stays when the
    /// instance restarts, and can be set before it registers.
    PutOverride -> (),
    ClearOverride -> (),
    /// Replaces a document of an app as a whole.
    PutDocument -> Put,
    DeleteDocument -> (),
    /// Enables the ring of an app, or changes it.
    PutRing -> RingPut,
    DeleteRing -> (),
    /// Removes the gaps (vacant slots) that departed instances left in a ring. This moves many keys
    /// to other owners, so it happens only at an operator's request.
    CompactRing -> Epoch,
    /// Creates a shard set, or replaces its configuration, such as the apps that supply its shards
    /// and its workers.
    PutShardSet -> Put,
    DeleteShardSet -> (),
    /// A worker gives up shards, or an operator revokes them.
    Release -> Each<()>,
    /// Redistributes the shards of shard sets among their workers. The leader proposes this command
    /// after shards, workers or weights have changed.
    Rebalance -> Rebalanced,
    /// Opens a session that several instances, locks and candidacies can share.
    OpenSession -> SessionOpened,
    /// Ends a session with everything attached to it.
    CloseSession -> Removed,
    /// Requests a lock or campaigns in an election; the request may have to wait in the queue.
    /// Repeating a campaign updates the value that the candidate publishes.
    AcquireLock -> Acquisition,
    /// Withdraws a request for a lock or an election, whether it is still waiting or was granted.
    LeaveQueue -> QueueExit,
    /// The holder releases a lock, or the leader of an election steps down.
    ReleaseLock -> (),
    /// Takes a lock from its holders, or makes the leader of an election step down.
    BreakLock -> FormerHolders,
    /// Registrations and deregistrations, each with its own result.
    Batch -> Each<ItemReply>,
    /// The leader ends sessions whose deadline has passed (invariants S4 to S6).
    Evict -> SessionsChanged,
    /// The leader marks sessions as suspect, or clears the mark when their heartbeats resume.
    Suspect -> SessionsChanged,
    /// The leader begins or ends self-preservation, which slows evictions (invariant L2).
    SetSelfPreservation -> Effect,
    /// An operator overrides self-preservation for all apps or for one.
    PutEvictionOverride -> (),
    ClearEvictionOverride -> Effect,
    /// Creates an access token, changes its permissions (grants), or gives it a new secret.
    PutToken -> Put,
    /// Revokes a token, and ends the sessions that were opened with it.
    DeleteToken -> (),
    /// Raises the cluster's [level](CLUSTER_VERSION). Proposed only if the binaries of all nodes support the
    /// new level.
    RaiseClusterVersion -> ClusterVersion,
    /// Sets the number of nodes that vote. The leader then changes the membership.
    SetVoters -> (),
    /// An operator drains all instances on a host, also those that register later, until it is resumed.
    DrainHost -> (),
    ResumeHost -> (),
}

/// For callers that choose their command at run time.
impl Operation for Command {
    type Reply = Reply;

    fn reply(reply: Reply) -> Result<Reply, Reply> {
        Ok(reply)
    }
}

impl Command {
    /// Returns the lowest [level](CLUSTER_VERSION) at which the command may be proposed. All nodes of a
    /// cluster at that level can read the command.
    pub fn cluster_version(&self) -> u32 {
        match self {
            Self::PutApp(_)
            | Self::DeleteApp(_)
            | Self::Register(_)
            | Self::Patch(_)
            | Self::Deregister(_)
            | Self::PutOverride(_)
            | Self::ClearOverride(_)
            | Self::PutDocument(_)
            | Self::DeleteDocument(_)
            | Self::PutRing(_)
            | Self::DeleteRing(_)
            | Self::CompactRing(_)
            | Self::PutShardSet(_)
            | Self::DeleteShardSet(_)
            | Self::Release(_)
            | Self::Rebalance(_)
            | Self::OpenSession(_)
            | Self::CloseSession(_)
            | Self::AcquireLock(_)
            | Self::LeaveQueue(_)
            | Self::ReleaseLock(_)
            | Self::BreakLock(_)
            | Self::Batch(_)
            | Self::Evict(_)
            | Self::Tick
            | Self::Suspect(_)
            | Self::SetSelfPreservation(_)
            | Self::PutEvictionOverride(_)
            | Self::ClearEvictionOverride(_)
            | Self::PutToken(_)
            | Self::DeleteToken(_)
            | Self::SetVoters(_)
            | Self::DrainHost(_)
            | Self::ResumeHost(_)
            // `RaiseClusterVersion` is allowed at any level: it is only proposed once the binaries of all
            // nodes support the new level. A node that is later started with an older binary stops
            // with an error that asks for a newer version.
            | Self::RaiseClusterVersion(_) => FIRST_CLUSTER_VERSION,
        }
    }

    /// Returns the command's idempotency key, if it has one. Every command with a `request` field
    /// needs an arm here, otherwise a repeated request takes effect twice (invariant S13).
    pub fn request(&self) -> Option<&Request> {
        match self {
            Self::OpenSession(c) => c.request.as_ref(),
            Self::Batch(c) => c.request.as_ref(),
            Self::LeaveQueue(c) => c.request.as_ref(),
            Self::ReleaseLock(c) => c.request.as_ref(),
            _ => None,
        }
    }
}

/// A precondition on the object to be written. If it does not hold, the command is rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    #[default]
    Any,
    /// `If-None-Match: *`: the object must not exist.
    Absent,
    /// `If-Match: "r<revision>"`: the object's last change must be at this revision.
    Unchanged(Revision),
}

impl Condition {
    fn is_any(&self) -> bool {
        *self == Self::Any
    }
}

/// The settings of an app. `None` means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppPolicy {
    /// The app's type, which only other systems' protocols interpret: 0 for an ordinary app.
    pub kind: i32,
    /// Default TTL of the app's instances, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// Bounds of the TTLs that instances may request, in milliseconds.
    pub ttl_min_ms: Option<u64>,
    pub ttl_max_ms: Option<u64>,
    /// The app is deleted after it has had no instances for this many milliseconds. Time in which
    /// the cluster has no leader does not count.
    pub remove_when_empty_after_ms: Option<u64>,
    /// Every node exports the number of this app's instances as the metric `roster_app_instances`.
    #[serde(default)]
    pub metrics: bool,
    /// Whether self-preservation may delay the eviction of the app's instances. For the default,
    /// see [`crate::catalog::Catalog::may_preserve`].
    #[serde(default)]
    pub self_preservation: Option<bool>,
    /// Milliseconds in which clients raise the weight of an instance that has come into service.
    #[serde(default)]
    pub warm_up_ms: Option<u64>,
    /// Milliseconds that a drain gives subscribers which cannot acknowledge to act on it.
    #[serde(default)]
    pub settle_ms: Option<u64>,
    /// Callers use only their own zone while at least this many instances are up there.
    #[serde(default)]
    pub own_zone_first: Option<u16>,
    /// Agents turn to other datacentres while none of the app's instances is up.
    #[serde(default)]
    pub failover: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutApp {
    pub app: AppName,
    pub policy: AppPolicy,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteApp {
    pub app: AppName,
    pub cascade: bool,
    pub condition: Condition,
}

/// A registration. One log entry may hold thousands of them, so unset fields are left out of the
/// encoding to save space. That is safe, since fields are encoded by name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Register {
    pub key: InstanceKey,
    pub profile: PackedProfile,
    /// The session to attach the instance to. With `None`, an instance that is registered already
    /// keeps its session, and a new instance gets a session of its own (a private session).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionId>,
    /// TTL in milliseconds, for an instance that has a session of its own instead of a shared one;
    /// `None`: the app's default. With `TTL_MS_PERSISTENT`, the instance never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// True if the process has restarted. The registration then replaces the live instance by a new
    /// incarnation instead of updating it in place, even if both have the same session.
    #[serde(default, skip_serializing_if = "is_false")]
    pub takeover: bool,
    /// If set, creates the app if it does not exist, with this value as its type
    /// ([`AppPolicy::kind`]). If `None`, the app must exist.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub create_app: Option<i32>,
    #[serde(default, skip_serializing_if = "Condition::is_any")]
    pub condition: Condition,
}

fn is_false(flag: &bool) -> bool {
    !flag
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Patch {
    pub key: InstanceKey,
    /// The incarnation to change. If set, the command is rejected if the id has been registered anew
    /// since.
    pub incarnation: Option<Incarnation>,
    pub metadata: MetadataPatch,
    pub weight: Option<u16>,
    pub payload: Option<serde_bytes::ByteBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<SmolStr>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    pub condition: Condition,
}

/// A JSON merge patch (RFC 7396) of metadata.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetadataPatch {
    /// Removes all existing entries first (`"metadata": null`).
    pub clear: bool,
    /// The metadata keys to set, with their new values. A value of `None` removes the key.
    pub entries: BTreeMap<SmolStr, Option<SmolStr>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deregister {
    pub key: InstanceKey,
    /// The incarnation to remove. If another one is live, the command is rejected, so that a late
    /// retry cannot remove a newer registration of the same id.
    pub incarnation: Option<Incarnation>,
    /// True if an operator removes the instance, false if the instance deregisters itself.
    pub by_operator: bool,
    /// The operator's reason, free text; may be empty. At most `REASON_BYTES_MAX` bytes, checked by
    /// the API.
    pub reason: SmolStr,
    pub condition: Condition,
}

/// The states that an operator can set for an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverrideState {
    Draining,
    Maintenance,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutOverride {
    pub key: InstanceKey,
    pub state: OverrideState,
    pub reason: SmolStr,
    /// Milliseconds until this override of the instance's state ends, not counting time in which
    /// the cluster has no leader; `None`: it does not expire.
    pub expires_in_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClearOverride {
    pub key: InstanceKey,
    /// The operator's reason, free text; may be empty.
    pub reason: SmolStr,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutDocument {
    pub app: AppName,
    pub name: DocumentName,
    /// JSON without insignificant whitespace, at most `DOCUMENT_BYTES_MAX`, checked by the API.
    pub value: Arc<str>,
    /// Author of the change, free text.
    pub by: SmolStr,
    /// Creates the app if it does not exist.
    pub create_app: bool,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteDocument {
    pub app: AppName,
    pub name: DocumentName,
    /// Author of the deletion, free text.
    pub by: SmolStr,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutRing {
    pub app: AppName,
    /// Seed of the hashes of keys and workers; fixed once the ring exists. At most `RING_SEED_MAX`.
    pub seed: u64,
    /// Default number of owners of a key: 1 to `RING_REPLICAS_MAX`.
    pub replicas: u8,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteRing {
    pub app: AppName,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompactRing {
    pub app: AppName,
    pub condition: Condition,
}

/// The configuration of a shard set: the instances that are its shards, and those that are its
/// workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShardSetConfig {
    /// The app whose live instances are the workers. It cannot be deleted while the set exists.
    pub workers: AppName,
    /// The apps whose live instances are the shards.
    pub apps: CoveredApps,
    /// Number of workers per shard, 1 to `SHARD_COPIES_MAX`: the holder, plus standby workers that
    /// prepare to take the shard over.
    pub copies: u8,
    /// The policy for recommending a number of workers; `None`: the set makes no recommendation.
    pub scaling: Option<ScalingPolicy>,
    /// Metadata that an instance must have to be a shard of the set: each of these keys, with the
    /// given value. `None` accepts any value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<SmolStr, Option<SmolStr>>,
    /// The shards of a set that covers no app.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<StaticShards>,
}

/// Shards that stand for no instance, such as partitions or tenants. At most `STATIC_SHARDS_MAX`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StaticShards {
    /// The shards `0`, `1` and so on.
    Count(u32),
    /// No name has a `/`, which is in the ids of the shards of instances.
    Names(BTreeSet<ShardId>),
}

impl StaticShards {
    /// Returns the ids in their order, which is that of texts: `0`, `1`, `10`, `2`.
    pub fn ids(&self) -> Box<dyn Iterator<Item = ShardId> + '_> {
        match self {
            Self::Names(names) => Box::new(names.iter().cloned()),
            &Self::Count(count) => {
                let next = move |&number: &u32| {
                    if number > 0 && number * 10 < count {
                        return Some(number * 10);
                    }
                    let mut prefixes = successors(Some(number), |it| (*it > 9).then_some(it / 10));
                    prefixes.find(|it| it % 10 < 9 && it + 1 < count).map(|it| it + 1)
                };
                Box::new(successors((count > 0).then_some(0), next).map(ShardId::from))
            }
        }
    }
}

/// The apps whose instances are the shards of a shard set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CoveredApps {
    /// All apps except the app of the workers.
    All,
    /// These apps, whether they exist yet or not. At most `SHARD_SET_APPS_MAX`.
    Apps(BTreeSet<AppName>),
}

impl ShardSetConfig {
    /// Returns the ids of the static shards in their order.
    pub fn static_shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards.iter().flat_map(StaticShards::ids)
    }

    /// Returns true if the set takes shards from this app. [`Self::selects`] then decides which of
    /// the app's instances are shards.
    pub fn covers(&self, app: &AppName) -> bool {
        match &self.apps {
            CoveredApps::All => *app != self.workers,
            CoveredApps::Apps(apps) => apps.contains(app),
        }
    }

    /// Returns true if an instance of a covered app has the metadata that the set asks for.
    pub fn selects(&self, profile: &PackedProfile) -> bool {
        let metadata = profile.metadata();
        self.metadata.iter().all(|(key, wanted)| {
            metadata.get(key).is_some_and(|value| wanted.as_ref().is_none_or(|it| it == value))
        })
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutShardSet {
    pub set: ShardSetName,
    pub config: ShardSetConfig,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteShardSet {
    pub set: ShardSetName,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Release {
    pub set: ShardSetName,
    pub by: ReleasedBy,
    /// The shards, each with its fencing token. If the token of a shard is wrong, that shard is not
    /// released; the others are.
    pub shards: Vec<(ShardId, Revision)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleasedBy {
    /// The holder, which has stopped working on the shards.
    Worker(InstanceId),
    /// An operator. The holder may still be working on the shards. Until it stops, only systems
    /// that check the fencing token are protected from its writes.
    Operator,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rebalance {
    /// The shard sets to rebalance. Deleted sets are skipped.
    pub sets: Vec<ShardSetName>,
}

/// The idempotency key of a POST request. A retry with the same key does not take effect again
/// (invariant S13).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    pub key: IdempotencyKey,
    /// A 128-bit digest of the request's path and body: XXH64 with two different seeds. A request
    /// that reuses the key with another digest is rejected.
    pub digest: (u64, u64),
    /// The index of this command among the log entries that a large batch was split into; 0 if the
    /// request was not split.
    pub part: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpenSession {
    pub ttl_ms: Option<u64>,
    pub name: SmolStr,
    pub request: Option<Request>,
    /// Set by an agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Box<Host>>,
    /// The session of the agent's earlier process, see [`crate::catalog::Catalog::resumed_by`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumes: Option<SessionId>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainHost {
    pub host: HostName,
    pub reason: SmolStr,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResumeHost {
    pub host: HostName,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CloseSession {
    pub session: SessionId,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcquireLock {
    pub lock: LockKey,
    pub by: LockOwner,
    pub mode: Mode,
    /// The value that a candidate publishes; empty for locks.
    pub value: Arc<str>,
    /// True if the request joins the queue when the lock is not free. If false, the request is
    /// rejected instead.
    pub waits: bool,
    /// A random, non-zero id of this request. The proposing node chooses it, so that the node can
    /// withdraw the request with [`LeaveQueue`] even if it never learns the outcome.
    pub request_id: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaveQueue {
    pub lock: LockKey,
    pub by: LockOwner,
    /// The [`AcquireLock::request_id`] of the request to withdraw. If `by` has requested the lock
    /// again since, nothing is withdrawn. `None` skips this check.
    pub last_request: Option<u64>,
    /// Decides what happens if the request has been granted in the meantime: true releases the
    /// lock, false lets the owner keep it. With `last_request`, the owner also keeps a lock that it
    /// has asked for more than once, see [`LockRequest::is_repeated`].
    pub if_acquired: bool,
    pub request: Option<Request>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReleaseLock {
    pub lock: LockKey,
    pub fencing_token: Revision,
    /// The holder that releases the lock. Required only if several holders have this fencing token.
    pub by: Option<LockOwner>,
    pub request: Option<Request>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BreakLock {
    pub lock: LockKey,
    /// Takes the lock only from holders with this fencing token; `None`: from all.
    pub fencing_token: Option<Revision>,
    /// The operator's reason, free text; may be empty.
    #[serde(default, skip_serializing_if = "SmolStr::is_empty")]
    pub reason: SmolStr,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Batch {
    pub items: Vec<BatchItem>,
    pub request: Option<Request>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum BatchItem {
    Register(Register),
    Deregister(Deregister),
    /// Removes an instance because an instance of another app has its address now.
    Displace(Displace),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Displace {
    pub key: InstanceKey,
    /// The incarnation to remove. The item is rejected if the id has been registered anew since.
    pub incarnation: Incarnation,
    /// The instance of another app that has taken over the IP address and port of `key`.
    pub by: InstanceKey,
}

impl BatchItem {
    /// An upper bound of the item's size in an encoded [`Batch`]. It is close enough to the actual
    /// size to split batches without encoding each item first.
    pub fn encoded_bytes_max(&self) -> usize {
        /// Upper bound of the bytes that field names, numbers and length prefixes take in an item.
        const NAMES_AND_NUMBERS: usize = 256;
        let (key, texts) = match self {
            Self::Register(c) => (&c.key, c.profile.memory_bytes()),
            Self::Deregister(c) => (&c.key, c.reason.len()),
            Self::Displace(c) => (&c.key, c.by.app.as_str().len() + c.by.id.as_str().len()),
        };
        NAMES_AND_NUMBERS + key.app.as_str().len() + key.id.as_str().len() + texts
    }
}

/// Ends the sessions that the leader of `term` found to be expired.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Evict {
    /// The term of the leader that proposed this command. If the command ends up in a log entry of
    /// another term, it has no effect (invariant S5).
    pub term: u64,
    pub sessions: Vec<Eviction>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Eviction {
    pub session: SessionId,
    /// The session's [`crate::catalog::Session::touched`] revision when the leader proposed this
    /// eviction. If a registration or lock request has renewed the session since, it is not
    /// evicted.
    pub touched: Revision,
    /// Time between the last heartbeat and the proposal, in milliseconds; recorded in the history.
    pub silent_ms: u64,
}

/// Marks sessions as suspect, or clears that mark. A session is suspect while it misses heartbeats
/// and self-preservation delays its eviction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Suspect {
    /// The term of the leader that proposed this command. If the command ends up in a log entry of
    /// another term, it has no effect (invariant S5).
    pub term: u64,
    /// The sessions to mark or unmark, at most `SUSPECT_CHANGES_MAX`.
    pub sessions: Vec<SuspectChange>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SuspectChange {
    pub session: SessionId,
    /// The session's [`crate::catalog::Session::touched`] revision when the leader proposed this
    /// change. If a registration or lock request has renewed the session since, the change is
    /// ignored.
    pub touched: Revision,
    /// True marks the session as suspect; false clears the mark.
    pub suspect: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetSelfPreservation {
    /// The term of the leader that proposed this command. If the command ends up in a log entry of
    /// another term, it has no effect.
    pub term: u64,
    pub scope: Scope,
    pub change: SelfPreservationChange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum SelfPreservationChange {
    /// Self-preservation begins, or its counts are updated. `of` is the number of instances in the
    /// affected [`Scope`], such as one app, and `missing` is how many of them have expired.
    On {
        missing: u64,
        of: u64,
    },
    Off {
        because: SelfPreservationEnd,
    },
}

/// The reason why self-preservation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SelfPreservationEnd {
    /// The silent instances resumed their heartbeats.
    Recovered,
    /// The expired instances were evicted.
    Evicted,
    /// An operator allowed evictions at the normal rate.
    Released,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutEvictionOverride {
    pub scope: Scope,
    pub mode: EvictionMode,
    pub reason: SmolStr,
    /// Milliseconds until this override of self-preservation ends, not counting time in which the
    /// cluster has no leader; `None`: it does not expire.
    pub expires_in_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClearEvictionOverride {
    pub scope: Scope,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutToken {
    pub name: TokenName,
    pub grants: Grants,
    pub quotas: Quotas,
    /// A note for people; may be empty.
    pub note: SmolStr,
    /// The SHA-256 of the new secret; `None` keeps the current secrets.
    pub secret: Option<Digest>,
    /// Milliseconds until the new secret expires; `None`: never.
    pub expires_in_ms: Option<u64>,
    /// Grace period of a rotation, in milliseconds: the token's earlier secrets stay valid for at
    /// most this long after the new one is added.
    pub overlap_ms: u64,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteToken {
    pub name: TokenName,
    pub condition: Condition,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RaiseClusterVersion {
    pub cluster_version: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetVoters {
    pub count: u32,
}

/// The result of applying a command: the same on every node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome<R = Reply> {
    /// The revision at which the command was applied. A retry with the same idempotency key gets
    /// the revision of the original request.
    pub revision: Revision,
    pub result: Result<R, Rejection>,
}

impl Outcome {
    /// Returns this as the outcome of a `C`, or else the reply to another command.
    pub fn of<C: Operation>(self) -> Result<Outcome<C::Reply>, Reply> {
        let result = match self.result {
            Ok(reply) => Ok(C::reply(reply)?),
            Err(rejection) => Err(rejection),
        };
        Ok(Outcome { revision: self.revision, result })
    }
}

/// An object was created, or else replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    pub created: bool,
}

/// An app or a session is gone, with this many instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    pub instances: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingPut {
    pub created: bool,
    pub epoch: Epoch,
}

/// Revision of a ring's last change: the command's revision, if it changed the ring.
pub type Epoch = Revision;

/// The number of shard sets in which an assignment or a pending handover changed.
pub type Rebalanced = u64;

/// The cluster's level after the command, whether or not the command changed it.
pub type ClusterVersion = u32;

/// One result for each item or shard, in the order of the command.
pub type Each<T> = Vec<Result<T, Rejection>>;

/// The holders of a lock that was broken, in queue order.
pub type FormerHolders = Vec<Arc<LockRequest>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionOpened {
    pub session: SessionId,
    pub ttl_ms: u64,
}

/// The reply to a [`BatchItem`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ItemReply {
    Registered(Registered),
    Deregistered(Incarnation),
}

/// `changed` sessions were evicted, marked as suspect, or had that mark cleared. `dropped` sessions
/// were skipped, because the session was renewed or had ended since the proposal, or the leader had
/// changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionsChanged {
    pub changed: u64,
    pub dropped: u64,
}

/// Whether a command that is never rejected has changed anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    Changed,
    Unchanged,
}

/// The result of a request for a lock or an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Acquisition {
    Holds {
        fencing_token: Revision,
    },
    Waits,
    /// An earlier request had put the owner in the queue. This one does not wait, so it has removed
    /// the owner from the queue.
    GivenUp,
}

impl Acquisition {
    /// Returns the result for a request that is in the queue, and has this fencing token if it holds.
    pub fn queued(fencing_token: Option<Revision>) -> Self {
        fencing_token.map_or(Self::Waits, |fencing_token| Self::Holds { fencing_token })
    }
}

/// The result of withdrawing a request for a lock or an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueExit {
    /// The waiter or holder was removed.
    Left,
    /// Nothing was withdrawn: the requester has acquired the lock, perhaps by another request, and
    /// keeps it.
    Holds { fencing_token: Revision },
    /// The requester neither held the lock nor waited for it.
    NotQueued,
    /// The requester keeps waiting, because it has sent a newer request for the same lock.
    Kept,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    /// True if the registration began a new incarnation: the id was not registered, or the
    /// registration replaced the live instance. False if it updated the live instance in place.
    pub created: bool,
    pub incarnation: Incarnation,
    pub session: SessionId,
    pub ttl_ms: u64,
}

/// The reason why a command was rejected and changed nothing. The same on every node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    #[error("there is no app \"{0}\"")]
    UnknownApp(AppName),
    #[error("app \"{app}\" has no live instance \"{id}\"; register it again")]
    UnknownInstance { app: AppName, id: InstanceId },
    #[error("there is no session {0}; it ended or was never opened")]
    UnknownSession(SessionId),
    #[error("there is no host \"{0}\": no agent runs there, or its heartbeats have stopped")]
    UnknownHost(HostName),
    #[error("app \"{0}\" exists already")]
    AppExists(AppName),
    #[error(
        "{limit} apps have metrics of their own, which is the limit; switch off those of another \
         app first"
    )]
    TooManyAppsWithMetrics { limit: u64 },
    #[error("instance \"{id}\" of app \"{app}\" exists already")]
    InstanceExists { app: AppName, id: InstanceId },
    #[error("app \"{app}\" has no document \"{name}\"")]
    UnknownDocument { app: AppName, name: DocumentName },
    #[error("document \"{name}\" of app \"{app}\" exists already")]
    DocumentExists { app: AppName, name: DocumentName },
    /// The write would take the app's documents over their total size limit.
    #[error(
        "the app's documents would take {bytes} bytes, where each counts as at least \
         {DOCUMENT_BYTES_COUNTED_MIN}; the limit is {limit}; delete some first"
    )]
    DocumentsTooLarge { bytes: u64, limit: u64 },
    /// The object's last change is not at the revision that [`Condition::Unchanged`] requires.
    /// `current` is the revision of that change, or 0 if the object does not exist.
    #[error("{}", failed_precondition(*current))]
    PreconditionFailed { current: Revision },
    #[error(
        "app \"{app}\" has {instances} instances and {documents} documents; delete them first or \
         use ?cascade=true"
    )]
    AppNotEmpty { app: AppName, instances: u64, documents: u64 },
    #[error("replaced by incarnation {current}; do not register again")]
    StaleIncarnation { current: Incarnation },
    #[error("the TTL must be between {min_ms} and {max_ms} ms for this app")]
    TtlOutOfBounds { min_ms: u64, max_ms: u64 },
    #[error("the metadata would be {bytes} bytes; the limit is {limit}")]
    MetadataTooLarge { bytes: u64, limit: u64 },
    #[error("the metadata would have {entries} entries; the limit is {limit}")]
    TooMuchMetadata { entries: u64, limit: u64 },
    #[error(
        "session {session} has {limit} instances and lock requests, which is the limit; open \
         another session"
    )]
    SessionFull { session: SessionId, limit: u64 },
    #[error("app \"{0}\" has no ring; switch it on with PUT /v1/apps/{{app}}/ring")]
    NoRing(AppName),
    #[error("app \"{0}\" has a ring already")]
    RingExists(AppName),
    #[error("the ring's seed is {seed} and cannot be changed; delete the ring and make another")]
    RingSeedFixed { seed: u64 },
    #[error("there is no shard set \"{0}\"")]
    UnknownShardSet(ShardSetName),
    #[error("shard set \"{0}\" exists already")]
    ShardSetExists(ShardSetName),
    #[error("there are {limit} shard sets, which is the limit; delete one first")]
    TooManyShardSets { limit: u64 },
    #[error(
        "the instances of app \"{app}\" are the workers of shard set \"{set}\"; delete the shard \
         set first"
    )]
    AppInUse { app: AppName, set: ShardSetName },
    /// The release of a shard is rejected: the fencing token is outdated, or the worker is not the
    /// holder. The fields give the current token and holder (`None` for a free or unknown shard).
    #[error("{}", stale_token(*current, holder.as_ref()))]
    StaleToken { current: Revision, holder: Option<InstanceId> },
    /// The lock is not free. If several holders share it, `holder` and `fencing_token` are those of
    /// the first one in its queue.
    #[error("{}", lock_held(lock, holder.as_ref(), *fencing_token, *waiting))]
    LockHeld { lock: LockKey, holder: Option<LockOwner>, fencing_token: Revision, waiting: u64 },
    #[error(
        "{lock} is not granted for another {} s: the cluster was restored from a backup, and a \
         holder of the earlier cluster may still be at work. Wait for the lock, or ask again then",
        left_ms.div_ceil(1_000)
    )]
    GracePeriod { lock: LockKey, left_ms: u64 },
    #[error("nobody holds {lock} and nobody waits for it")]
    UnknownLock { lock: LockKey },
    /// `current` is the present fencing token, 0 if nobody holds the lock.
    #[error("{}", stale_lock_token(lock, *current))]
    StaleLockToken { lock: LockKey, current: Revision },
    #[error(
        "{holders} holders share {lock} with fencing token {fencing_token}; name the session and the \
         owner of the one to release"
    )]
    TokenShared { lock: LockKey, fencing_token: Revision, holders: u64 },
    #[error("{lock} has {limit} holders and waiters, which is the limit; try again later")]
    LockQueueFull { lock: LockKey, limit: u64 },
    #[error("there is no token \"{0}\"")]
    UnknownToken(TokenName),
    #[error(
        "token \"{0}\" was revoked or restricted while this request was on its way; nothing was done"
    )]
    TokenRestricted(TokenName),
    #[error("token \"{0}\" exists already")]
    TokenExists(TokenName),
    #[error("token \"{0}\" does not exist yet; give the SHA-256 of its text to create it")]
    TokenWithoutSecret(TokenName),
    #[error("there are {limit} tokens, which is the limit; revoke one first")]
    TooManyTokens { limit: u64 },
    #[error(
        "token \"{token}\" has reached its quota {quota}={limit}; use less, or ask for `roster \
         token update {token} --quota {quota}=…`"
    )]
    QuotaReached { token: TokenName, quota: Quota, limit: u64 },
    #[error("this idempotency key was used with another request")]
    KeyReused,
    #[error("too many idempotency keys are kept; try again later")]
    TooManyKeys,
    #[error(
        "session {session} belongs to token \"{token}\", and only that token can add instances, their \
         names and locks to it; open a session with your own"
    )]
    SessionOfOtherToken { session: SessionId, token: TokenName },
}

fn failed_precondition(current: Revision) -> String {
    match current {
        Revision(0) => "the object does not exist, so the condition cannot match".into(),
        _ => format!(
            "the last change of the object is r{current}, which does not match the condition"
        ),
    }
}

fn stale_token(current: Revision, holder: Option<&InstanceId>) -> String {
    match holder {
        Some(holder) => format!("{holder:?} holds the shard with fencing token {current}"),
        None => "no worker holds the shard with this fencing token".into(),
    }
}

fn lock_held(
    lock: &LockKey,
    holder: Option<&LockOwner>,
    fencing_token: Revision,
    waiting: u64,
) -> String {
    match holder {
        Some(LockOwner { session, owner }) => format!(
            "{lock} is held by {owner:?} of session {session} with fencing token {fencing_token}; \
             waiters: {waiting}"
        ),
        None => format!("{lock} is not available; waiters: {waiting}"),
    }
}

fn stale_lock_token(lock: &LockKey, current: Revision) -> String {
    match current {
        Revision(0) => format!("nobody holds {lock}"),
        _ => format!(
            "{lock} is not held with that owner and fencing token; its fencing token is {current}"
        ),
    }
}

/// A command is too large for one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request takes {0} bytes of the log; the limit is {COMMAND_BYTES_MAX}")]
pub struct TooLarge(pub usize);

/// An encoded [`Command`]. The node that proposes a command encodes it, and each node decodes it
/// once, when it applies the log entry. In between, the same bytes are sent and stored.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedCommand(Bytes);

/// Format number in the first byte of a command that is encoded without an [`Author`] (the client's
/// token). A new number is needed when older binaries cannot read the new encoding or would misread
/// it.
const FORMAT: u8 = 1;

/// Format number in the first byte of a command that is encoded with an [`Author`] (the client's
/// token). The byte is followed by the length of the token's name, the name, and
/// [`Author::known_at`].
const FORMAT_WITH_AUTHOR: u8 = 2;

impl EncodedCommand {
    pub fn new(command: &Command) -> Result<Self, TooLarge> {
        Self::with_head(command, &[FORMAT])
    }

    /// Encodes a command with its author: the token of the client that sent it.
    pub fn by(command: &Command, author: &Author) -> Result<Self, TooLarge> {
        let name = author.name.as_str().as_bytes();
        let length = u8::try_from(name.len()).expect("names of tokens are short");
        let known_at = author.known_at.0.to_be_bytes();
        Self::with_head(command, &[&[FORMAT_WITH_AUTHOR, length], name, &known_at].concat())
    }

    fn with_head(command: &Command, head: &[u8]) -> Result<Self, TooLarge> {
        let mut bytes = Vec::new();
        if let Command::Batch(batch) = command {
            // Reserve the whole size up front. The log keeps this buffer in memory, and a buffer
            // that grows step by step can reach twice the size of its content.
            let most: usize = batch.items.iter().map(BatchItem::encoded_bytes_max).sum();
            bytes.reserve(most);
        }
        bytes.extend_from_slice(head);
        msgpack::write_named(&mut bytes, command)
            .expect("encoding a command to memory cannot fail");
        if bytes.len() > COMMAND_BYTES_MAX {
            return Err(TooLarge(bytes.len()));
        }
        Ok(Self(bytes.into()))
    }

    /// Fails unless this binary understands every byte.
    pub fn decode(&self) -> Result<Command, UnreadableCommand> {
        let (_, body) = self.parts()?;
        let mut input = rmp_serde::Deserializer::from_read_ref(body);
        let command =
            Command::deserialize(&mut input).map_err(|e| UnreadableCommand(e.to_string()))?;
        if !matches!(IgnoredAny::deserialize(&mut input), Err(InvalidMarkerRead(_))) {
            return Err(UnreadableCommand("something follows its end".into()));
        }
        if let Command::RaiseClusterVersion(c) = &command {
            ensure_cluster_version(c.cluster_version).map_err(UnreadableCommand)?;
        }
        Ok(command)
    }

    /// Returns the token of the client that sent the command, `None` if no token was needed.
    pub fn author(&self) -> Result<Option<Author>, UnreadableCommand> {
        Ok(self.parts()?.0)
    }

    /// Splits the bytes into the author (the client's token) and the encoded command.
    fn parts(&self) -> Result<(Option<Author>, &[u8]), UnreadableCommand> {
        match &*self.0 {
            [FORMAT, body @ ..] => Ok((None, body)),
            [FORMAT_WITH_AUTHOR, length, rest @ ..] => {
                let author = |rest: &[u8]| {
                    let (name, rest) = rest.split_at_checked((*length).into())?;
                    let (known_at, body) = rest.split_first_chunk()?;
                    let name = str::from_utf8(name).ok()?.parse().ok()?;
                    let known_at = Revision(u64::from_be_bytes(*known_at));
                    Some((
                        Author { name, known_at },
                        rest.len() - body.len() + usize::from(*length),
                    ))
                };
                let author = author(rest);
                let (author, head) =
                    author.ok_or_else(|| UnreadableCommand("its author is damaged".into()))?;
                Ok((Some(author), &rest[head..]))
            }
            [format, ..] => Err(UnreadableCommand(format!(
                "it has format {format}; this binary reads {FORMAT} and {FORMAT_WITH_AUTHOR}"
            ))),
            [] => Err(UnreadableCommand("it is empty".into())),
        }
    }

    /// The encoded bytes, as stored in the log.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Wraps bytes read from the log. [`Self::decode`] checks them.
    pub fn from_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// An encoded command that this binary cannot read: it is damaged, or a newer version wrote it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a log entry cannot be read as a command: {0}")]
pub struct UnreadableCommand(pub String);

impl fmt::Debug for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.decode() {
            Ok(command) => command.fmt(f),
            Err(e) => write!(f, "<{e}>"),
        }
    }
}

impl Serialize for EncodedCommand {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for EncodedCommand {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = serde_bytes::ByteBuf::deserialize(deserializer)?;
        Ok(Self(Bytes::from(bytes.into_vec())))
    }
}

/// The times that the leader attaches to a command when it proposes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stamp {
    /// Cluster time: milliseconds during which the cluster had a leader. Timeouts use this clock.
    pub cluster_ms: u64,
    /// The leader's wall clock, in milliseconds since 1970. Never goes back. Used for display, and
    /// to make token secrets expire even if `cluster_ms` stands still, as in an outage.
    pub wall_ms: u64,
}

/// The payload of a Raft log entry: a command and the time of its proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposal {
    pub stamp: Stamp,
    pub command: EncodedCommand,
}

/// A short form for log lines. The debug format contains the command.
impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.command.len())
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.result {
            Ok(reply) => write!(f, "r{} {reply:?}", self.revision),
            Err(rejection) => write!(f, "r{} rejected: {rejection}", self.revision),
        }
    }
}
