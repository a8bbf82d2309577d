//! Converts instance registrations, patches and overrides into commands.

use std::collections::{BTreeMap, BTreeSet};

use roster_registry::catalog::Catalog;
use roster_registry::command::{
    Condition, MetadataPatch, Patch, PutOverride, Register, Registered,
};
use roster_registry::health::{CheckResult, CheckStatus, Health, HealthStatus};
use roster_registry::instance_profile::{Fields, PackedProfile};
use roster_registry::limits::{
    CHECK_RESULTS_MAX, CHECK_TEXT_BYTES_MAX, HEALTH_DETAIL_BYTES_MAX, PAYLOAD_BYTES_MAX,
    TTL_MS_PERSISTENT,
};
use roster_registry::names::{Incarnation, InstanceId, InstanceKey, Revision};
use roster_wire::check::{CheckBody, results};
use roster_wire::instance::{
    HealthBody, InstanceBody, InstanceView, OverrideBody, PatchBody, RegisteredView, check_tags,
    heartbeat_interval,
};
use roster_wire::metadata::Metadata;
use roster_wire::scalar::{Millis, Moment, parse_millis};
use roster_world::wall_ms;
use smol_str::SmolStr;

use super::scalar::{
    address, from_base64, metadata_within, parse_time, reason, ttl, weight, within_short_text,
};
use crate::error::{ApiError, Invalid};
use crate::http::access::SessionIds;
use crate::registry::LastHeartbeat;

/// Options of a registration request that are not fields of the instance itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RegisterHow {
    pub create_app: bool,
    pub takeover: bool,
    pub condition: Condition,
}

pub(crate) fn register(
    body: InstanceBody,
    key: InstanceKey,
    how: RegisterHow,
    session_ids: SessionIds,
) -> Result<Register, ApiError> {
    let session = body.session.as_deref().map(|text| session_ids.read(text)).transpose()?;
    if session.is_some() && body.ttl.is_some() {
        return Err(
            Invalid::new("ttl", "cannot be combined with session, which has its own TTL").into()
        );
    }
    let is_persistent = body.persistent == Some(true);
    if is_persistent && (session.is_some() || body.ttl.is_some()) {
        let why = "cannot be combined with persistent, which means that the instance never expires";
        return Err(Invalid::new(if session.is_some() { "session" } else { "ttl" }, why).into());
    }
    Ok(Register {
        key,
        session,
        ttl_ms: if is_persistent { Some(TTL_MS_PERSISTENT) } else { ttl("ttl", body.ttl)? },
        profile: packed(&body)?,
        takeover: how.takeover,
        create_app: how.create_app.then_some(0),
        condition: how.condition,
    })
}

/// Validates the instance's fields and encodes them as a [`PackedProfile`], without making
/// intermediate copies of the strings.
fn packed(body: &InstanceBody) -> Result<PackedProfile, Invalid> {
    let no_metadata = Metadata::default();
    let metadata = body.metadata.as_ref().unwrap_or(&no_metadata);
    metadata_within(metadata.iter())?;
    let tags = body.tags.as_deref().unwrap_or_default();
    tags_within(tags)?;
    let checks = body.checks.clone().map(checks).transpose()?;
    let critical = checks.iter().flatten().find(|check| check.status == CheckStatus::Critical);
    let health = match (body.health.clone().map(health).transpose()?, critical) {
        (Some(health), Some(check)) if health.status == HealthStatus::Healthy => {
            let why = format!("has the critical check {:?}, but health is healthy", check.id);
            return Err(Invalid::new("checks", why));
        }
        (Some(health), _) => health,
        (None, Some(check)) => Health::new(HealthStatus::Unhealthy, check.output.clone()),
        (None, None) => Health::default(),
    };
    Ok(PackedProfile::from(Fields {
        ip: address(or_empty(&body.ip))?,
        port: body.port.unwrap_or_default().0.into(),
        hostname: within_short_text("hostname", or_empty(&body.hostname))?,
        version: within_short_text("version", or_empty(&body.version))?,
        zone: within_short_text("zone", or_empty(&body.zone))?,
        weight: weight(body.weight)?,
        metadata: metadata.iter(),
        aliases: &[],
        tags,
        payload: &payload(body.payload.as_deref().unwrap_or_default())?,
        health,
        checks,
    }))
}

/// Validates the checks of an instance or a host.
pub(crate) fn checks(checks: Vec<CheckBody>) -> Result<Vec<CheckResult>, Invalid> {
    let invalid = |why: String| Err(Invalid::new("checks", why));
    if checks.len() > CHECK_RESULTS_MAX {
        return invalid(format!("has {} items; the limit is {CHECK_RESULTS_MAX}", checks.len()));
    }
    let mut ids = BTreeSet::new();
    for CheckBody { id, name, kind, notes, output, .. } in &checks {
        if let Err(why) = InstanceId::check(id) {
            return invalid(format!("has an id that {why}"));
        }
        if !ids.insert(id) {
            return invalid(format!("has the id {id:?} twice"));
        }
        if [name, kind, notes, output].iter().any(|text| text.len() > CHECK_TEXT_BYTES_MAX) {
            return invalid(format!(
                "has the check {id:?}, whose name, kind, notes or output exceeds the limit of \
                 {CHECK_TEXT_BYTES_MAX} bytes"
            ));
        }
    }
    Ok(results(checks))
}

pub(crate) fn health(body: HealthBody) -> Result<Health, Invalid> {
    let health = Health::from(body);
    let bytes = health.detail.len();
    if bytes > HEALTH_DETAIL_BYTES_MAX {
        let why = format!("has a detail of {bytes} bytes; the limit is {HEALTH_DETAIL_BYTES_MAX}");
        return Err(Invalid::new("health", why));
    }
    Ok(health)
}

fn or_empty(field: &Option<SmolStr>) -> &str {
    field.as_deref().unwrap_or_default()
}

fn tags_within(tags: &[SmolStr]) -> Result<(), Invalid> {
    check_tags(tags).map_err(|why| Invalid::new("tags", why))
}

fn payload(text: &str) -> Result<Vec<u8>, Invalid> {
    payload_within(from_base64("payload", text)?)
}

pub(crate) fn payload_within(bytes: Vec<u8>) -> Result<Vec<u8>, Invalid> {
    if bytes.len() > PAYLOAD_BYTES_MAX {
        let why = format!("is {} bytes; the limit is {PAYLOAD_BYTES_MAX}", bytes.len());
        return Err(Invalid::new("payload", why));
    }
    Ok(bytes)
}

pub(crate) fn patch(
    body: PatchBody,
    key: InstanceKey,
    incarnation: Option<Incarnation>,
    condition: Condition,
) -> Result<Patch, Invalid> {
    let metadata = match body.metadata {
        None => MetadataPatch::default(),
        Some(None) => MetadataPatch { clear: true, entries: BTreeMap::new() },
        Some(Some(entries)) => MetadataPatch { clear: false, entries },
    };
    let entries = metadata.entries.iter();
    metadata_within(entries.map(|(k, v)| (k.as_str(), v.as_deref().unwrap_or_default())))?;
    let tags = body.tags.map(Option::unwrap_or_default);
    tags_within(tags.as_deref().unwrap_or_default())?;
    Ok(Patch {
        key,
        incarnation,
        metadata,
        weight: body.weight.map(weight).transpose()?,
        payload: body
            .payload
            .map(|to| payload(&to.unwrap_or_default()).map(serde_bytes::ByteBuf::from))
            .transpose()?,
        tags,
        health: None,
        condition,
    })
}

/// Creates the response to a registration.
pub(crate) fn registered_view(
    key: &InstanceKey,
    registered: Registered,
    revision: Revision,
    session_ids: SessionIds,
    catalog: &Catalog,
) -> RegisteredView {
    let session = catalog.session(registered.session);
    let is_own = registered.created || session.is_some_and(|session| session.is_private());
    RegisteredView {
        app: key.app.as_str().into(),
        id: key.id.as_str().into(),
        incarnation: registered.incarnation,
        // The full session id includes a secret code that proves ownership. A caller may update
        // an instance on someone else's shared session, and then gets the id without the code.
        session: if is_own {
            session_ids.full(registered.session).into()
        } else {
            registered.session.to_string()
        },
        ttl: Millis(registered.ttl_ms),
        heartbeat_interval: heartbeat_interval(registered.ttl_ms),
        revision,
    }
}

pub(crate) fn put_override(
    body: OverrideBody,
    key: InstanceKey,
    force: bool,
) -> Result<PutOverride, Invalid> {
    Ok(PutOverride {
        key,
        state: body.state.into(),
        reason: reason(body.reason.unwrap_or_default())?,
        expires_in_ms: body.expires.as_deref().map(expires_in).transpose()?,
        force,
    })
}

pub(crate) fn expires_in(text: &str) -> Result<u64, Invalid> {
    let wrong = || Invalid::new("expires", "must be a duration (\"2h\") or a time in the future");
    let ms = match parse_time(text) {
        Some(Moment(at)) => at.saturating_sub(wall_ms()),
        None => parse_millis(text).map_err(|_| wrong())?.0,
    };
    if ms == 0 { Err(wrong()) } else { Ok(ms) }
}

/// Adds the fields `last_heartbeat` and `observed` to an instance view. `observed` is true if the
/// instance stays registered only because other processes send heartbeats on its behalf.
pub(crate) fn with_last_heartbeat(view: InstanceView, last: Option<LastHeartbeat>) -> InstanceView {
    InstanceView {
        last_heartbeat: Some(last.map(|last| Moment(last.wall_ms))),
        observed: last.map(|last| last.is_observed),
        ..view
    }
}
