//! Heartbeats for one instance, for one session, or for many in one request.

use roster_registry::access::Level;
use roster_registry::command::Condition;
use roster_registry::events::Address;
use roster_registry::limits::{ACKED_EPOCHS_MAX, HEARTBEATS_MAX};
use roster_registry::names::{Incarnation, InstanceKey, Revision};
use roster_wire::heartbeat::{HeartbeatsBody, HeartbeatsView, RenewedView};
use roster_wire::instance::{InstanceBody, RegisteredView};
use roster_wire::query::HeartbeatParams;
use roster_wire::session::SessionHeartbeatBody;
use utoipa_axum::routes;

use super::instances;
use crate::convert::heartbeat::{Batch, renewed_view};
use crate::convert::instance::RegisterHow;
use crate::error::{ApiError, Invalid};
use crate::http::access::Subject;
use crate::http::answer::{Answer, HandlerResult};
use crate::http::conventions::record_denial;
use crate::http::extract::{Content, Key, Session};
use crate::http::query::Query;
use crate::openapi::refusals::{
    ADDRESS_REUSED, BODY, Refused, STALE_INCARNATION, UNKNOWN_APP, UNKNOWN_INSTANCE,
    UNKNOWN_SESSION, WRITE,
};
use crate::openapi::schemas::Tag;
use crate::openapi::shapes::RenewedOrRegistered;
use crate::reads::background::INLINE_ITEMS_MAX;
use crate::registry::{Heartbeat, HeartbeatError, HeartbeatTarget, Renewals, Renewed};
use crate::state::{Api, ApiRouter};

/// Maximum size in bytes of a `POST /v1/heartbeats` body. It fits [`HEARTBEATS_MAX`] instances,
/// each with all fields set and 240 bytes of names. The limit is this low because bodies are parsed
/// on the threads that serve heartbeats.
const HEARTBEATS_BYTES_MAX: usize = HEARTBEATS_MAX * 320;

/// Memory in bytes for each heartbeat of a batch, from its parsed form to its failure in the answer.
/// In the body, it may take as few as four.
const HEARTBEAT_BYTES: usize = 400;

pub(super) fn router() -> ApiRouter {
    ApiRouter::new().routes(routes!(one)).routes(routes!(session)).routes(routes!(many))
}

/// Renews the session of an instance.
///
/// If the body is the instance's full record, the heartbeat also registers the instance if it does
/// not exist.
#[utoipa::path(
    put,
    path = "/v1/apps/{app}/instances/{id}/heartbeat",
    operation_id = "heartbeatInstance",
    tag = "heartbeats",
    params(Key, HeartbeatParams),
    request_body = Option<InstanceBody>,
    responses(
        (
            status = 200,
            description = "The session was renewed; or the instance, registered by another request meanwhile, was updated.",
            body = RenewedOrRegistered,
        ),
        (
            status = 201,
            description = "The instance did not exist and was registered.",
            body = RegisteredView,
            headers(("ETag" = Tag)),
        ),
        Refused::<{
            WRITE | BODY | UNKNOWN_APP | UNKNOWN_INSTANCE | UNKNOWN_SESSION
            | STALE_INCARNATION | ADDRESS_REUSED
        }>,
    ),
)]
async fn one(
    api: Api,
    Key(key): Key,
    Query(params): Query<HeartbeatParams>,
    content: Content,
) -> HandlerResult {
    let HeartbeatParams { incarnation, create_app, acked_epoch, observed: is_observed } = params;
    let create_app = create_app.unwrap_or(true);
    let acked_epochs = acked_epoch.map(|epoch| (key.app.clone(), epoch));
    if is_observed {
        if !content.is_empty() || acked_epochs.is_some() {
            let why = "cannot be combined with an instance record or acked_epoch, which only the \
                       instance itself can send";
            return Err(Invalid::new("observed", why).into());
        }
        return observe(&api, key, incarnation).await;
    }
    let acked_epochs: Vec<_> = acked_epochs.into_iter().collect();
    let acks_epochs = !acked_epochs.is_empty();
    let record = if content.is_empty() { None } else { Some(content.json()?) };
    let target = HeartbeatTarget::Instance { key: key.clone(), incarnation };
    let (revision, answer) =
        api.registry.heartbeat(Heartbeat { acked_epochs, ..Heartbeat::of(target) }).await?;
    match (answer, record) {
        (Err(HeartbeatError::UnknownApp(_) | HeartbeatError::UnknownInstance), Some(record)) => {
            let how = RegisterHow { create_app, takeover: false, condition: Condition::Any };
            instances::propose(&api, key, record, how).await
        }
        (answer, _) => answered(&api, Some(&key), revision, answer, acks_epochs),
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
            let why = "cannot be used for an instance on a shared session, which may hold locks";
            return Err(Invalid::new("observed", why).into());
        }
        if let Some(other) = api.at_same_address(&key, &Address::of(&live.profile)).await? {
            let may_know = api.registry.authorize(Subject::from(&other)).is_ok();
            return Err(ApiError::address_reused(&key, may_know.then_some(&other)));
        }
    }
    renew(api, Heartbeat::of(HeartbeatTarget::Observed { key, incarnation }), false).await
}

/// Renews a session.
#[utoipa::path(
    put,
    path = "/v1/sessions/{session}/heartbeat",
    operation_id = "heartbeatSession",
    tag = "heartbeats",
    params(Session),
    request_body = Option<SessionHeartbeatBody>,
    responses(
        (status = 200, description = "The session was renewed.", body = RenewedView),
        Refused::<{ WRITE | BODY | UNKNOWN_SESSION }>,
    ),
)]
async fn session(
    api: Api,
    Session(session): Session,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    let session = api.registry.session_ids().read(&session)?;
    let body: SessionHeartbeatBody = content.json_or_default()?;
    let acks_epochs = body.acked_epochs.is_some();
    if body.acked_epochs.as_ref().is_some_and(|acked_epochs| acked_epochs.len() > ACKED_EPOCHS_MAX)
    {
        let problem = format!("must not name more than {ACKED_EPOCHS_MAX} apps");
        return Err(Invalid::new("acked_epochs", problem).into());
    }
    let acked_epochs = body.acked_epochs.into_iter().flatten();
    let acked_epochs =
        acked_epochs.filter_map(|(app, epoch)| Some((app, Revision(epoch?.0)))).collect();
    let heartbeat = Heartbeat { acked_epochs, ..Heartbeat::of(HeartbeatTarget::Session(session)) };
    // An acknowledgement counts for each instance of the session, so it costs as much as a batch.
    let attached =
        || Some(usize::from(api.registry.newest().catalog.session(session)?.attachments));
    let count = acks_epochs.then(attached).flatten().filter(|count| *count > INLINE_ITEMS_MAX);
    let Some(count) = count else { return renew(&api, heartbeat, acks_epochs).await };
    api.registry.budget.take_turn().await;
    let place =
        api.registry.budget.queue_place(count * HEARTBEATS_BYTES_MAX / HEARTBEATS_MAX).await?;
    to_the_end(async move {
        let _place = place;
        renew(&api, heartbeat, acks_epochs).await
    })
    .await
}

/// Runs `work` even if the client closes its connection, by which it must neither get its place in
/// the queue back early, nor go unnoticed.
async fn to_the_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::spawn(work).await.map_err(|_| ApiError::not_ready("this node stops"))?
}

/// Sends a heartbeat to the leader and renders the answer. Never registers a missing instance. If
/// `acks_epochs` is true, the answer includes each ring's stable epoch.
pub(crate) async fn renew(api: &Api, heartbeat: Heartbeat, acks_epochs: bool) -> HandlerResult {
    let key = match &heartbeat.target {
        HeartbeatTarget::Instance { key, .. } | HeartbeatTarget::Observed { key, .. } => {
            Some(key.clone())
        }
        HeartbeatTarget::Session(_) => None,
    };
    let (revision, answer) = api.registry.heartbeat(heartbeat).await?;
    answered(api, key.as_ref(), revision, answer, acks_epochs)
}

/// Renders the answer to a heartbeat of an instance, or of a session if `key` is `None`.
fn answered(
    api: &Api,
    key: Option<&InstanceKey>,
    revision: Revision,
    answer: Result<Renewed, HeartbeatError>,
    acks_epochs: bool,
) -> HandlerResult {
    let newest = api.registry.newest();
    match (answer, key) {
        (Ok(renewed), key) => {
            let changed = key.and_then(|key| Some(newest.catalog.instance(key)?.revision));
            let view = renewed_view(renewed, revision, changed, acks_epochs);
            Ok(Answer::json(&view).at(revision))
        }
        (Err(refused), Some(key)) => {
            Err(ApiError::from(refused).at(revision).with_current_owner(&newest.catalog, key))
        }
        (Err(refused), None) => Err(ApiError::from(refused).at(revision)),
    }
}

/// Renews up to 10,000 sessions and instances. The body may have at most 3,200,000 bytes.
#[utoipa::path(
    post,
    path = "/v1/heartbeats",
    operation_id = "heartbeatMany",
    tag = "heartbeats",
    request_body(content((HeartbeatsBody = "application/json"), (HeartbeatsBody = "application/msgpack"))),
    responses(
        (
            status = 200,
            description = "The number of renewals, and the sessions and instances that were not renewed.",
            content((HeartbeatsView = "application/json"), (HeartbeatsView = "application/msgpack")),
        ),
        Refused::<{ WRITE | BODY }>,
    ),
)]
async fn many(api: Api, _: Query<()>, content: Content) -> HandlerResult {
    let encoding = content.encoding()?;
    content.limit_to(HEARTBEATS_BYTES_MAX, "split it into several requests")?;
    let place = api.registry.budget.queue_place(content.bytes.len()).await?;
    to_the_end(async move {
        let _place = place;
        let batch = Batch::new(content.json_or_msgpack()?)?;
        content.reserve_answer(HEARTBEAT_BYTES * batch.len())?;
        let heartbeats = batch.heartbeats(api.registry.session_ids());
        let Renewals { revision, results } = api.registry.heartbeats(heartbeats).await?;
        let is_forbidden = |why: &&HeartbeatError| matches!(why, HeartbeatError::Forbidden(_));
        if let Some(missing) = results.iter().filter_map(|it| it.as_ref().err()).find(is_forbidden)
        {
            let denial = api.registry.forbidden(missing);
            record_denial(&api.options.traffic, &denial, None, ("POST", "/v1/heartbeats"));
        }
        Ok(Answer::encoded(encoding, &batch.view(results)).at(revision))
    })
    .await
}
