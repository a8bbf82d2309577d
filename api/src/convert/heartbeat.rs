//! Heartbeats, single and in batches.

use roster_registry::limits::HEARTBEATS_MAX;
use roster_registry::names::Revision;
use roster_wire::heartbeat::{FailedHeartbeat, HeartbeatsBody, RenewedView};
use roster_wire::instance::heartbeat_interval;
use roster_wire::scalar::Millis;

use crate::error::{ApiError, Invalid};
use crate::http::access::GivenSession;
use crate::registry::{HeartbeatError, Renewed};

/// Creates the answer to a heartbeat. It includes `stable_epochs` only if the heartbeat
/// acknowledged an epoch, which `acks_epochs` says.
pub(crate) fn renewed_view(
    renewed: Renewed,
    revision: Revision,
    record_revision: Option<Revision>,
    acks_epochs: bool,
) -> RenewedView {
    RenewedView {
        ttl: Millis(renewed.ttl_ms),
        heartbeat_interval: heartbeat_interval(renewed.ttl_ms),
        revision,
        record_revision,
        stable_epochs: acks_epochs.then(|| renewed.stable_epochs.into_iter().collect()),
    }
}

/// Works out why the leader rejected this body although it is well-formed JSON or MessagePack,
/// and returns the error for the client.
pub(crate) fn problem(body: &HeartbeatsBody) -> ApiError {
    let sessions = body.sessions.as_deref().unwrap_or_default();
    let count = sessions.len() + body.instances.as_ref().map_or(0, Vec::len);
    if count > HEARTBEATS_MAX {
        let detail = format!("{count} heartbeats are over the limit of {HEARTBEATS_MAX}");
        return ApiError::too_large(detail);
    }
    match sessions.iter().find_map(|session| session.parse::<GivenSession>().err()) {
        Some(invalid) => Invalid::name("session")(invalid).into(),
        None => ApiError::malformed("the leader could not parse the body"),
    }
}

pub(crate) fn failed_session(session: GivenSession, why: HeartbeatError) -> FailedHeartbeat {
    FailedHeartbeat { session: Some(session.to_string()), ..failed(why) }
}

pub(crate) fn failed_instance(app: &str, id: &str, why: HeartbeatError) -> FailedHeartbeat {
    FailedHeartbeat { app: Some(app.into()), id: Some(id.into()), ..failed(why) }
}

/// Creates the error without the session or instance, which the caller adds.
fn failed(why: HeartbeatError) -> FailedHeartbeat {
    let incarnation = match &why {
        HeartbeatError::StaleIncarnation { current } => Some(*current),
        _ => None,
    };
    let error = ApiError::from(why);
    let (code, detail) = (error.code().to_owned(), error.detail().to_owned());
    FailedHeartbeat { session: None, app: None, id: None, incarnation, code, detail }
}
