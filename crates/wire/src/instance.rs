//! Instances, their registrations and the overrides on them.

use std::collections::BTreeMap;

use roster_types::health::{Health, HealthStatus};
use roster_types::limits::{
    HEARTBEATS_PER_TTL, TAGS_BYTES_MAX, TAGS_MAX, TTL_MS_MAX, TTL_MS_PERSISTENT,
};
use roster_types::names::{Incarnation, InstanceKey, Revision, SessionId};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::metadata::Metadata;
use crate::scalar::{Base64, Integer, Millis, Moment, Text, present};
use crate::subscriber::DrainView;

#[cfg(feature = "openapi")]
use crate::schemas::{
    Address, Expires, HealthDetail, HealthWord, InstanceState, MetadataText, Payload, Port,
    ReasonText, SessionText, ShortText, Tags, Weight,
};

/// The full record of an instance, for its registration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "ip": "10.0.0.1", "port": 8719, "hostname": "host-1", "version": "1.8.9", "zone": "a",
    "metadata": {"build": "47"}, "ttl": "30s",
}))))]
pub struct InstanceBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Address>))]
    pub ip: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Port>))]
    pub port: Option<Integer<u16>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub hostname: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub version: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ShortText>))]
    pub zone: Option<SmolStr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Weight>))]
    pub weight: Option<Integer<u64>>,
    /// A key whose value is null counts as absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub metadata: Option<Metadata>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Tags>))]
    pub tags: Option<Vec<SmolStr>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Payload>))]
    pub payload: Option<String>,
    /// TTL of the instance. If left out, the instance gets the default TTL of its app. Cannot be
    /// combined with `session`, because a session has its own TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Millis>,
    /// The session that owns the instance. If left out, a private session is created for this
    /// instance alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<SessionText>))]
    pub session: Option<SmolStr>,
    /// If left out, the instance is healthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthBody>,
    /// The instance needs no heartbeats, and stays until it is deregistered. Cannot be combined with
    /// `ttl` or `session`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent: Option<bool>,
}

/// Checks the tags of an instance against the limits.
///
/// # Errors
/// The limit that they exceed, as the end of a sentence that begins with their name.
pub fn check_tags(tags: &[impl AsRef<str>]) -> Result<(), String> {
    let count = tags.len();
    let bytes = tags.iter().map(|tag| tag.as_ref().len()).sum::<usize>();
    if count > TAGS_MAX || bytes > TAGS_BYTES_MAX {
        return Err(format!(
            "are {count} in {bytes} bytes; the limit is {TAGS_MAX} in {TAGS_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

/// What an instance says about its own ability to serve. Only a healthy one gets calls, keys of a
/// ring and shards.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", schema(examples(json!({"status": "unhealthy", "detail": "GET /health: 503 Service Unavailable"}))))]
pub struct HealthBody {
    #[cfg_attr(feature = "openapi", schema(value_type = HealthWord))]
    pub status: HealthStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<HealthDetail>))]
    pub detail: Option<SmolStr>,
}

impl From<&Health> for HealthBody {
    fn from(health: &Health) -> Self {
        Self { status: health.status, detail: Some(health.detail.clone()) }
    }
}

impl From<HealthBody> for Health {
    fn from(HealthBody { status, detail }: HealthBody) -> Self {
        Self { status, detail: detail.unwrap_or_default() }
    }
}

/// A JSON merge patch, in which null resets a field.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PatchBody {
    /// Metadata to change. A key whose value is null is removed. Null instead of the object removes
    /// all keys.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub metadata: Option<Option<BTreeMap<SmolStr, Option<SmolStr>>>>,
    /// Replaces all tags. Null removes them.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Tags>))]
    pub tags: Option<Option<Vec<SmolStr>>>,
    /// Null resets the weight to 1.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Weight>))]
    pub weight: Option<Option<Integer<u64>>>,
    /// Null removes the payload.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Payload>))]
    pub payload: Option<Option<String>>,
}

/// The response to a registration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(examples(json!({
    "app": "pay", "id": "10.0.0.1:8719", "incarnation": 812, "session": "1", "ttl": "30s",
    "heartbeat_interval": "10s", "revision": 812,
}))))]
pub struct RegisteredView {
    pub app: String,
    pub id: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub incarnation: Incarnation,
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: String,
    pub ttl: Millis,
    pub heartbeat_interval: Millis,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// Returns the interval at which a client with this TTL should send heartbeats.
pub fn heartbeat_interval(ttl_ms: u64) -> Millis {
    // A client that sends heartbeats for a persistent instance must not send them without a pause.
    let ttl_ms = if ttl_ms == TTL_MS_PERSISTENT { TTL_MS_MAX } else { ttl_ms };
    Millis(ttl_ms / HEARTBEATS_PER_TTL)
}

/// The response to a change or a deregistration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangedView {
    pub app: String,
    pub id: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub incarnation: Incarnation,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// The end of the wait for the app's subscribers, if the request had `wait`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
}

impl ChangedView {
    pub fn new(key: &InstanceKey, incarnation: Incarnation, revision: Revision) -> Self {
        let app = key.app.as_str().into();
        let id = key.id.as_str().into();
        Self { app, id, incarnation, revision, drain: None }
    }
}

/// An instance with its record and state.
//
// Lists have thousands of these, so the texts are `SmolStr`s, which mostly need no allocation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InstanceView {
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub app: SmolStr,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub id: SmolStr,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub incarnation: Incarnation,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub ip: SmolStr,
    pub port: u32,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub hostname: SmolStr,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub version: SmolStr,
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub zone: SmolStr,
    pub weight: u16,
    #[cfg_attr(feature = "openapi", schema(value_type = MetadataText))]
    pub metadata: Metadata,
    /// Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Tags))]
    pub tags: Vec<SmolStr>,
    pub payload: Base64,
    #[cfg_attr(feature = "openapi", schema(value_type = InstanceState))]
    pub state: SmolStr,
    /// The override with which an operator has set `state` to `draining` or `maintenance`, if any.
    /// Always absent in events.
    #[serde(rename = "override", skip_serializing_if = "Option::is_none")]
    pub overridden: Option<SetOverrideView>,
    /// Absent if the instance is healthy and has given no text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthBody>,
    /// Present, and true, if the instance needs no heartbeats. Its `ttl` is 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub persistent: bool,
    pub ttl: Millis,
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: Text<SessionId>,
    pub registered_at: Moment,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// The time of the last heartbeat that the instance sent itself. In lists, only present with
    /// `heartbeats=true`. Null if the leader does not know the session, or in a stale read of a
    /// single instance.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub last_heartbeat: Option<Option<Moment>>,
    /// True if the instance stays registered only because other processes send heartbeats on its
    /// behalf (with `observed=true`). Present if `last_heartbeat` has a value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed: Option<bool>,
}

/// An override, with which an operator sets an instance's state to `draining` or `maintenance`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct OverrideBody {
    pub state: OutOfServiceState,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<ReasonText>))]
    pub reason: Option<SmolStr>,
    /// The expiry of the override: a duration from now (`"2h"`), or an RFC 3339 time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Expires>))]
    pub expires: Option<SmolStr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum OutOfServiceState {
    Draining,
    Maintenance,
}

impl OutOfServiceState {
    /// Returns the word that stands for it in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Draining => "draining",
            Self::Maintenance => "maintenance",
        }
    }
}

/// The reason why an operator has overridden an instance's state, and the override's start and end.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SetOverrideView {
    pub reason: String,
    pub since: Moment,
    #[cfg_attr(feature = "openapi", schema(required))]
    pub expires: Option<Moment>,
}

/// An override, with which an operator sets an instance's state to `draining` or `maintenance`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverrideView {
    pub app: String,
    pub id: String,
    pub state: OutOfServiceState,
    #[serde(flatten)]
    pub set: SetOverrideView,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
}

/// The response to setting or removing an instance's override (`draining` or `maintenance`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct OverrideChanged {
    pub app: String,
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<OutOfServiceState>,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// The end of the wait for the app's subscribers, if the request had `wait`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
}

/// Returns the id of the instance for a service of an agent. Services have ids that are unique only
/// within their agent, whose name is the instance's `hostname`.
pub fn id_on_host(service_id: &str, hostname: &str) -> String {
    format!("{service_id}@{hostname}")
}

/// Undoes [`id_on_host`]. Returns `None` for an instance that no agent has registered.
pub fn service_id<'a>(id: &'a str, hostname: &str) -> Option<&'a str> {
    id.strip_suffix(hostname).filter(|_| !hostname.is_empty())?.strip_suffix('@')
}
