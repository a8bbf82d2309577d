//! Instances, their registrations and their state overrides.

use std::collections::BTreeMap;

use roster_types::health::{Health, HealthStatus};
use roster_types::limits::{
    HEARTBEATS_PER_TTL, TAGS_BYTES_MAX, TAGS_MAX, TTL_MS_MAX, TTL_MS_PERSISTENT,
};
use roster_types::names::{Incarnation, InstanceKey, Revision, SessionId};
pub use roster_types::names::{id_on_host, service_id};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::check::CheckBody;
use crate::host::DrainPreview;
use crate::metadata::Metadata;
use crate::scalar::{Base64, Integer, Millis, Moment, Text, present};
use crate::subscriber::DrainView;

#[cfg(feature = "openapi")]
use crate::schemas::{
    Address, Expires, HealthDetail, HealthWord, InstanceState, MetadataText, Payload, Port,
    ReasonText, SessionText, ShortText, Tags, Weight,
};

/// The full record of an instance, as sent to register it.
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
    /// The instance's metadata. Keys with a null value are ignored.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub metadata: Option<Metadata>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Tags>))]
    pub tags: Option<Vec<SmolStr>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Payload>))]
    pub payload: Option<String>,
    /// TTL of the instance. Defaults to the TTL of its app. Cannot be combined with `session`,
    /// because a session has its own TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Millis>,
    /// The session that owns the instance. If omitted, a private session is created for this
    /// instance alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<SessionText>))]
    pub session: Option<SmolStr>,
    /// The instance's initial health. Defaults to healthy, or to unhealthy if a check is critical.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthBody>,
    /// The results of the instance's named checks, at most 64. A healthy instance cannot have a
    /// critical one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(max_items = 64))]
    pub checks: Option<Vec<CheckBody>>,
    /// If true, the instance needs no heartbeats and stays registered until it is deregistered.
    /// Cannot be combined with `ttl` or `session`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent: Option<bool>,
}

/// The error for tags that exceed the limits. The message is meant to follow the field name `tags`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "must not exceed {TAGS_MAX} items or {TAGS_BYTES_MAX} bytes in total; got {count} items and \
     {bytes} bytes"
)]
pub struct TagsTooLarge {
    pub count: usize,
    pub bytes: usize,
}

/// Checks the tags of an instance against the limits.
///
/// # Errors
/// Fails if there are too many tags, or their total length is too large.
pub fn check_tags(tags: &[impl AsRef<str>]) -> Result<(), TagsTooLarge> {
    let count = tags.len();
    let bytes = tags.iter().map(|tag| tag.as_ref().len()).sum::<usize>();
    if count > TAGS_MAX || bytes > TAGS_BYTES_MAX {
        return Err(TagsTooLarge { count, bytes });
    }
    Ok(())
}

/// An instance's self-reported health. Only healthy instances receive requests, ring keys and
/// shards.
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
    /// The metadata entries to change. A key whose value is null is removed. If the field itself is
    /// null, all keys are removed.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, Option<String>>>))]
    pub metadata: Option<Option<BTreeMap<SmolStr, Option<SmolStr>>>>,
    /// Replaces all tags. Null removes them.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Tags>))]
    pub tags: Option<Option<Vec<SmolStr>>>,
    /// The new weight. Null resets it to 1.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Weight>))]
    pub weight: Option<Option<Integer<u64>>>,
    /// The new payload. Null removes it.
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
    // A persistent instance has a TTL of 0, which would make a client send heartbeats in a busy
    // loop.
    let ttl_ms = if ttl_ms == TTL_MS_PERSISTENT { TTL_MS_MAX } else { ttl_ms };
    Millis(ttl_ms / HEARTBEATS_PER_TTL)
}

/// The response to updating or deregistering an instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ChangedView {
    pub app: String,
    pub id: String,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub incarnation: Incarnation,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// The result of waiting for the app's subscribers to receive the change. Only present if the
    /// request had the `wait` parameter.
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

/// A registered instance, including its address, metadata and current state.
//
// Lists have thousands of these, so the strings are `SmolStr`s, which rarely allocate.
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
    /// The instance's tags. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Tags))]
    pub tags: Vec<SmolStr>,
    pub payload: Base64,
    #[cfg_attr(feature = "openapi", schema(value_type = InstanceState))]
    pub state: SmolStr,
    /// The operator's override, present if an operator has set `state` to `draining` or
    /// `maintenance`. Events never include this field.
    #[serde(rename = "override", skip_serializing_if = "Option::is_none")]
    pub overridden: Option<SetOverrideView>,
    /// The instance's self-reported health. Absent if it is healthy and has no detail message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthBody>,
    /// The results of the instance's named checks, including those of its host. Absent if the
    /// instance does not report them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checks: Option<Vec<CheckBody>>,
    /// True if the instance needs no heartbeats, in which case its `ttl` is 0. Absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub persistent: bool,
    pub ttl: Millis,
    #[cfg_attr(feature = "openapi", schema(value_type = SessionText))]
    pub session: Text<SessionId>,
    pub registered_at: Moment,
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub revision: Revision,
    /// The time of the instance's last heartbeat, not counting heartbeats that other processes sent
    /// on its behalf. List responses include this field only with `heartbeats=true`. Null if the
    /// leader does not know the instance's session, or if a single instance was read with
    /// `consistency=stale`.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub last_heartbeat: Option<Option<Moment>>,
    /// True if the instance stays registered only because other processes send heartbeats on its
    /// behalf. Such heartbeats have the parameter `observed=true`. This field is omitted if
    /// `last_heartbeat` is null or absent.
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
    /// Returns the state's name as used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Draining => "draining",
            Self::Maintenance => "maintenance",
        }
    }
}

/// Details of an operator's override of an instance's state: the reason, and when the override
/// began and expires.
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
    /// True if no instance with this id is registered. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub absent: bool,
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
    /// The result of waiting for the app's subscribers to receive the change. Only present if the
    /// request had the `wait` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainView>,
    /// Only present if the request had the `dry_run` parameter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<DrainPreview>,
}
