//! All commands that change the replicated state, and their results: applying a [`Command`] gives
//! an [`Outcome`].
//!
//! To add a command, add a line to `commands!` here, an arm in `Catalog::decide`, a route, and a script under
//! `crates/registry/tests/scripts`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::iter::successors;
use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use rmp_serde::decode::Error::InvalidMarkerRead;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::{Author, Digest, Grants};
use crate::availability::Shortfall;
use crate::binary::ensure_cluster_version;
use crate::eviction::{EvictionMode, Scope};
use crate::health::Health;
use crate::instance_profile::PackedProfile;
pub use crate::instance_profile::Profile;
use crate::kv::{Holder, KeyOperation, Transacted};
use crate::limits::{COMMAND_BYTES_MAX, DOCUMENT_BYTES_COUNTED_MIN, TRANSACTION_BYTES_MAX};
use crate::lock::{LockOwner, LockRequest, Mode};
use crate::msgpack;
use crate::names::{
    AppName, DocumentName, HostName, IdempotencyKey, Incarnation, InstanceId, InstanceKey, KeyName,
    LockKey, Revision, SessionId, ShardId, ShardSetName, TokenName,
};
use crate::quota::{Quota, Quotas};
use crate::records::{ExternalHost, Host};
use crate::shards::scaling::ScalingPolicy;
use crate::shards::{Cost, Settings};

/// The highest cluster version that this binary supports, i.e. the newest format of commands and
/// records that it can read. Any change to a command, a record or a message between nodes must
/// increase this number (docs/internals/formats.md).
///
/// A cluster never uses a format newer than its current cluster version. An operator raises that
/// version once all nodes are upgraded, so no node receives anything that it cannot read.
pub const CLUSTER_VERSION: u32 = 2;

/// The lowest possible cluster version.
pub const FIRST_CLUSTER_VERSION: u32 = 1;

/// The cluster version from which the state machine guards against operators' mistakes: it enforces
/// [`AppPolicy::min_available`], remembers the owners of hosts, and keeps persistent instances
/// unless their removal is requested.
pub const SAFEGUARDS_SINCE: u32 = 2;

/// The cluster version from which shard sets have [`Settings`], and record the moves of their
/// shards and the crashes and failures of their workers.
pub const SHARD_SETTINGS_SINCE: u32 = 2;

/// The cluster version from which apps have a [`TrafficPolicy`].
pub const TRAFFIC_POLICY_SINCE: u32 = 2;

/// The cluster version from which the [limits](crate::quota::StateLimits) fit a large fleet, a shard
/// set can shrink at its token's quota, and empty apps that nobody has configured are deleted.
pub const FLEET_LIMITS_SINCE: u32 = 2;

/// The cluster version from which there is a key-value store, with its grants and
/// [`SessionOptions`].
pub const KEYS_SINCE: u32 = 2;

/// The cluster version from which instances and hosts have named checks, and hosts can be registered
/// without an agent.
pub const CHECKS_SINCE: u32 = 2;

/// A command together with the type of its reply.
pub trait Operation: Into<Command> {
    type Reply;

    /// Extracts this command's reply type from `reply`. Returns `reply` unchanged as the error if
    /// it belongs to a different command.
    fn reply(reply: Reply) -> Result<Self::Reply, Reply>;
}

/// Defines [`Command`], [`Reply`] and each [`Operation`] from lines of the form `command -> reply`.
macro_rules! commands {
    ($($(#[$comment:meta])* $name:ident -> $reply:ty,)*) => {
        /// A replicated command. It is encoded with field names, so that later versions can read
        /// it. All nested types reject unknown fields, so that no node applies a command that it
        /// only partly understands (invariant S24).
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        pub enum Command {
            $($(#[$comment])* $name($name),)*
            /// Advances the replicated clock ([`Stamp::cluster_ms`]). That clock only moves when a
            /// log entry is applied, so ticks are needed to fire timers in an idle cluster. A tick
            /// also ends the grace period that follows a restore, once that period has elapsed.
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
                    if let Reply::$name(inner) = reply { Ok(inner) } else { Err(reply) }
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
    /// Registers an instance. An existing instance with the same id is normally updated in place.
    /// In some cases, such as a process restart, it is replaced by a new registration (a new
    /// incarnation) instead.
    Register -> Registered,
    /// Changes metadata, tags, weight, payload or health of a live instance. Does not count as a
    /// heartbeat.
    Patch -> Incarnation,
    /// Removes an instance. If a shard represents the instance, that shard is deleted too.
    Deregister -> Incarnation,
    /// Sets an instance to draining or maintenance, at an operator's request. Unlike a drain,
    /// maintenance survives a restart of the instance and can be set before the instance registers.
    PutOverride -> (),
    ClearOverride -> (),
    /// Writes one of an app's documents, replacing any previous value.
    PutDocument -> Put,
    DeleteDocument -> (),
    /// Creates an app's hash ring, or changes the ring's settings.
    PutRing -> RingPut,
    DeleteRing -> (),
    /// Removes the gaps (vacant slots) that departed instances left in a ring. This moves many keys
    /// to other owners, so it happens only at an operator's request.
    CompactRing -> Epoch,
    /// Creates a shard set, or replaces its configuration, such as the apps that supply its shards
    /// and its workers.
    PutShardSet -> Put,
    DeleteShardSet -> (),
    /// Releases shards. A worker can release its own shards, or an operator can force the release.
    Release -> Each<()>,
    /// Redistributes the shards of shard sets among their workers. The leader proposes this command
    /// after shards, workers or weights have changed.
    Rebalance -> Rebalanced,
    /// Opens a session that can be shared by several instances, locks and election campaigns.
    OpenSession -> SessionOpened,
    /// Ends a session and removes everything that is attached to the session.
    CloseSession -> Removed,
    /// Requests a lock or campaigns in an election; the request may have to wait in the queue.
    /// Campaigning again updates the value that the candidate publishes.
    AcquireLock -> Acquisition,
    /// Withdraws a request for a lock or an election, whether it is still waiting or was granted.
    LeaveQueue -> QueueExit,
    /// Releases a lock, or resigns from an election, at the holder's request.
    ReleaseLock -> (),
    /// Forcibly releases a lock, or forces the winner of an election to step down.
    BreakLock -> FormerHolders,
    /// Applies several registrations and deregistrations, each with its own result.
    Batch -> Each<ItemReply>,
    /// Ends expired sessions (invariants S4 to S6). Proposed by the leader.
    Evict -> SessionsChanged,
    /// Marks sessions as suspect, or clears the mark when their heartbeats resume. Proposed by the
    /// leader.
    Suspect -> SessionsChanged,
    /// Starts or ends self-preservation, which slows evictions (invariant L2). Proposed by the
    /// leader.
    SetSelfPreservation -> Effect,
    /// Overrides self-preservation for all apps or for a single app, at an operator's request.
    PutEvictionOverride -> (),
    ClearEvictionOverride -> Effect,
    /// Creates an access token, changes its permissions (grants), or gives it a new secret.
    PutToken -> Put,
    /// Revokes a token, and ends the sessions that were opened with it. Its persistent instances
    /// stay by default.
    DeleteToken -> (),
    /// Raises the [cluster version](CLUSTER_VERSION). Proposed only if the binaries of all nodes
    /// support the new version.
    RaiseClusterVersion -> ClusterVersion,
    /// Sets the desired number of Raft voters. The leader then adjusts the membership to match.
    SetVoters -> (),
    /// Drains all instances on a host, including those that register later, until an operator
    /// resumes the host.
    DrainHost -> (),
    ResumeHost -> (),
    /// Makes a token the owner of a host. Only the owner's agents determine the host's address.
    TransferHost -> (),
    /// Reports that the next worker of shards is ready for them, which revokes them.
    ReadyShards -> Each<()>,
    /// Moves shards to a worker and pins them there, or unpins them, at an operator's request.
    MoveShards -> (),
    /// Ends the quarantines and backoffs of shards, at an operator's request.
    RetryShards -> Retried,
    /// Stores the smoothed costs that workers have reported. Proposed by the leader.
    SetCosts -> (),
    /// Reads and writes keys of the key-value store atomically.
    Transact -> Transacted,
    /// Registers a host that runs no agent, or replaces its details.
    RegisterHost -> Put,
    /// Undoes [`RegisterHost`], and forgets that a host's agent has failed.
    ForgetHost -> (),
}

/// Lets callers that choose their command at run time receive an untyped [`Reply`].
impl Operation for Command {
    type Reply = Reply;

    fn reply(reply: Reply) -> Result<Reply, Reply> {
        Ok(reply)
    }
}

impl Command {
    /// Returns the lowest [cluster version](CLUSTER_VERSION) at which the command may be proposed.
    /// All nodes of a cluster at that version can read the command.
    pub fn cluster_version(&self) -> u32 {
        match self {
            Self::PutApp(PutApp { policy: AppPolicy { min_available: Some(_), .. }, .. })
            | Self::PutOverride(PutOverride { force: true, .. })
            | Self::DrainHost(DrainHost { force: true, .. })
            | Self::DeleteToken(DeleteToken { delete_persistent: true, .. })
            | Self::TransferHost(_) => SAFEGUARDS_SINCE,
            Self::PutApp(c) if c.policy.traffic.is_some() => TRAFFIC_POLICY_SINCE,
            Self::PutShardSet(c) if c.config.has_settings() => SHARD_SETTINGS_SINCE,
            Self::Release(c) if !c.errors.is_empty() => SHARD_SETTINGS_SINCE,
            Self::ReadyShards(_) | Self::MoveShards(_) | Self::RetryShards(_) | Self::SetCosts(_) => {
                SHARD_SETTINGS_SINCE
            }
            Self::Transact(_) | Self::OpenSession(OpenSession { options: Some(_), .. }) => KEYS_SINCE,
            Self::PutToken(c) if c.grants.has_key_grants() => KEYS_SINCE,
            Self::RegisterHost(_) | Self::ForgetHost(_) => CHECKS_SINCE,
            Self::Register(c) if c.profile.checks().is_some() => CHECKS_SINCE,
            Self::Batch(c) if c.items.iter().any(BatchItem::has_checks) => CHECKS_SINCE,
            Self::OpenSession(c) if c.host.as_ref().is_some_and(|it| !it.checks.is_empty()) => {
                CHECKS_SINCE
            }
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
            // `RaiseClusterVersion` is allowed at any cluster version: it is only proposed once the
            // binaries of all nodes support the new one. A node that is later started with an older
            // binary stops with an error that asks for a newer version.
            | Self::RaiseClusterVersion(_) => FIRST_CLUSTER_VERSION,
        }
    }

    /// Returns the command's idempotency key, if it has one. Every command with a `request` field
    /// must be listed in this function's `match`. Otherwise a retried request would take effect
    /// twice (invariant S13).
    pub fn request(&self) -> Option<&Request> {
        match self {
            Self::OpenSession(c) => c.request.as_ref(),
            Self::Batch(c) => c.request.as_ref(),
            Self::LeaveQueue(c) => c.request.as_ref(),
            Self::ReleaseLock(c) => c.request.as_ref(),
            Self::Transact(c) => c.request.as_ref(),
            _ => None,
        }
    }

    /// Returns the maximum size of the encoded command, in bytes.
    pub fn bytes_max(&self) -> usize {
        if matches!(self, Self::Transact(_)) { TRANSACTION_BYTES_MAX } else { COMMAND_BYTES_MAX }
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
    /// The app's type, or 0 for an ordinary app. Only the compatibility APIs for other systems
    /// interpret this value.
    pub kind: i32,
    /// Default TTL of the app's instances, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// Bounds of the TTLs that instances may request, in milliseconds.
    pub ttl_min_ms: Option<u64>,
    pub ttl_max_ms: Option<u64>,
    /// The app is deleted after it has had no instances for this many milliseconds. Time in which
    /// the cluster has no leader does not count.
    pub remove_when_empty_after_ms: Option<u64>,
    /// If true, every node exports this app's instance count in the `roster_app_instances` metric.
    #[serde(default)]
    pub metrics: bool,
    /// Whether evictions may be delayed for this app when many instances expire at once
    /// (self-preservation). [`crate::catalog::Catalog::may_preserve`] describes the default.
    #[serde(default)]
    pub self_preservation: Option<bool>,
    /// Length of the warm-up (slow start) in milliseconds: the period over which clients ramp up
    /// the weight of an instance that has just entered service.
    #[serde(default)]
    pub warm_up_ms: Option<u64>,
    /// Extra time, in milliseconds, to wait when an instance is drained (taken out of service).
    /// Some clients cannot confirm that they have seen the change. This delay gives them time to
    /// stop using the instance.
    #[serde(default)]
    pub settle_ms: Option<u64>,
    /// Enables zone-aware routing: callers use only the instances in their own zone, as long as
    /// that zone has at least this many instances that are up.
    #[serde(default)]
    pub own_zone_first: Option<u16>,
    /// Whether agents fail over to other datacenters while none of the app's instances is up.
    #[serde(default)]
    pub failover: bool,
    /// The disruption budget: the number of healthy instances that an operator's drain or
    /// maintenance must leave. If `None`, a host drain must leave one, and the others none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_available: Option<u32>,
    /// Boxed, because few apps have one, and it would enlarge every event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Box<TrafficPolicy>>,
}

impl AppPolicy {
    /// Returns the approximate memory that the policy uses beyond its fixed size, in bytes.
    pub fn heap_bytes(&self) -> usize {
        const TRAFFIC_BYTES: usize = 1_024;
        let names = |it: &TrafficPolicy| it.split.keys().map(SmolStr::len).sum::<usize>();
        self.traffic.as_ref().map_or(0, |it| TRAFFIC_BYTES + names(it))
    }
}

/// How callers call an app. The registry only stores it. See docs/guides/traffic.md.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrafficPolicy {
    /// The percentage of the calls for each version. It is empty, or adds up to 100.
    pub split: BTreeMap<SmolStr, u8>,
    /// How often gRPC repeats a call that has failed with `UNAVAILABLE`.
    pub retries: u8,
    /// The deadline of a gRPC call, including its retries.
    pub call_timeout_ms: Option<u64>,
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
    /// The session to attach the instance to. If `None`, an existing instance keeps its session,
    /// and a new instance gets a private session of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionId>,
    /// The TTL in milliseconds. If `None`, an instance that is updated keeps its TTL, and a new one
    /// gets the app's default. Applies only if the instance was registered without an explicit
    /// session. If the TTL is `TTL_MS_PERSISTENT`, the instance never expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// True if the process has restarted. The registration then creates a new incarnation instead
    /// of updating the live instance in place, even if it uses the same session.
    #[serde(default, skip_serializing_if = "is_false")]
    pub takeover: bool,
    /// If set, a missing app is created automatically, with this value as its type
    /// ([`AppPolicy::kind`]). If `None`, the app must already exist.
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
    /// The incarnation (registration) of the instance that this patch is meant for. If a newer
    /// registration has replaced it, the command is rejected. `None` skips this check.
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
    /// The incarnation to remove. The command is rejected if the live instance has a different
    /// incarnation, so that a delayed retry cannot remove a newer registration with the same id.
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
    /// How long the override lasts, in milliseconds, or `None` if it does not expire. Time during
    /// which the cluster has no leader does not count.
    pub expires_in_ms: Option<u64>,
    /// Skips the check of [`AppPolicy::min_available`].
    #[serde(default, skip_serializing_if = "is_false")]
    pub force: bool,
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
    /// The document as JSON, without insignificant whitespace. The API limits its size to
    /// `DOCUMENT_BYTES_MAX`.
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
    /// The seed for hashing keys and worker ids, at most `RING_SEED_MAX`. It cannot be changed once
    /// the ring exists.
    pub seed: u64,
    /// Default number of owners per key, from 1 to `RING_REPLICAS_MAX`.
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

/// The configuration of a shard set. It specifies which instances are the set's shards and which
/// are its workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShardSetConfig {
    /// The app that provides the workers. Each live instance of the app is a worker. The app cannot
    /// be deleted while the shard set exists.
    pub workers: AppName,
    /// The set has one shard for each live instance of these apps.
    pub apps: CoveredApps,
    /// Number of workers per shard, 1 to `SHARD_COPIES_MAX`: the holder, plus standby workers that
    /// prepare to take the shard over.
    pub copies: u8,
    /// The policy for recommending a number of workers. If it is `None`, no number is recommended.
    pub scaling: Option<ScalingPolicy>,
    /// A metadata filter. An instance becomes a shard only if its metadata contains all of these
    /// keys with the given values. A value of `None` matches any value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<SmolStr, Option<SmolStr>>,
    /// A fixed list of shards. Only used if the set is not configured to create one shard per
    /// instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shards: Option<StaticShards>,
    #[serde(default, skip_serializing_if = "Settings::is_default")]
    pub settings: Settings,
    /// The costs of static shards, if the set balances by weight. The others cost 1.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub weights: BTreeMap<ShardId, Cost>,
}

/// A fixed list of shards that do not correspond to instances, such as partitions or tenants. At
/// most `STATIC_SHARDS_MAX`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StaticShards {
    /// The given number of shards, named `0`, `1` and so on.
    Count(u32),
    /// Explicitly named shards. A name must not contain `/`, because that character is reserved for
    /// shards that are created from an app's instances.
    Names(BTreeSet<ShardId>),
}

impl StaticShards {
    pub fn contains(&self, id: &ShardId) -> bool {
        match self {
            Self::Names(names) => names.contains(id),
            Self::Count(count) => {
                id.as_str().parse().is_ok_and(|it: u32| it < *count && ShardId::from(it) == *id)
            }
        }
    }

    /// Returns the shard ids in lexicographic order: `0`, `1`, `10`, `2`.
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

/// The apps that a shard set covers. The set creates one shard per instance of these apps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CoveredApps {
    /// All apps, except the app whose instances are the shard set's workers.
    All,
    /// The listed apps, which need not exist yet. At most `SHARD_SET_APPS_MAX`.
    Apps(BTreeSet<AppName>),
}

impl ShardSetConfig {
    /// Returns true if the configuration needs [`SHARD_SETTINGS_SINCE`].
    fn has_settings(&self) -> bool {
        let scales_by_load = self.scaling.is_some_and(|policy| policy.load_per_worker.is_some());
        !self.settings.is_default() || !self.weights.is_empty() || scales_by_load
    }

    /// Returns the number of shards among which the set divides all keys, or `None` if it does not
    /// route keys.
    pub fn key_shards(&self) -> Option<NonZeroU32> {
        match self.shards {
            Some(StaticShards::Count(count)) if self.settings.route_keys => NonZeroU32::new(count),
            _ => None,
        }
    }

    /// Returns the ids of the static shards in lexicographic order.
    pub fn static_shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards.iter().flat_map(StaticShards::ids)
    }

    /// Returns true if this app's instances are eligible to be shards in this shard set. Each
    /// instance must also match the metadata filter; see [`Self::selects`].
    pub fn covers(&self, app: &AppName) -> bool {
        match &self.apps {
            CoveredApps::All => *app != self.workers,
            CoveredApps::Apps(apps) => apps.contains(app),
        }
    }

    /// Returns false if a set with this configuration certainly has no more shards and workers than
    /// with `old`.
    pub(crate) fn may_exceed(&self, old: &Self) -> bool {
        let adds_apps = match (&self.apps, &old.apps) {
            (CoveredApps::Apps(apps), _) => apps.iter().any(|app| !old.covers(app)),
            (CoveredApps::All, old) => *old != CoveredApps::All,
        };
        let keeps_condition = |(key, wanted): (&SmolStr, &Option<SmolStr>)| {
            self.metadata.get(key).is_some_and(|own| wanted.is_none() || own == wanted)
        };
        let had = |id: ShardId| old.shards.as_ref().is_some_and(|shards| shards.contains(&id));
        self.workers != old.workers
            || adds_apps
            || !old.metadata.iter().all(keeps_condition)
            || !self.static_shards().all(had)
    }

    /// Returns true if an instance's metadata matches the shard set's metadata filter.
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
    /// The shards to release, each with its fencing token. A shard with a wrong token is skipped,
    /// and the others are still released.
    pub shards: Vec<(ShardId, Revision)>,
    /// The errors of those `shards` that the worker releases because it cannot run them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub errors: BTreeMap<ShardId, SmolStr>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadyShards {
    pub set: ShardSetName,
    pub worker: InstanceId,
    /// The shards, each with the fencing token that the worker got for it.
    pub shards: Vec<(ShardId, Revision)>,
    /// The worker counts as ready only after this many milliseconds. This is for programs that
    /// cannot tell when they have started the work.
    pub delay_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveShards {
    pub set: ShardSetName,
    pub shards: BTreeSet<ShardId>,
    /// `None` unpins the shards.
    pub to: Option<InstanceId>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetryShards {
    pub set: ShardSetName,
    /// `None` stands for all shards, and also ends the backoffs of workers.
    pub shards: Option<BTreeSet<ShardId>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetCosts {
    /// The command has no effect if this set was deleted, or no longer uses reported costs.
    pub set: ShardSetName,
    pub costs: Vec<(ShardId, Cost)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleasedBy {
    /// The holder or the next worker, which has stopped working on the shards.
    Worker(InstanceId),
    /// An operator released the shards. Their previous holder may still be working on them. Only
    /// systems that check the fencing token are protected from that worker's writes.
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
    /// A 128-bit digest of the request's path and body, computed with XXH64 and two different
    /// seeds. A request is rejected if it reuses an idempotency key with a different digest.
    pub digest: (u64, u64),
    /// A large batch is split into several commands. This is the index of this command among them,
    /// or 0 if the request was not split.
    pub part: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpenSession {
    pub ttl_ms: Option<u64>,
    pub name: SmolStr,
    pub request: Option<Request>,
    /// The host that the session belongs to. Only agents set this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Box<Host>>,
    /// The session of the agent's previous process, which the agent wants to resume. See
    /// [`crate::catalog::Catalog::resumed_by`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumes: Option<SessionId>,
    /// Ignored if the session belongs to an agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub options: Option<Box<SessionOptions>>,
}

/// The options of a session that exists to hold keys.
///
/// Such a session is used by its number, which readers of its keys see. Only the token that opened
/// it may use it. It is exempt from self-preservation, and with the TTL `TTL_MS_PERSISTENT` it needs
/// no heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionOptions {
    /// If true, the session's keys are released when it ends, instead of being deleted.
    pub keeps_keys: bool,
    /// For how many milliseconds after the session's end its keys cannot be acquired, at most
    /// `LOCK_DELAY_MS_MAX`. This gives the holder time to notice the end.
    pub lock_delay_ms: u64,
    /// The host that the session's client runs on. The next two fields need it.
    pub host: Option<HostName>,
    /// If true, the session ends when the host has no live agent with the session's token.
    pub requires_agent: bool,
    /// The session ends when one of these checks is critical or removed.
    pub checks: Vec<RequiredCheck>,
}

/// A check on which a session depends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequiredCheck {
    /// The instance that has the check, or `None` for a check of the host.
    pub instance: Option<InstanceKey>,
    pub id: SmolStr,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transact {
    /// At most `TRANSACTION_OPERATIONS_MAX`. Each sees the effects of those before it.
    pub operations: Vec<KeyOperation>,
    pub request: Option<Request>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegisterHost {
    pub host: HostName,
    pub address: SmolStr,
    pub external: ExternalHost,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForgetHost {
    pub host: HostName,
    /// If false, the command is rejected unless its token owns the host.
    pub by_operator: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainHost {
    pub host: HostName,
    pub reason: SmolStr,
    /// Skips the check of [`AppPolicy::min_available`].
    #[serde(default, skip_serializing_if = "is_false")]
    pub force: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferHost {
    /// The host, which need not exist yet.
    pub host: HostName,
    pub owner: TokenName,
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
    /// The [`AcquireLock::request_id`] of the request to withdraw. If the owner has sent a newer
    /// request for the lock, nothing is withdrawn. `None` skips this check.
    pub last_request: Option<u64>,
    /// Whether to release the lock if the request has been granted in the meantime.
    ///
    /// If `last_request` is set and the owner has requested the lock more than once, the lock is
    /// never released. One of the other requests may have succeeded, so the client may already be
    /// using the lock (see [`LockRequest::is_retried`]).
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
    /// If set, only holders with this fencing token lose the lock. If `None`, all holders do.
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
    /// Removes an instance because an instance of another app has taken over its address.
    Displace(Displace),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Displace {
    pub key: InstanceKey,
    /// The incarnation (registration) to remove. The removal is rejected if the instance has
    /// registered again since then.
    pub incarnation: Incarnation,
    /// The instance, in another app, that now uses the IP address and port of the instance being
    /// removed.
    pub by: InstanceKey,
}

impl BatchItem {
    fn has_checks(&self) -> bool {
        matches!(self, Self::Register(c) if c.profile.checks().is_some())
    }

    /// Returns an upper bound on the item's size in an encoded [`Batch`]. The bound is tight enough
    /// for splitting batches without encoding each item first.
    pub fn encoded_bytes_max(&self) -> usize {
        /// Upper bound on the number of bytes per item for field names, numbers and length
        /// prefixes.
        const NAMES_AND_NUMBERS: usize = 256;
        let (key, string_bytes) = match self {
            Self::Register(c) => (&c.key, c.profile.memory_bytes()),
            Self::Deregister(c) => (&c.key, c.reason.len()),
            Self::Displace(c) => (&c.key, c.by.app.as_str().len() + c.by.id.as_str().len()),
        };
        NAMES_AND_NUMBERS + key.app.as_str().len() + key.id.as_str().len() + string_bytes
    }
}

/// Ends the sessions that the leader found to be expired.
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
    /// The revision at which the session was opened or last renewed by a write, as the leader saw
    /// it when it proposed this eviction. See [`crate::catalog::Session::touched`]. If a
    /// registration or lock request has renewed the session since then, the session is not evicted.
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
    /// The revision at which the session was opened or last renewed, as known to the leader when it
    /// proposed this change (see [`crate::catalog::Session::touched`]). The change is ignored if a
    /// registration or lock request has renewed the session since then.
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
    /// Starts self-preservation, or updates its counts. The `of` field is the total number of
    /// instances in the affected [`Scope`], such as one app. The `missing` field is the number of
    /// expired instances among them.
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
    /// The expired instances resumed their heartbeats.
    Recovered,
    /// The expired instances were evicted.
    Evicted,
    /// An operator explicitly allowed the evictions, so they are no longer slowed down.
    Released,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutEvictionOverride {
    pub scope: Scope,
    pub mode: EvictionMode,
    pub reason: SmolStr,
    /// How long the override lasts, in milliseconds, or `None` if it does not expire. Time during
    /// which the cluster has no leader does not count.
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
    /// A human-readable note; may be empty.
    pub note: SmolStr,
    /// The SHA-256 of the new secret; `None` keeps the current secrets.
    pub secret: Option<Digest>,
    /// Milliseconds until the new secret expires, or `None` if it never expires.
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
    /// Also removes the persistent instances that the token registered.
    #[serde(default, skip_serializing_if = "is_false")]
    pub delete_persistent: bool,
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
    /// Converts this into the typed outcome of the command `C`. Returns the reply as the error if
    /// it belongs to a different command.
    pub fn of<C: Operation>(self) -> Result<Outcome<C::Reply>, Reply> {
        let result = match self.result {
            Ok(reply) => Ok(C::reply(reply)?),
            Err(rejection) => Err(rejection),
        };
        Ok(Outcome { revision: self.revision, result })
    }
}

/// The reply to a command that creates or replaces an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    pub created: bool,
}

/// The reply to deleting an app or closing a session: the number of instances removed with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    pub instances: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingPut {
    pub created: bool,
    pub epoch: Epoch,
}

/// The revision at which a ring last changed. If a command changes the ring, the epoch in the reply
/// is that command's revision.
pub type Epoch = Revision;

/// The number of shard sets that a rebalance changed. A set counts as changed if a shard's current
/// or planned assignment changed.
pub type Rebalanced = u64;

/// The number of shards whose quarantine or backoff was ended.
pub type Retried = u64;

/// The cluster version after the command, whether or not the command changed it.
pub type ClusterVersion = u32;

/// The reply to a command with several items or shards: one result for each, in the command's
/// order.
pub type Each<T> = Vec<Result<T, Rejection>>;

/// The holders that lost a lock when an operator forcibly released it, in queue order.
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

/// The reply to an [`Evict`] or [`Suspect`] command. The `changed` field counts the sessions that
/// were evicted, marked as suspect, or unmarked. The `dropped` field counts the sessions that were
/// skipped because they were renewed or closed after the proposal, or because the leader changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionsChanged {
    pub changed: u64,
    pub dropped: u64,
}

/// Indicates whether a command changed anything. This is the reply type for commands that cannot be
/// rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    Changed,
    Unchanged,
}

/// The result of a request to acquire a lock or to become the leader in an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Acquisition {
    Holds {
        fencing_token: Revision,
    },
    Waits,
    /// The owner was waiting in the queue and sent a new request with `waits: false`, which removed
    /// it from the queue.
    GivenUp,
}

impl Acquisition {
    /// Returns the result for a request that is in the queue: `Holds` if it has a fencing token,
    /// otherwise `Waits`.
    pub fn queued(fencing_token: Option<Revision>) -> Self {
        fencing_token.map_or(Self::Waits, |fencing_token| Self::Holds { fencing_token })
    }
}

/// The result of withdrawing a request for a lock or an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueExit {
    /// The waiter or holder was removed.
    Left,
    /// The request was not withdrawn, because the requester has already acquired the lock. It may
    /// have done so through a different request. The requester continues to hold the lock.
    Holds { fencing_token: Revision },
    /// The requester neither held the lock nor waited for it.
    NotQueued,
    /// The requester keeps waiting, because it has sent a newer request for the same lock.
    StillQueued,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    /// True if a new instance was created, either with a new id or as a replacement for an existing
    /// instance. False if an existing instance was updated in place.
    pub created: bool,
    pub incarnation: Incarnation,
    pub session: SessionId,
    pub ttl_ms: u64,
}

/// The reason why a command was rejected. A rejected command changes nothing, and all nodes reject
/// it for the same reason.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    #[error("there is no app \"{0}\"")]
    UnknownApp(AppName),
    #[error("app \"{app}\" has no live instance \"{id}\"; register it again")]
    UnknownInstance { app: AppName, id: InstanceId },
    #[error("there is no session {0}; it ended or was never opened")]
    UnknownSession(SessionId),
    #[error("there is no host \"{0}\": no agent is running on it, or its heartbeats stopped")]
    UnknownHost(HostName),
    #[error("app \"{0}\" already exists")]
    AppExists(AppName),
    #[error(
        "the limit of {limit} apps with per-app metrics has been reached; disable metrics for \
         another app first"
    )]
    TooManyAppsWithMetrics { limit: u64 },
    #[error("instance \"{id}\" of app \"{app}\" already exists")]
    InstanceExists { app: AppName, id: InstanceId },
    #[error("app \"{app}\" has no document \"{name}\"")]
    UnknownDocument { app: AppName, name: DocumentName },
    #[error("document \"{name}\" of app \"{app}\" already exists")]
    DocumentExists { app: AppName, name: DocumentName },
    /// The write would take the app's documents over their total size limit.
    #[error(
        "the app's documents would total {bytes} bytes, but the limit is {limit}; delete some \
         documents first. Each document counts as at least {DOCUMENT_BYTES_COUNTED_MIN} bytes"
    )]
    DocumentsTooLarge { bytes: u64, limit: u64 },
    /// The object's revision does not match the revision in [`Condition::Unchanged`]. `current` is
    /// the revision at which the object was last modified, or 0 if the object does not exist.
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
        "session {session} has {limit} instances, lock requests and keys, which is the limit; open \
         another session"
    )]
    SessionFull { session: SessionId, limit: u64 },
    #[error("app \"{0}\" has no ring; create one with PUT /v1/apps/{{app}}/ring")]
    NoRing(AppName),
    #[error("app \"{0}\" already has a ring")]
    RingExists(AppName),
    #[error(
        "the ring's seed is {seed} and cannot be changed; delete the ring and create a new one"
    )]
    RingSeedFixed { seed: u64 },
    #[error("there is no shard set \"{0}\"")]
    UnknownShardSet(ShardSetName),
    #[error("shard set \"{set}\" has no shard \"{shard}\"")]
    UnknownShard { set: ShardSetName, shard: ShardId },
    #[error("\"{worker}\" is not a worker of the set, or is not up; choose another one")]
    WorkerUnavailable { worker: InstanceId },
    #[error(
        "worker \"{worker}\" would have more than {limit} shards, the set's max_per_worker; move \
         some of its shards away first, or raise the limit"
    )]
    WorkerFull { worker: InstanceId, limit: u32 },
    #[error(
        "no shard can be assigned for the next {} s: the cluster was restored from a backup, and a \
         worker from before the restore may still be active. Retry later",
        left_ms.div_ceil(1_000)
    )]
    ShardsInGracePeriod { left_ms: u64 },
    #[error(
        "shard set \"{set}\" routes keys to {shards} shards on the workers of app \"{workers}\", and \
         none of this can be changed, or a key could have two owners; create another set instead"
    )]
    KeyRoutingFixed { set: ShardSetName, shards: NonZeroU32, workers: AppName },
    #[error(
        "shard set \"{0}\" was created without routing keys, which cannot be changed; create \
         another set, or stop the workers and delete this one first"
    )]
    KeyRoutingOff(ShardSetName),
    #[error("shard set \"{0}\" already exists")]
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
    /// The lock is not free. If the lock has several holders, `holder` and `fencing_token` refer to
    /// the holder that requested the lock first.
    #[error("{}", lock_held(lock, holder.as_ref(), *fencing_token, *waiting))]
    LockHeld { lock: LockKey, holder: Option<LockOwner>, fencing_token: Revision, waiting: u64 },
    #[error(
        "{lock} cannot be acquired for the next {} s: the cluster was restored from a backup, and \
         a holder from before the restore may still be active. Wait for the lock, or retry later",
        left_ms.div_ceil(1_000)
    )]
    GracePeriod { lock: LockKey, left_ms: u64 },
    #[error("{lock} has no holders or waiters")]
    UnknownLock { lock: LockKey },
    /// The fencing token does not match a holder of the lock. `current` is the current fencing
    /// token, or 0 if nobody holds the lock.
    #[error("{}", stale_lock_token(lock, *current))]
    StaleLockToken { lock: LockKey, current: Revision },
    #[error(
        "{holders} holders share {lock} with fencing token {fencing_token}; specify the session \
         and owner of the holder to release"
    )]
    TokenShared { lock: LockKey, fencing_token: Revision, holders: u64 },
    #[error("{lock} has {limit} holders and waiters, which is the limit; try again later")]
    LockQueueFull { lock: LockKey, limit: u64 },
    #[error("there is no token \"{0}\"")]
    UnknownToken(TokenName),
    #[error(
        "token \"{0}\" was revoked or restricted while this request was in flight; the request had \
         no effect"
    )]
    TokenRestricted(TokenName),
    #[error("token \"{0}\" already exists")]
    TokenExists(TokenName),
    #[error(
        "token \"{0}\" does not exist yet; to create it, provide the SHA-256 hash of its secret"
    )]
    TokenWithoutSecret(TokenName),
    #[error("there are {limit} tokens, which is the limit; revoke one first")]
    TooManyTokens { limit: u64 },
    #[error(
        "token \"{token}\" has {limit} valid secrets, which is the limit; wait until the overlap of \
         an earlier rotation has ended, or rotate without an overlap, which ends them all"
    )]
    TooManySecrets { token: TokenName, limit: u64 },
    #[error(
        "token \"{token}\" has reached its quota {quota}={limit}; reduce its usage, or have an \
         administrator run `roster token update {token} --quota {quota}=…`"
    )]
    QuotaReached { token: TokenName, quota: Quota, limit: u64 },
    #[error("this idempotency key was already used for a different request")]
    KeyReused,
    #[error("too many idempotency keys are cached; try again later")]
    TooManyKeys,
    #[error(
        "session {session} belongs to token \"{token}\", and only that token can add instances, \
         aliases and locks to it; open a session with your own token"
    )]
    SessionOfOtherToken { session: SessionId, token: TokenName },
    #[error("{0}")]
    BelowMinAvailable(Shortfall),
    /// An operation of a transaction failed. `index` counts from 0.
    #[error("{why}")]
    OperationFailed { index: u32, why: Box<Rejection> },
    #[error("there is no key {0:?}")]
    UnknownKey(KeyName),
    #[error("key {0:?} already exists")]
    KeyExists(KeyName),
    #[error("key {key:?} is held by session {}", holder.session)]
    KeyHeld { key: KeyName, holder: Holder },
    #[error("key {0:?} is not held by this session")]
    KeyNotHeld(KeyName),
    #[error(
        "key {key:?} cannot be acquired for the next {} s: the session of its last holder has \
         ended, and has a lock delay. Retry later",
        left_ms.div_ceil(1_000)
    )]
    KeyInLockDelay { key: KeyName, left_ms: u64 },
    #[error(
        "key {key:?} cannot be acquired for the next {} s: the cluster was restored from a backup, \
         and a holder from before the restore may still be active. Retry later",
        left_ms.div_ceil(1_000)
    )]
    KeyInGracePeriod { key: KeyName, left_ms: u64 },
    #[error(
        "the result is too large: a transaction returns at most {limit} bytes; read fewer keys"
    )]
    ResultTooLarge { limit: u64 },
    #[error("the session would end at once: {0}")]
    DependencyFailed(SmolStr),
    #[error(
        "host {host:?} belongs to token {owner:?}; use that token or another name, or have an \
         operator run `roster host transfer`"
    )]
    HostOfOtherToken { host: HostName, owner: TokenName },
    #[error("host {0:?} runs an agent; stop the agent first, or use another name")]
    HostHasAgent(HostName),
}

fn failed_precondition(current: Revision) -> String {
    match current {
        Revision(0) => "the object does not exist, so the condition cannot match".into(),
        _ => {
            format!("the object was last changed at r{current}, which does not match the condition")
        }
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
            "the given owner and fencing token do not match any holder of {lock}; the current \
             fencing token is {current}"
        ),
    }
}

/// The error for a command that is too large for one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request is too large: its log entry has {bytes} bytes; the limit is {limit}")]
pub struct TooLarge {
    pub bytes: usize,
    pub limit: usize,
}

/// An encoded [`Command`]. The node that proposes a command encodes it, and each node decodes it
/// once, when it applies the log entry. In between, the same bytes are sent and stored.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedCommand(Bytes);

/// Format number for commands that are encoded without an [`Author`] (the client's token). The
/// number is the first byte of the encoded command. Choose a new number for any encoding that older
/// binaries cannot read or would misread.
const FORMAT: u8 = 1;

/// The first byte of an encoded command that includes an [`Author`] (the client's token). It is
/// followed by three fields: the length of the token's name, the name itself, and
/// [`Author::known_at`].
const FORMAT_WITH_AUTHOR: u8 = 2;

impl EncodedCommand {
    pub fn new(command: &Command) -> Result<Self, TooLarge> {
        Self::with_head(command, &[FORMAT])
    }

    /// Encodes a command with its author: the token of the client that sent it.
    pub fn by(command: &Command, author: &Author) -> Result<Self, TooLarge> {
        let name = author.name.as_str().as_bytes();
        let length = u8::try_from(name.len()).expect("token names are short");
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
        if bytes.len() > command.bytes_max() {
            return Err(TooLarge { bytes: bytes.len(), limit: command.bytes_max() });
        }
        Ok(Self(bytes.into()))
    }

    /// Decodes the command. Fails if there is any part that this binary does not understand,
    /// including trailing bytes.
    pub fn decode(&self) -> Result<Command, UnreadableCommand> {
        let (_, body) = self.parts()?;
        let mut input = rmp_serde::Deserializer::from_read_ref(body);
        let command =
            Command::deserialize(&mut input).map_err(|e| UnreadableCommand(e.to_string()))?;
        if !matches!(IgnoredAny::deserialize(&mut input), Err(InvalidMarkerRead(_))) {
            return Err(UnreadableCommand("it has trailing bytes".into()));
        }
        if let Command::RaiseClusterVersion(c) = &command {
            ensure_cluster_version(c.cluster_version)
                .map_err(|e| UnreadableCommand(e.to_string()))?;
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
                let (author, head) = author
                    .ok_or_else(|| UnreadableCommand("its author field is malformed".into()))?;
                Ok((Some(author), &rest[head..]))
            }
            [format, ..] => Err(UnreadableCommand(format!(
                "unsupported format version {format} (expected {FORMAT} or {FORMAT_WITH_AUTHOR})"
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

/// The timestamps that the leader attaches to each command that it proposes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stamp {
    /// The cluster time in milliseconds. This clock advances only while the cluster has a leader.
    /// Timeouts use this clock.
    pub cluster_ms: u64,
    /// The leader's wall-clock time, in milliseconds since 1970. The value never decreases. It is
    /// used for display and to expire token secrets. Secrets must expire even during an outage,
    /// when `cluster_ms` does not advance.
    pub wall_ms: u64,
}

/// The payload of a Raft log entry: a command and the time of its proposal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposal {
    pub stamp: Stamp,
    pub command: EncodedCommand,
}

/// Writes a short form for log lines. Unlike the `Debug` output, it omits the command.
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
