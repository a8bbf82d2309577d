//! The query parameters of requests.
//!
//! Each operation's query consists of one or more of these parameter groups. Listing apps, for
//! example, takes [`ReadParams`], [`PageParams`] and [`ListAppsParams`]. The node rejects any
//! parameter that is not in one of the operation's groups. A `Vec` field is a parameter that may be
//! given several times.

use roster_types::names::{
    AppName, Incarnation, InstanceId, KeyName, LockName, Revision, ShardId, ShardSetName, TokenName,
};
use serde::{Deserialize, Deserializer, Serialize};
use smol_str::SmolStr;

use crate::assignment::ShardState;
use crate::scalar::Millis;
use crate::self_preservation::ScopeKind;

#[cfg(feature = "openapi")]
use crate::schemas::{
    AuthorText, KindList, Limit, LongLimit, Name, Number, ReasonList, ReasonText, Replicas,
    SessionText, ShardText, ShortText, StateList,
};

/// Default page size.
pub const LIMIT_DEFAULT: usize = 500;

/// Maximum page size. A larger `?limit=` is rejected with `invalid-limit`.
pub const LIMIT_MAX: usize = 10_000;

/// Maximum number of values for a multi-valued parameter such as `?app=`. A client that needs the
/// events of more apps or locks can subscribe to all of them instead.
pub const VALUES_MAX: usize = 1_000;

/// The name of the only parameter whose value does not have to be UTF-8: the key to look up on a
/// ring.
pub const BINARY_PARAMETER: &str = "key";

/// Deserializes an optional number or flag, and rejects an empty value. Otherwise `?epoch=` would
/// be treated as if the parameter were absent.
pub fn not_empty<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    value: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(value).map(Some)
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Uses a Raft read index, so the read sees every write acknowledged before the request
    /// (invariant S1 in ARCHITECTURE.md).
    #[default]
    Linearizable,
    /// Reads this node's local state, which may be arbitrarily out of date.
    Stale,
}

impl Consistency {
    /// Returns the name used in the query string and in the `Roster-Consistency` header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::Stale => "stale",
        }
    }
}

/// The options of a read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ReadParams {
    /// `linearizable` (default): reflects everything acknowledged before the request. `stale`:
    /// reads this node's memory, which may lag behind.
    #[cfg_attr(feature = "openapi", param(inline))]
    pub consistency: Consistency,
    /// Waits until this node has reached this revision. Fails with 504 `timeout` if it does not
    /// catch up in time.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub min_revision: Option<Revision>,
}

/// The parameters that turn a read into a long poll.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct PollParams {
    /// Turns the read into a long poll, which waits for the result to change after this revision.
    /// If the `wait` timeout expires first, the unchanged result is returned. Pass the
    /// `Roster-Revision` header of your previous response.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub index: Option<Revision>,
    /// Maximum wait of a long poll, at most 10m [default: 30s]. Requires `index`.
    pub wait: Option<Millis>,
}

/// The parameters with which a subscriber (a client that watches the instances of apps) identifies
/// itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct SubscriberParams {
    /// The app that the caller belongs to. It is shown in the subscriber lists of the apps that the
    /// caller watches.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub subscriber_app: Option<AppName>,
}

/// The parameter that makes a write wait until the app's subscribers have received the change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DrainWaitParams {
    /// Delays the response until every subscriber of the app has received the change, or until this
    /// timeout expires (at most 10m). The response's `drain` field reports which happened. An
    /// operator's drain or maintenance first waits until the apps' `min_available` allows it.
    pub wait: Option<Millis>,
}

/// The `wait` parameter of the request that resumes a host.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ResumeWaitParams {
    /// Resumes the host only after each of its instances has sent a new heartbeat or has been
    /// removed, and waits for up to this long (at most 10m). Without this, a process that has died
    /// in a reboot counts as healthy until its TTL ends.
    pub wait: Option<Millis>,
}

/// The `force` parameter of a drain or maintenance.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ForceParams {
    /// Proceeds even if an app is left with fewer healthy instances than its `min_available`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The `dry_run` parameter of a write.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DryRunParams {
    /// Changes nothing, and reports in the response's field `dry_run` what the request would do.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The parameters for revoking a token.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DeleteTokenParams {
    /// Also removes the persistent instances that the token registered.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub delete_persistent: bool,
}

/// Selects a page of a list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct PageParams {
    /// Maximum number of items on a page [default: 500].
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = Limit, inline))]
    pub limit: Option<u64>,
    /// The `next_cursor` from the previous page. The next page is read at the same revision. A
    /// cursor is valid for one minute, and only on the node that returned it. An expired cursor, or
    /// one from another node, fails with 410 `compacted`.
    pub cursor: Option<String>,
}

/// Pagination parameters for lists that clients usually read in full. The default page size is
/// 10,000, which is larger than for other lists.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct LongPageParams {
    /// Maximum number of items on a page [default: 10,000].
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = LongLimit, inline))]
    pub limit: Option<u64>,
    /// The `next_cursor` from the previous page. The next page is read at the same revision. A
    /// cursor is valid for one minute, and only on the node that returned it. An expired cursor, or
    /// one from another node, fails with 410 `compacted`.
    pub cursor: Option<String>,
}

/// The filters for listing apps.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ListAppsParams {
    /// Starts the list after the app with this name. The page is read from the current state,
    /// whereas `cursor` continues in the state that the first page was read from. Cannot be
    /// combined with `cursor`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub after: Option<AppName>,
    /// Only apps whose name contains this string, ignoring case.
    pub q: Option<String>,
    /// Only apps with at least one instance in one of these states, separated by commas.
    #[cfg_attr(feature = "openapi", param(value_type = StateList, inline))]
    pub state: Option<String>,
}

/// The options for deleting an app.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DeleteAppParams {
    /// Also deletes the app's instances and documents.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cascade: bool,
}

/// The `after` query parameter, which makes a list of an app's instances start after a given id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct AfterParams {
    /// Starts the list after the instance with this id. Unlike `cursor`, this reads the newest
    /// state. Cannot be combined with `cursor`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub after: Option<InstanceId>,
}

/// The filters for listing or searching instances.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct SearchParams {
    /// Only instances that match this label selector, such as `zone=a,version in (1,2),!canary`. A
    /// key is `app`, `id`, `ip`, `port`, `hostname`, `version`, `zone`, `weight`, `state`, or a
    /// metadata key, optionally prefixed with `metadata.`.
    pub filter: Option<String>,
    /// Only instances whose app, id, ip, hostname, zone, version or metadata contains this string,
    /// ignoring case.
    pub q: Option<String>,
    /// Only instances in these states, separated by commas. Use `up,suspect` for the instances that
    /// may receive requests.
    #[cfg_attr(feature = "openapi", param(value_type = StateList, inline))]
    pub state: Option<String>,
    /// Adds `last_heartbeat` and `observed` to each instance, which requires a call to the leader.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub heartbeats: bool,
}

/// Restricts a request to one incarnation (one registration) of an instance. This keeps an outdated
/// request from affecting an instance that has registered again.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct IncarnationParams {
    /// Fails with 409 `stale-incarnation` unless this is the instance's current incarnation.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub incarnation: Option<Incarnation>,
}

/// The options of a registration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct RegisterParams {
    /// Creates the app if it does not exist [default: true]. If `false`, a missing app causes 404
    /// `unknown-app`.
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = bool))]
    pub create_app: Option<bool>,
    /// If an instance with this id is already registered, replaces it with a new incarnation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takeover: bool,
}

/// Query parameters for sending an instance heartbeat.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct HeartbeatParams {
    /// Fails with 409 `stale-incarnation` unless this is the instance's current incarnation.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub incarnation: Option<Incarnation>,
    /// Creates the app if it does not exist [default: true]. If `false`, a missing app causes 404
    /// `unknown-app`.
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = bool))]
    pub create_app: Option<bool>,
    /// Set to true if the sender is not the instance itself, but a client that has successfully
    /// contacted the instance. Such a heartbeat keeps the instance registered, but does not update
    /// the instance's `last_heartbeat`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub observed: bool,
}

/// The options of a deregistration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DeregisterParams {
    /// Fails with 409 `stale-incarnation` unless this is the instance's current incarnation.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub incarnation: Option<Incarnation>,
    /// The operator's reason for removing the instance, which is recorded in the event history.
    /// Omit it when an instance deregisters itself.
    #[cfg_attr(feature = "openapi", param(value_type = ReasonText))]
    pub reason: Option<String>,
}

/// The options for removing an override.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ClearOverrideParams {
    /// The reason for the removal, which is recorded in the event history.
    #[cfg_attr(feature = "openapi", param(value_type = ReasonText))]
    pub reason: Option<String>,
}

/// Controls whether writing a document creates its app.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct CreateAppParams {
    /// Creates the app if it does not exist [default: true]. If `false`, a missing app causes 404
    /// `unknown-app`.
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = bool))]
    pub create_app: Option<bool>,
}

/// The author of a change to a document.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct AuthorParams {
    /// The author of the change, at most 1,024 bytes [default: the client's address].
    #[cfg_attr(feature = "openapi", param(value_type = AuthorText, inline))]
    pub by: Option<SmolStr>,
}

/// The keys to list.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct KeyListParams {
    /// Only the keys that begin with this string [default: all].
    #[cfg_attr(feature = "openapi", param(value_type = ShortText))]
    pub prefix: Option<SmolStr>,
    /// Whether to include the values [default: true].
    pub values: Option<bool>,
}

/// The keys to delete.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct KeyPrefixParams {
    /// Deletes the keys that begin with this string, which must not be empty.
    #[cfg_attr(feature = "openapi", param(value_type = Name, required))]
    pub prefix: Option<KeyName>,
}

/// The form in which to return a key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct RawParams {
    /// If true, the body of the response is the value itself.
    pub raw: Option<bool>,
}

/// The options for writing a key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct PutKeyParams {
    /// A number to store with the value [default: 0].
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub flags: Option<u64>,
    /// Makes this session the key's holder. The write fails if another session holds the key.
    #[cfg_attr(feature = "openapi", param(value_type = SessionText))]
    pub acquire: Option<SmolStr>,
    /// Ends this session's hold on the key. The write fails unless the session holds the key.
    #[cfg_attr(feature = "openapi", param(value_type = SessionText))]
    pub release: Option<SmolStr>,
}

/// The parameters for looking up the owners of a key on a ring.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct OwnersParams {
    /// The key: at most 65,536 arbitrary bytes, percent-encoded.
    #[cfg_attr(feature = "openapi", param(value_type = String, required = true))]
    pub key: Option<String>,
    /// How many instances to return as owners of the key. Defaults to the ring's `replicas`
    /// setting.
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = Replicas))]
    pub replicas: Option<u64>,
    /// Fails with 409 `stale-epoch` unless the ring is at this epoch.
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub epoch: Option<u64>,
}

/// The parameters for looking up the owner of a key in a shard set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct KeyParams {
    /// The key: at most 65,536 arbitrary bytes, percent-encoded.
    #[cfg_attr(feature = "openapi", param(value_type = String, required = true))]
    pub key: Option<String>,
}

/// The filters for listing the shards of a shard set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ListAssignmentsParams {
    /// Starts the list after this shard. Unlike `cursor`, this reads the newest state. Cannot be
    /// combined with `cursor`.
    #[cfg_attr(feature = "openapi", param(value_type = ShardText))]
    pub after: Option<ShardId>,
    /// Returns only the shards that represent instances of this app.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub app: Option<AppName>,
    /// Only shards held by this worker.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub worker: Option<InstanceId>,
    /// Only this shard.
    #[cfg_attr(feature = "openapi", param(value_type = ShardText))]
    pub shard: Option<ShardId>,
    /// Includes deleted shards that are still held.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
    /// If true, the response also lists each shard's standbys, in order of preference. Standbys are
    /// the workers that are next in line to take over the shard.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub standbys: bool,
    /// Only shards in this state.
    #[cfg_attr(feature = "openapi", param(inline))]
    pub state: Option<ShardState>,
    /// Lists the `limit` shards with the highest costs, heaviest first, without further pages.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub heaviest: bool,
}

/// The parameters for checking whether a fencing token is current.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct CheckParams {
    /// The fencing token to check.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub fencing_token: Revision,
    /// If set, the check succeeds only if the fencing token's holder is this session.
    #[cfg_attr(feature = "openapi", param(value_type = Option<SessionText>))]
    pub session: Option<SmolStr>,
    /// Also requires that the lock is held under this owner name. Must be used with `session`.
    #[cfg_attr(feature = "openapi", param(value_type = Option<String>))]
    pub owner: Option<SmolStr>,
}

/// The options for forcibly taking a lock away from its holders.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct BreakParams {
    /// Fails with 409 `stale-fencing-token` unless the lock is held under this fencing token.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub fencing_token: Option<Revision>,
    /// The operator's reason, which is recorded in the event history.
    #[cfg_attr(feature = "openapi", param(value_type = ReasonText))]
    pub reason: Option<String>,
}

/// The parameters that select events in watches, `GET /v1/changes` and the event history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct EventFilterParams {
    /// Only events of these apps, at most 1,000 [default: all].
    #[cfg_attr(feature = "openapi", param(value_type = Vec<Name>, max_items = 1000))]
    pub app: Vec<AppName>,
    /// Only events of these kinds [default: all but `key`, `token` and `audit`]. Give the parameter several times, or separate the
    /// values with commas.
    #[cfg_attr(feature = "openapi", param(value_type = Vec<KindList>, max_items = 1000, inline))]
    pub kind: Vec<String>,
    /// Only events about these locks. At most 1,000 locks can be given.
    #[cfg_attr(feature = "openapi", param(value_type = Vec<Name>, max_items = 1000))]
    pub lock: Vec<LockName>,
    /// Only events about these elections. At most 1,000 elections can be given.
    #[cfg_attr(feature = "openapi", param(value_type = Vec<Name>, max_items = 1000))]
    pub election: Vec<LockName>,
    /// Only events about this key.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub key: Option<KeyName>,
    /// Only events about the keys with this prefix.
    #[cfg_attr(feature = "openapi", param(value_type = ShortText))]
    pub prefix: Option<SmolStr>,
}

/// The options of a watch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct WatchParams {
    /// Only events about the instance, document or worker with this id. If the instance is also a
    /// shard in a shard set, events about that shard are included.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub id: Option<InstanceId>,
    /// Limits the watch to events about the assignment of shards to workers in the given shard set.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub set: Option<ShardSetName>,
    /// Watches only the instances that match this label selector. The syntax is the same as for
    /// listing instances.
    pub filter: Option<String>,
    /// The revision after which the watch starts. If this parameter is omitted, the initial state
    /// is sent first.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub from: Option<Revision>,
    /// Maximum time to wait for this node to catch up to `from`, at most 10m [default: 5s].
    pub wait: Option<Millis>,
    /// What to do if the changes after `from` are no longer retained. With `initial-state`, the
    /// watch does not fail. Instead, it starts over by sending the current state.
    #[cfg_attr(feature = "openapi", param(inline))]
    pub restart: Option<Restart>,
    /// Registers the watch as a subscriber that acknowledges changes. The value is the subscriber's
    /// id, which must be unique among this token's watches. During a drain, the watch receives an
    /// `ack-request` line, and the drain waits until the client responds with
    /// `PUT /v1/subscribers/{id}`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub subscriber: Option<InstanceId>,
}

/// How a watch continues if it cannot resume from the requested revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    InitialState,
}

/// The filters and sort order for listing the event history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct HistoryParams {
    /// Filters the events by instance id. If a shard set has created a shard for that instance,
    /// events about the shard are also returned.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub instance: Option<InstanceId>,
    /// Only events after this revision or time (RFC 3339).
    pub since: Option<String>,
    /// Only events up to this revision or time (RFC 3339).
    pub until: Option<String>,
    /// Only changes made with this token.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub by: Option<TokenName>,
    /// Only events with these reasons. Give the parameter several times, or separate the values
    /// with commas.
    #[cfg_attr(feature = "openapi", param(value_type = Vec<ReasonList>, max_items = 1000, inline))]
    pub reason: Vec<String>,
    /// `desc` (default) returns the newest events first, `asc` the oldest.
    #[cfg_attr(feature = "openapi", param(inline))]
    pub order: Order,
}

/// The order of events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Order {
    Asc,
    #[default]
    Desc,
}

/// The parameters of `GET /v1/changes`: the starting revision, and how long to wait for a change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ChangesParams {
    /// The revision after which changes are listed.
    #[cfg_attr(feature = "openapi", param(value_type = Number, required = true))]
    pub index: Option<Revision>,
    /// Maximum wait for the first change, at most 10m [default: 0s].
    pub wait: Option<Millis>,
}

/// Selects a self-preservation override: either the cluster-wide one, or the one for a single app.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ScopeParams {
    /// Whether the override applies to `all` apps or to one `app`.
    #[cfg_attr(feature = "openapi", param(inline))]
    pub scope: Option<ScopeKind>,
    /// The app that the override applies to, if `scope` is `app`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub app: Option<SmolStr>,
}

/// Query parameters for requests that can reduce the number of voting nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ShrinkParams {
    /// Allows the cluster to shrink to fewer than three voters. Losing one more node can then stop
    /// the cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shrink: bool,
}

/// The options for draining a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DrainParams {
    /// Drains the node even if the remaining available voters would not form a majority.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The options of a readiness check. Only the presence of a parameter matters, not its value.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ReadinessParams {
    /// If set, the node counts as ready when it can serve stale reads, even without a leader. A
    /// node that has been drained (taken out of service) still fails the check.
    pub stale: Option<String>,
    /// Lists the result of every check, as text.
    pub verbose: Option<String>,
}
