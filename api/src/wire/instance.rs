//! Instances, their registrations and the overrides on them.

use std::collections::BTreeMap;

use roster_registry::catalog::{Catalog, Instance, Override, State};
use roster_registry::command::{
    Condition, MetadataPatch, OverrideState, Patch, PutOverride, Register, Registered,
};
use roster_registry::instance_profile::{Fields, Metadata, PackedProfile};
use roster_registry::limits::{HEARTBEATS_PER_TTL, PAYLOAD_BYTES_MAX};
use roster_registry::names::{AppName, Incarnation, InstanceId, InstanceKey, Revision, SessionId};
use serde::{Deserialize, Deserializer, Serialize};
use smol_str::{SmolStr, format_smolstr};
use utoipa::ToSchema;

use super::entries::Entries;
use super::scalar::{
    Base64, Integer, Millis, Moment, Text, address, from_base64, metadata_within, parse_millis,
    parse_time, reason, ttl, unix_ms, weight, within_short_text,
};
use crate::error::{ApiError, Invalid};
use crate::http::access::SessionIds;
use crate::openapi::schemas::{
    Address, Expires, InstanceState, MetadataText, Payload, Port, ReasonText, SessionText,
    ShortText, Weight,
};
use crate::registry::LastHeartbeat;

/// The full record of an instance, for its registration.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "ip": "10.0.0.1", "port": 8719, "hostname": "host-1", "version": "1.8.9", "zone": "a",
    "metadata": {"build": "47"}, "ttl": "30s",
})))]
pub(crate) struct InstanceBody<'a> {
    #[schema(value_type = Option<Address>)]
    pub ip: Option<SmolStr>,
    #[schema(value_type = Option<Port>)]
    pub port: Option<Integer<u16>>,
    #[schema(value_type = Option<ShortText>)]
    pub hostname: Option<SmolStr>,
    #[schema(value_type = Option<ShortText>)]
    pub version: Option<SmolStr>,
    #[schema(value_type = Option<ShortText>)]
    pub zone: Option<SmolStr>,
    #[schema(value_type = Option<Weight>)]
    pub weight: Option<Integer<u64>>,
    /// A key whose value is null counts as absent.
    #[serde(borrow)]
    #[schema(value_type = Option<BTreeMap<String, Option<String>>>)]
    pub metadata: Option<Entries<'a>>,
    #[schema(value_type = Option<Payload>)]
    pub payload: Option<String>,
    /// TTL of the instance. If left out, the instance gets the default TTL of its app. Cannot be
    /// combined with `session`, because a session has its own TTL.
    pub ttl: Option<Millis>,
    /// The session that owns the instance. If left out, a private session is created for this
    /// instance alone.
    #[schema(value_type = Option<SessionText>)]
    pub session: Option<SmolStr>,
}

/// Options of a registration that are not fields of the instance itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RegisterHow {
    pub create_app: bool,
    pub takeover: bool,
    pub condition: Condition,
}

impl InstanceBody<'_> {
    pub fn into_register(
        self,
        key: InstanceKey,
        how: RegisterHow,
        session_ids: SessionIds,
    ) -> Result<Register, ApiError> {
        let session = self.session.as_deref().map(|text| session_ids.read(text)).transpose()?;
        if session.is_some() && self.ttl.is_some() {
            return Err(Invalid::new(
                "ttl",
                "cannot be combined with session, which has its own TTL",
            )
            .into());
        }
        Ok(Register {
            key,
            session,
            ttl_ms: ttl("ttl", self.ttl)?,
            profile: self.packed()?,
            takeover: how.takeover,
            create_app: how.create_app.then_some(0),
            condition: how.condition,
        })
    }

    /// Validates the instance's fields and encodes them as a [`PackedProfile`], without making
    /// intermediate copies of the strings.
    fn packed(&self) -> Result<PackedProfile, Invalid> {
        let no_metadata = Entries::default();
        let metadata = self.metadata.as_ref().unwrap_or(&no_metadata);
        metadata_within(metadata.iter())?;
        Ok(PackedProfile::from(Fields {
            ip: address(text(&self.ip))?,
            port: self.port.unwrap_or_default().0.into(),
            hostname: within_short_text("hostname", text(&self.hostname))?,
            version: within_short_text("version", text(&self.version))?,
            zone: within_short_text("zone", text(&self.zone))?,
            weight: weight(self.weight)?,
            metadata: metadata.iter(),
            payload: &payload(self.payload.as_deref().unwrap_or_default())?,
        }))
    }
}

fn text(text: &Option<SmolStr>) -> &str {
    text.as_deref().unwrap_or_default()
}

fn payload(text: &str) -> Result<Vec<u8>, Invalid> {
    let bytes = from_base64("payload", text)?;
    if bytes.len() > PAYLOAD_BYTES_MAX {
        let why = format!("is {} bytes; the limit is {PAYLOAD_BYTES_MAX}", bytes.len());
        return Err(Invalid::new("payload", why));
    }
    Ok(bytes)
}

/// A JSON merge patch, in which null resets a field.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PatchBody {
    /// Metadata to change. A key whose value is null is removed. Null instead of the object removes
    /// all keys.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<BTreeMap<String, Option<String>>>)]
    metadata: Option<Option<BTreeMap<SmolStr, Option<SmolStr>>>>,
    /// Null resets the weight to 1.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<Weight>)]
    weight: Option<Option<Integer<u64>>>,
    /// Null removes the payload.
    #[serde(default, deserialize_with = "present")]
    #[schema(value_type = Option<Payload>)]
    payload: Option<Option<String>>,
}

/// Deserializes a field as `Some` even if its value is null, so that null can be told apart from an
/// absent field, which defaults to `None`.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(d: D) -> Result<Option<T>, D::Error> {
    T::deserialize(d).map(Some)
}

impl PatchBody {
    pub fn into_patch(
        self,
        key: InstanceKey,
        incarnation: Option<Incarnation>,
        condition: Condition,
    ) -> Result<Patch, Invalid> {
        let metadata = match self.metadata {
            None => MetadataPatch::default(),
            Some(None) => MetadataPatch { clear: true, entries: BTreeMap::new() },
            Some(Some(entries)) => MetadataPatch { clear: false, entries },
        };
        let entries = metadata.entries.iter();
        metadata_within(entries.map(|(k, v)| (k.as_str(), v.as_deref().unwrap_or_default())))?;
        Ok(Patch {
            key,
            incarnation,
            metadata,
            weight: self.weight.map(weight).transpose()?,
            payload: self
                .payload
                .map(|to| payload(&to.unwrap_or_default()).map(serde_bytes::ByteBuf::from))
                .transpose()?,
            condition,
        })
    }
}

/// The answer to a registration.
#[derive(Serialize, ToSchema)]
#[schema(examples(json!({
    "app": "pay", "id": "10.0.0.1:8719", "incarnation": 812, "session": "1", "ttl": "30s",
    "heartbeat_interval": "10s", "revision": 812,
})))]
pub(crate) struct RegisteredView<'a> {
    app: &'a str,
    id: &'a str,
    incarnation: u64,
    #[schema(value_type = SessionText)]
    session: SmolStr,
    ttl: Millis,
    heartbeat_interval: Millis,
    revision: u64,
}

impl<'a> RegisteredView<'a> {
    pub fn new(
        key: &'a InstanceKey,
        registered: Registered,
        revision: Revision,
        session_ids: SessionIds,
        catalog: &Catalog,
    ) -> Self {
        let session = catalog.session(registered.session);
        let is_own = registered.created || session.is_some_and(|session| session.is_private());
        Self {
            app: key.app.as_str(),
            id: key.id.as_str(),
            incarnation: registered.incarnation.0,
            // The full session id includes a secret code that proves ownership. A caller may update
            // an instance on someone else's shared session, and then gets the id without the code.
            session: match is_own {
                true => session_ids.full(registered.session),
                false => format_smolstr!("{}", registered.session),
            },
            ttl: Millis(registered.ttl_ms),
            heartbeat_interval: heartbeat_interval(registered.ttl_ms),
            revision: revision.0,
        }
    }
}

pub(crate) fn heartbeat_interval(ttl_ms: u64) -> Millis {
    Millis(ttl_ms / HEARTBEATS_PER_TTL)
}

/// The answer to a change or a deregistration.
#[derive(Serialize, ToSchema)]
pub(crate) struct ChangedView<'a> {
    pub app: &'a str,
    pub id: &'a str,
    pub incarnation: u64,
    pub revision: u64,
}

impl<'a> ChangedView<'a> {
    pub fn new(key: &'a InstanceKey, incarnation: Incarnation, revision: Revision) -> Self {
        Self {
            app: key.app.as_str(),
            id: key.id.as_str(),
            incarnation: incarnation.0,
            revision: revision.0,
        }
    }
}

/// An instance with its record and state.
#[derive(Serialize, ToSchema)]
pub(crate) struct InstanceView<'a> {
    app: &'a str,
    id: &'a str,
    incarnation: u64,
    ip: &'a str,
    port: u32,
    hostname: &'a str,
    version: &'a str,
    zone: &'a str,
    weight: u16,
    #[schema(value_type = MetadataText)]
    metadata: Metadata<'a>,
    payload: Base64<'a>,
    #[schema(value_type = InstanceState)]
    state: &'static str,
    /// The override with which an operator has set `state` to `draining` or `maintenance`, if any.
    /// Always absent in events.
    #[serde(rename = "override", skip_serializing_if = "Option::is_none")]
    overridden: Option<SetOverrideView<'a>>,
    ttl: Millis,
    #[schema(value_type = SessionText)]
    session: Text<SessionId>,
    registered_at: Moment,
    revision: u64,
    /// The time of the last heartbeat that the instance sent itself. In lists, only present with
    /// `heartbeats=true`. Null if the leader does not know the session, or in a stale read of a
    /// single instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_heartbeat: Option<Option<Moment>>,
    /// True if the instance stays registered only because other processes send heartbeats on its
    /// behalf (with `observed=true`). Present if `last_heartbeat` has a value.
    #[serde(skip_serializing_if = "Option::is_none")]
    observed: Option<bool>,
}

impl<'a> InstanceView<'a> {
    pub fn new(
        catalog: &'a Catalog,
        app: &'a AppName,
        id: &'a InstanceId,
        instance: &'a Instance,
    ) -> Self {
        let key = InstanceKey::new(app.clone(), id.clone());
        let ttl_ms = catalog.session(instance.session).map_or(0, |s| s.ttl_ms());
        let overridden = catalog.override_of(&key).map(SetOverrideView::from);
        Self { overridden, ..Self::from_parts(app, id, instance, catalog.state_of(&key), ttl_ms) }
    }

    pub fn from_parts(
        app: &'a AppName,
        id: &'a InstanceId,
        instance: &'a Instance,
        state: State,
        ttl_ms: u64,
    ) -> Self {
        let profile = &instance.profile;
        Self {
            app: app.as_str(),
            id: id.as_str(),
            incarnation: instance.incarnation.0,
            ip: profile.ip(),
            port: profile.port(),
            hostname: profile.hostname(),
            version: profile.version(),
            zone: profile.zone(),
            weight: profile.weight(),
            metadata: profile.metadata(),
            payload: Base64(profile.payload()),
            state: state.as_str(),
            overridden: None,
            ttl: Millis(ttl_ms),
            session: Text(instance.session),
            registered_at: Moment(instance.registered_at_ms),
            revision: instance.revision.0,
            last_heartbeat: None,
            observed: None,
        }
    }

    /// Adds the time of the instance's last heartbeat, and `observed`: whether it stays registered
    /// only because other processes send heartbeats on its behalf.
    pub fn with_last_heartbeat(mut self, last: Option<LastHeartbeat>) -> Self {
        self.last_heartbeat = Some(last.map(|last| Moment(last.wall_ms)));
        self.observed = last.map(|last| last.is_observed);
        self
    }
}

/// An override, with which an operator sets an instance's state to `draining` or `maintenance`.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct OverrideBody {
    state: OutOfServiceState,
    #[schema(value_type = Option<ReasonText>)]
    reason: Option<SmolStr>,
    /// The expiry of the override: a duration from now (`"2h"`), or an RFC 3339 time.
    #[schema(value_type = Option<Expires>)]
    expires: Option<SmolStr>,
}

#[derive(Clone, Copy, Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum OutOfServiceState {
    Draining,
    Maintenance,
}

impl OverrideBody {
    pub fn into_override(self, key: InstanceKey) -> Result<PutOverride, Invalid> {
        Ok(PutOverride {
            key,
            state: match self.state {
                OutOfServiceState::Draining => OverrideState::Draining,
                OutOfServiceState::Maintenance => OverrideState::Maintenance,
            },
            reason: reason(self.reason.unwrap_or_default())?,
            expires_in_ms: self.expires.as_deref().map(expires_in).transpose()?,
        })
    }
}

pub(crate) fn expires_in(text: &str) -> Result<u64, Invalid> {
    let wrong = || Invalid::new("expires", "must be a duration (\"2h\") or a time in the future");
    let ms = match parse_time(text) {
        Some(Moment(at)) => at.saturating_sub(unix_ms()),
        None => parse_millis(text).map_err(|_| wrong())?.0,
    };
    if ms == 0 { Err(wrong()) } else { Ok(ms) }
}

/// The reason why an operator has overridden an instance's state, and the override's start and end.
#[derive(Serialize, ToSchema)]
struct SetOverrideView<'a> {
    reason: &'a str,
    since: Moment,
    #[schema(required)]
    expires: Option<Moment>,
}

impl<'a> From<&'a Override> for SetOverrideView<'a> {
    fn from(state_override: &'a Override) -> Self {
        Self {
            reason: &state_override.reason,
            since: Moment(state_override.since_ms),
            expires: state_override.expires_wall_ms.map(Moment),
        }
    }
}

/// An override, with which an operator sets an instance's state to `draining` or `maintenance`.
#[derive(Serialize, ToSchema)]
pub(crate) struct OverrideView<'a> {
    app: &'a str,
    id: &'a str,
    #[schema(value_type = OutOfServiceState)]
    state: &'static str,
    #[serde(flatten)]
    set: SetOverrideView<'a>,
    revision: u64,
}

impl<'a> OverrideView<'a> {
    pub fn new(key: &'a InstanceKey, state_override: &'a Override) -> Self {
        Self {
            app: key.app.as_str(),
            id: key.id.as_str(),
            state: State::from(state_override.state).as_str(),
            set: state_override.into(),
            revision: state_override.revision.0,
        }
    }
}

/// The answer to setting or removing an instance's override (`draining` or `maintenance`).
#[derive(Serialize, ToSchema)]
pub(crate) struct OverrideChanged<'a> {
    pub app: &'a str,
    pub id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<OutOfServiceState>)]
    pub state: Option<&'static str>,
    pub revision: u64,
}
