//! Handlers for instance and session heartbeats.

use roster_registry::access::Level;
use roster_registry::catalog::Catalog;
use roster_registry::command::Condition;
use roster_registry::events::Address;
use roster_registry::names::{Incarnation, InstanceKey, SessionId};
use roster_wire::heartbeat::{RenewedView, checksum};
use roster_wire::instance::heartbeat_interval;
use roster_wire::query::HeartbeatParams;
use roster_wire::scalar::{Hex, Millis};

use super::instances;
use crate::convert::instance::RegisterHow;
use crate::error::{ApiError, Invalid};
use crate::http::access::Subject;
use crate::http::extract::{Content, Key, Session};
use crate::http::query::Query;
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::INLINE_ITEMS_MAX;
use crate::registry::{Heartbeat, HeartbeatError, HeartbeatTarget, Renewal};
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        ADDRESS_REUSED, BODY, Rejected, STALE_INCARNATION, UNKNOWN_APP, UNKNOWN_INSTANCE,
        UNKNOWN_SESSION, WRITE,
    },
    crate::openapi::shapes::RenewedOrRegistered,
    roster_wire::instance::{InstanceBody, RegisteredView},
    roster_wire::schemas::Tag,
};

pub(super) fn routes() -> Routes {
    routes! {
        PUT "/v1/apps/{app}/instances/{id}/heartbeat" => one [is_priority, is_frequent];
        PUT "/v1/sessions/{session}/heartbeat" => session [is_priority, is_frequent];
    }
}

/// Renews the session of an instance.
///
/// If the body is the instance's full record, the heartbeat also registers the instance if it does
/// not exist.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/apps/{app}/instances/{id}/heartbeat",
    operation_id = "heartbeatInstance",
    tag = "heartbeats",
    params(Key, HeartbeatParams),
    request_body = Option<InstanceBody>,
    responses(
        (
            status = 200,
            description = "The session was renewed. If another request registered the instance concurrently, the instance was updated instead.",
            body = RenewedOrRegistered,
        ),
        (
            status = 201,
            description = "The instance did not exist and was registered.",
            body = RegisteredView,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{
            WRITE | BODY | UNKNOWN_APP | UNKNOWN_INSTANCE | UNKNOWN_SESSION
            | STALE_INCARNATION | ADDRESS_REUSED
        }>,
    ),
))]
async fn one(
    api: Api,
    Key(key): Key,
    Query(params): Query<HeartbeatParams>,
    content: Content,
) -> HandlerResult {
    let HeartbeatParams { incarnation, create_app, observed: is_observed } = params;
    let create_app = create_app.unwrap_or(true);
    if is_observed {
        if !content.is_empty() {
            let why = "cannot be combined with an instance record, which only the instance itself can send";
            return Err(Invalid::new("observed", why).into());
        }
        return observe(&api, key, incarnation).await;
    }
    let record = if content.is_empty() { None } else { Some(content.json()?) };
    let target = HeartbeatTarget::Instance { key: key.clone(), incarnation };
    let renewal = api.registry.heartbeat(Heartbeat::of(target)).await?;
    match (&renewal.result, record) {
        (Err(HeartbeatError::UnknownApp(_) | HeartbeatError::UnknownInstance), Some(record)) => {
            let how = RegisterHow { create_app, takeover: false, condition: Condition::Any };
            instances::propose(&api, key, record, how).await
        }
        _ => render_renewal(&api, Some(&key), renewal),
    }
}

/// Renews the session of an instance at the request of an observer: another process that has just
/// reached the instance at its address. Fails if an instance of another app has the same address,
/// because the observer may have reached that other instance instead.
async fn observe(api: &Api, key: InstanceKey, incarnation: Option<Incarnation>) -> HandlerResult {
    api.registry.check_grants(|grants| grants.require(Level::Join, key.app.as_str()))?;
    let version = api.registry.newest();
    if let Some(live) = version.catalog.instance(&key) {
        if version.catalog.session(live.session).is_some_and(|session| !session.is_private()) {
            let why = "cannot be used for an instance on a shared session, because the heartbeat \
                       would also renew any locks that the session holds";
            return Err(Invalid::new("observed", why).into());
        }
        if let Some(other) = api.at_same_address(&key, &Address::of(&live.profile)).await? {
            let may_know = api.registry.authorize(Subject::from(&other)).is_ok();
            return Err(ApiError::address_reused(&key, may_know.then_some(&other)));
        }
    }
    renew(api, Heartbeat::of(HeartbeatTarget::Observed { key, incarnation })).await
}

/// Renews a session.
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/sessions/{session}/heartbeat",
    operation_id = "heartbeatSession",
    tag = "heartbeats",
    params(Session),
    responses(
        (status = 200, description = "The session was renewed.", body = RenewedView),
        Rejected::<{ WRITE | UNKNOWN_SESSION }>,
    ),
))]
async fn session(api: Api, Session(session): Session, _: Query<()>) -> HandlerResult {
    let session = api.registry.session_ids().read(&session)?;
    renew(&api, Heartbeat::of(HeartbeatTarget::Session(session))).await
}

/// Sends a heartbeat to the leader and renders the response. Never registers a missing instance.
async fn renew(api: &Api, heartbeat: Heartbeat) -> HandlerResult {
    let key = heartbeat.target.instance().cloned();
    render_renewal(api, key.as_ref(), api.registry.heartbeat(heartbeat).await?)
}

fn instances_checksum(catalog: &Catalog, id: SessionId) -> Option<Hex> {
    let session = catalog.session(id)?;
    let is_small = usize::from(session.attachments) <= INLINE_ITEMS_MAX;
    (session.host().is_some() && is_small).then(|| {
        let keys = catalog.instances_of_session(id);
        checksum(keys.filter_map(|key| Some(catalog.instance(&key)?.revision)))
    })
}

/// Renders the response to a heartbeat. `key` identifies the instance, and is `None` for a session
/// heartbeat.
fn render_renewal(api: &Api, key: Option<&InstanceKey>, renewal: Renewal) -> HandlerResult {
    let Renewal { revision, result } = renewal;
    let newest = api.registry.newest();
    match (result, key) {
        (Ok(renewed), key) => {
            let view = RenewedView {
                ttl: Millis(renewed.ttl_ms),
                heartbeat_interval: heartbeat_interval(renewed.ttl_ms),
                revision,
                record_revision: key.and_then(|key| Some(newest.catalog.instance(key)?.revision)),
                instances_checksum: key
                    .is_none()
                    .then(|| instances_checksum(&newest.catalog, renewed.session))
                    .flatten(),
            };
            Ok(ApiResponse::json(&view).at(revision))
        }
        (Err(rejected), Some(key)) => {
            Err(ApiError::from(rejected).at(revision).with_current_owner(&newest.catalog, key))
        }
        (Err(rejected), None) => Err(ApiError::from(rejected).at(revision)),
    }
}
