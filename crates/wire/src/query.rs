//! The query parameters of requests.
//!
//! A query consists of one or more of these groups: a list of apps, for example, takes
//! [`ReadParams`], [`PageParams`] and [`ListAppsParams`]. The node rejects a parameter that is in
//! none of the groups of its operation. A `Vec` stands for a parameter that may be repeated.

use roster_types::names::{
    AppName, Incarnation, InstanceId, LockName, Revision, ShardId, ShardSetName, TokenName,
};
use serde::{Deserialize, Deserializer, Serialize};
use smol_str::SmolStr;

use crate::scalar::Millis;
use crate::self_preservation::ScopeKind;

#[cfg(feature = "openapi")]
use crate::schemas::{
    AuthorText, KindList, Limit, LongLimit, Name, Number, ReasonList, ReasonText, Replicas,
    SessionText, ShardText, StateList,
};

/// Default page size.
pub const LIMIT_DEFAULT: usize = 500;

/// Maximum page size. A larger `?limit=` is rejected with `invalid-limit`.
pub const LIMIT_MAX: usize = 10_000;

/// Maximum number of times that a request may repeat a parameter, such as `?app=`. A client that
/// needs the events of more apps or locks can subscribe to all of them instead.
pub const VALUES_MAX: usize = 1_000;

/// The only parameter whose value need not be UTF-8: the key of a ring.
pub const BINARY_PARAMETER: &str = "key";

/// Reads an optional number or flag whose value must not be empty. Otherwise `?epoch=` would be
/// read as a request without that condition.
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
    /// Reads this node's state, however outdated.
    Stale,
}

impl Consistency {
    /// Returns the word that stands for it in a query and in `Roster-Consistency`.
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
    /// Waits until this node has reached this revision, else 504 `timeout`.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub min_revision: Option<Revision>,
}

/// Makes a read a long poll.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct PollParams {
    /// Long poll: answers when the result has changed after this revision, or unchanged when `wait`
    /// is over. Use the `Roster-Revision` of your last response.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub index: Option<Revision>,
    /// Maximum wait of a long poll, at most 10m [default: 30s]. Requires `index`.
    pub wait: Option<Millis>,
}

/// Describes a client that follows the instances of apps.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct SubscriberParams {
    /// The app that the caller belongs to, for the subscribers of the apps that it follows.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub subscriber_app: Option<AppName>,
}

/// Makes a change of an instance wait for the subscribers of its app.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DrainWaitParams {
    /// Answers when every subscriber of the app has the change, or after this time, at most 10m.
    /// `drain` in the response says which it was.
    pub wait: Option<Millis>,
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
    /// Continues after the page that returned this `next_cursor`. The cursor pins that page's
    /// revision for one minute, on the node that returned it (else 410 `compacted`).
    pub cursor: Option<String>,
}

/// Selects a page of a list that clients usually read completely.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct LongPageParams {
    /// Maximum number of items on a page [default: 10,000].
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = LongLimit, inline))]
    pub limit: Option<u64>,
    /// Continues after the page that returned this `next_cursor`. The cursor pins that page's
    /// revision for one minute, on the node that returned it (else 410 `compacted`).
    pub cursor: Option<String>,
}

/// Selects apps.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ListAppsParams {
    /// Starts after this item, at the newest revision. Cannot be combined with `cursor`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub after: Option<AppName>,
    /// Only apps whose name contains this text, ignoring case.
    pub q: Option<String>,
    /// Only apps with at least one instance in one of these states, separated by commas.
    #[cfg_attr(feature = "openapi", param(value_type = StateList, inline))]
    pub state: Option<String>,
}

/// Names that stand for apps.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct AppLookupParams {
    /// The names of apps, in any case; at most 1,000.
    #[cfg_attr(feature = "openapi", param(value_type = Vec<Name>, max_items = 1000))]
    pub app: Vec<AppName>,
}

/// The options of an app's deletion.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DeleteAppParams {
    /// Also deletes the app's instances and documents.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cascade: bool,
}

/// The instance after which the list of an app's instances starts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct AfterParams {
    /// Starts after this item, at the newest revision. Cannot be combined with `cursor`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub after: Option<InstanceId>,
}

/// Selects instances.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct SearchParams {
    /// Only instances that match this label selector, such as `zone=a,version in (1,2),!canary`. A
    /// key is `app`, `id`, `ip`, `port`, `hostname`, `version`, `zone`, `weight`, `state`, or a key
    /// of the metadata, with or without `metadata.` before it.
    pub filter: Option<String>,
    /// Only instances with this text in their app, id, ip, hostname, zone, version or metadata,
    /// ignoring case.
    pub q: Option<String>,
    /// Only instances in these states, separated by commas: `up,suspect` for those that may receive
    /// requests.
    #[cfg_attr(feature = "openapi", param(value_type = StateList, inline))]
    pub state: Option<String>,
    /// Adds `last_heartbeat` and `observed` to each instance, which requires a call to the leader.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub heartbeats: bool,
}

/// Keeps a request meant for an earlier incarnation from affecting the current one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct IncarnationParams {
    /// Only if this is the current incarnation (else 409 `stale-incarnation`).
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub incarnation: Option<Incarnation>,
}

/// The options of a registration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct RegisterParams {
    /// Creates the app if it does not exist [default: true]. With `false`: 404 `unknown-app`.
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = bool))]
    pub create_app: Option<bool>,
    /// Replaces a live instance of the same id by a new incarnation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takeover: bool,
}

/// The options of an instance's heartbeat.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct HeartbeatParams {
    /// Only if this is the current incarnation (else 409 `stale-incarnation`).
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub incarnation: Option<Incarnation>,
    /// Creates the app if it does not exist [default: true]. With `false`: 404 `unknown-app`.
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = bool))]
    pub create_app: Option<bool>,
    /// Set by a client that sends the heartbeat for another process, because it could reach that
    /// process. Keeps the instance registered, but does not count as its `last_heartbeat`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub observed: bool,
}

/// The options of a deregistration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DeregisterParams {
    /// Only if this is the current incarnation (else 409 `stale-incarnation`).
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub incarnation: Option<Incarnation>,
    /// The reason of an operator who removes the instance, for the history. An instance that
    /// deregisters itself gives none.
    #[cfg_attr(feature = "openapi", param(value_type = ReasonText))]
    pub reason: Option<String>,
}

/// The options of an override's removal.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ClearOverrideParams {
    /// The reason, for the history.
    #[cfg_attr(feature = "openapi", param(value_type = ReasonText))]
    pub reason: Option<String>,
}

/// Decides whether a document creates its app.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct CreateAppParams {
    /// Creates the app if it does not exist [default: true]. With `false`: 404 `unknown-app`.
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

/// The key whose owners are requested.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct OwnersParams {
    /// The key: at most 65,536 arbitrary bytes, percent-encoded.
    #[cfg_attr(feature = "openapi", param(value_type = String, required = true))]
    pub key: Option<String>,
    /// Number of owners to return [default: that of the ring].
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = Replicas))]
    pub replicas: Option<u64>,
    /// Only if the ring is at this epoch (else 409 `stale-epoch`).
    #[serde(deserialize_with = "not_empty")]
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub epoch: Option<u64>,
}

/// Selects among the shards of a set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ListAssignmentsParams {
    /// Starts after this shard, at the newest revision. Cannot be combined with `cursor`.
    #[cfg_attr(feature = "openapi", param(value_type = ShardText))]
    pub after: Option<ShardId>,
    /// Only shards of this app's instances.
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
    /// Adds the standby workers of each shard, best first.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub standbys: bool,
}

/// The fencing token to check.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct CheckParams {
    /// The fencing token to check.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub fencing_token: Revision,
    /// Only if this session is the holder.
    #[cfg_attr(feature = "openapi", param(value_type = Option<SessionText>))]
    pub session: Option<SmolStr>,
    /// Only if this owner within the session is the holder. Requires `session`.
    #[cfg_attr(feature = "openapi", param(value_type = Option<String>))]
    pub owner: Option<SmolStr>,
}

/// The options of an operator who takes a lock away from its holders.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct BreakParams {
    /// Only if held under this fencing token (else 409 `stale-fencing-token`).
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub fencing_token: Option<Revision>,
    /// The operator's reason, for the history.
    #[cfg_attr(feature = "openapi", param(value_type = ReasonText))]
    pub reason: Option<String>,
}

/// Selects the events of a watch, a list of changes or the history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct EventFilterParams {
    /// Only events of these apps, at most 1,000 [default: all].
    #[cfg_attr(feature = "openapi", param(value_type = Vec<Name>, max_items = 1000))]
    pub app: Vec<AppName>,
    /// Only events of these kinds, repeated or separated by commas [default: all].
    #[cfg_attr(feature = "openapi", param(value_type = Vec<KindList>, max_items = 1000, inline))]
    pub kind: Vec<String>,
    /// Only events of these locks, at most 1,000.
    #[cfg_attr(feature = "openapi", param(value_type = Vec<Name>, max_items = 1000))]
    pub lock: Vec<LockName>,
    /// Only events of these elections, at most 1,000.
    #[cfg_attr(feature = "openapi", param(value_type = Vec<Name>, max_items = 1000))]
    pub election: Vec<LockName>,
}

/// The options of a watch.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct WatchParams {
    /// Only the instance (with its shard), document or worker with this id.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub id: Option<InstanceId>,
    /// Only the assignments of workers in this shard set.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub set: Option<ShardSetName>,
    /// Only instances that match this label selector, as in lists.
    pub filter: Option<String>,
    /// Starts with the changes after this revision; without it, the initial state is sent first.
    #[cfg_attr(feature = "openapi", param(value_type = Number))]
    pub from: Option<Revision>,
    /// Maximum time for this node to reach `from`, at most 10m [default: 5s].
    pub wait: Option<Millis>,
    /// Sends the initial state in the same stream if the changes after `from` are no longer kept.
    #[cfg_attr(feature = "openapi", param(inline))]
    pub restart: Option<Restart>,
    /// A name that no other watch of this token has. Drains then send `ack-request` into the watch,
    /// and wait for `PUT /v1/subscribers/{id}`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub subscriber: Option<InstanceId>,
}

/// The way in which a watch goes on if it cannot resume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    InitialState,
}

/// Selects a part of the history.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct HistoryParams {
    /// Only events of instances with this id, and of their shards.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub instance: Option<InstanceId>,
    /// Only events after this revision or time (RFC 3339).
    pub since: Option<String>,
    /// Only events up to this revision or time (RFC 3339).
    pub until: Option<String>,
    /// Only changes made with this token.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub by: Option<TokenName>,
    /// Only events with these reasons, repeated or separated by commas.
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

/// The revision after which a list of changes starts, and the wait for the first change.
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

/// Selects an override of self-preservation: that for all apps, or that for one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ScopeParams {
    /// `all` apps, or one `app`.
    #[cfg_attr(feature = "openapi", param(inline))]
    pub scope: Option<ScopeKind>,
    /// The app, with scope `app`.
    #[cfg_attr(feature = "openapi", param(value_type = Name))]
    pub app: Option<SmolStr>,
}

/// The options of a change that leaves fewer voters.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ShrinkParams {
    /// Allows fewer than three voters, so that the loss of one more node can stop the cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub shrink: bool,
}

/// The options of a node's maintenance.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DrainParams {
    /// Drains the node even if no majority of the voters remains available.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// The kind and the details of a readiness check. Only the presence of a parameter matters.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(default)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ReadinessParams {
    /// Checks only whether the node has data for stale reads and is not drained. Succeeds without a
    /// leader, too.
    pub stale: Option<String>,
    /// Lists the result of every check, as text.
    pub verbose: Option<String>,
}
