//! Handlers for `/v1/apps/{app}/ring`, which manage an app's hash ring and look up the owners of
//! keys.

use std::borrow::Cow;
use std::sync::Arc;

use http::Uri;
use roster_registry::catalog::{Catalog, State as Seen};
use roster_registry::command::{CompactRing, DeleteRing, Rejection, RingPut};
use roster_registry::events::Kind;
use roster_registry::names::{AppName, InstanceId, InstanceKey, Revision};
use roster_registry::ring::Ring;
use roster_registry::version::Version;
use roster_wire::keys::Keys;
use roster_wire::query::{OwnersParams, PollParams, ReadParams};
use roster_wire::ring::{
    OwnerView, OwnersBody, OwnersList, OwnersOfKey, OwnersView, RingBody, RingChanged, RingView,
    SimulateBody,
};
use roster_wire::scalar::Integer;

use crate::convert::ring::{
    Side, key_within_limit, keys_within_limits, put_ring, replicas, ring_after, simulated_view,
};
use crate::error::{ApiError, Invalid};
use crate::http::extract::{App, Content, Precondition};
use crate::http::query::{Query, binary_parameter};
use crate::http::response::{ApiResponse, HandlerResult};
use crate::reads::background::{INLINE_ITEMS_MAX, YieldTimer};
use crate::reads::long_poll::{Poll, in_app};
use crate::reads::shared_responses::{Compression, ListRequest};
use crate::registry::Encoding;
use crate::route::{Routes, routes};
use crate::state::Api;

#[cfg(feature = "openapi")]
use {
    crate::openapi::rejections::{
        BODY, NO_RING, PRECONDITION_FAILED, READ, RING_EXISTS, Rejected, STALE_EPOCH, UNKNOWN_APP,
        WRITE,
    },
    roster_wire::ring::SimulatedView,
    roster_wire::schemas::Tag,
};

/// Number of keys that `POST …/ring/simulate` generates if the request has no keys.
const PROBES: usize = 10_000;

/// Maximum cost of a key lookup that runs on the request's own task. More expensive lookups run in
/// the background.
///
/// The cost is the number of keys times the number of ring slots, because in the worst case each
/// key is compared with every slot. That happens if the lookup asks for replicas, or if all the
/// slots that the key hashes to are vacant.
const INLINE_STEPS_MAX: usize = 1 << 18;

/// Maximum total size in bytes of the owner ids in the response to a lookup.
const OWNERS_BYTES_MAX: usize = 8 << 20;

/// Number of keys to look up between two checks of whether the task should yield or has run out of
/// time.
const LOOKUPS_PER_CHECK: usize = 16;

pub(super) fn routes() -> Routes {
    routes! {
        GET "/v1/apps/{app}/ring" => read [is_frequent];
        PUT "/v1/apps/{app}/ring" => put [is_frequent];
        DELETE "/v1/apps/{app}/ring" => delete [is_frequent];
        POST "/v1/apps/{app}/ring/compact" => compact [is_frequent];
        GET "/v1/apps/{app}/ring/owners" => owners [is_frequent];
        POST "/v1/apps/{app}/ring/owners" => owners_of_many [only_reads, is_frequent];
        POST "/v1/apps/{app}/ring/simulate" => simulate [only_reads, is_frequent];
    }
}

/// Creates the ring of an app, or changes its settings.
///
/// The seed cannot be changed while the ring exists (400 `invalid-seed`).
#[cfg_attr(feature = "openapi", utoipa::path(
    put,
    path = "/v1/apps/{app}/ring",
    operation_id = "putRing",
    tag = "rings",
    params(App, Precondition),
    request_body = Option<RingBody>,
    responses(
        (
            status = 200,
            description = "The settings were changed.",
            body = RingChanged,
            headers(("ETag" = Tag)),
        ),
        (
            status = 201,
            description = "The ring was created.",
            body = RingChanged,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ WRITE | BODY | UNKNOWN_APP | RING_EXISTS | PRECONDITION_FAILED }>,
    ),
))]
async fn put(
    api: Api,
    App(app): App,
    Precondition(condition): Precondition,
    _: Query<()>,
    content: Content,
) -> HandlerResult {
    let body: RingBody = content.json_or_default()?;
    let command = put_ring(body, app.clone(), condition)?;
    let (revision, RingPut { created, epoch }) = api.propose(command).await?;
    Ok(changed(&app, Some(epoch), revision).created(created))
}

/// Deletes the ring of an app.
#[cfg_attr(feature = "openapi", utoipa::path(
    delete,
    path = "/v1/apps/{app}/ring",
    operation_id = "deleteRing",
    tag = "rings",
    params(App, Precondition),
    responses(
        (status = 200, description = "The ring was deleted.", body = RingChanged),
        Rejected::<{ WRITE | UNKNOWN_APP | NO_RING | RING_EXISTS | PRECONDITION_FAILED }>,
    ),
))]
async fn delete(
    api: Api,
    App(app): App,
    Precondition(condition): Precondition,
    _: Query<()>,
) -> HandlerResult {
    let command = DeleteRing { app: app.clone(), condition };
    let (revision, ()) = api.propose(command).await?;
    Ok(changed(&app, None, revision))
}

/// Compacts the ring by removing its vacant slots. Keys are hashed to slots, and a slot becomes
/// vacant when its instance leaves the ring. Compacting makes lookups faster, but moves many keys
/// to a different owner.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/apps/{app}/ring/compact",
    operation_id = "compactRing",
    tag = "rings",
    params(App, Precondition),
    responses(
        (
            status = 200,
            description = "The ring was compacted.",
            body = RingChanged,
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ WRITE | UNKNOWN_APP | NO_RING | RING_EXISTS | PRECONDITION_FAILED }>,
    ),
))]
async fn compact(
    api: Api,
    App(app): App,
    Precondition(condition): Precondition,
    _: Query<()>,
) -> HandlerResult {
    let command = CompactRing { app: app.clone(), condition };
    let (revision, epoch) = api.propose(command).await?;
    Ok(changed(&app, Some(epoch), revision))
}

fn changed(app: &AppName, epoch: Option<Revision>, revision: Revision) -> ApiResponse {
    let view = RingChanged { app: app.to_string(), epoch, revision };
    let response = ApiResponse::json(&view).at(revision);
    match epoch {
        Some(epoch) => response.etag(epoch),
        None => response,
    }
}

/// Reads the ring of an app, from which clients compute the owners of keys.
///
/// The `epoch` in the response is the revision of the ring's last change. Pass it as `index` to wait
/// for the next change (a long poll).
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}/ring",
    operation_id = "readRing",
    tag = "rings",
    params(App, ReadParams, PollParams),
    responses(
        (
            status = 200,
            description = "The ring.",
            content((RingView = "application/json"), (RingView = "application/msgpack")),
            headers(("ETag" = Tag)),
        ),
        Rejected::<{ READ | UNKNOWN_APP | NO_RING }>,
    ),
))]
async fn read(
    api: Api,
    App(app): App,
    encoding: Encoding,
    Query((reading, poll)): Query<(ReadParams, PollParams)>,
) -> HandlerResult {
    if let Some(poll) = Poll::from_params(poll, reading)? {
        let last_change =
            |version: &Version, _| version.catalog.ring(&app).map(|ring| ring.epoch());
        api.await_change(poll, in_app(&app, [Kind::Ring], None), |_| true, last_change).await?;
    }
    let version = api.read(&app, reading).await?;
    if find_ring(&version, &app)?.len() <= INLINE_ITEMS_MAX {
        return describe(&version, &app, encoding);
    }
    let request = ListRequest::long(format!("ring {app:?} {encoding:?}"), Compression::None);
    api.shared_response(request, version, move |_, version| async move {
        describe(&version, &app, encoding)
    })
    .await
}

fn describe(version: &Version, app: &AppName, encoding: Encoding) -> HandlerResult {
    let ring = find_ring(version, app)?;
    let view = RingView {
        description: ring.description(app.as_str()),
        omitted_workers: omitted_workers(&version.catalog, app, ring),
    };
    Ok(ApiResponse::encoded(encoding, &view).etag(ring.epoch()))
}

fn find_ring<'a>(version: &'a Version, app: &AppName) -> Result<&'a Arc<Ring>, Rejection> {
    let entry = version.catalog.app(app).ok_or_else(|| Rejection::UnknownApp(app.clone()))?;
    entry.ring.as_ref().ok_or_else(|| Rejection::NoRing(app.clone()))
}

/// Returns the instances that are up but not on the ring, because adding them would exceed the
/// ring's limit on total weight.
fn omitted_workers(catalog: &Catalog, app: &AppName, ring: &Ring) -> Vec<String> {
    let Some(entry) = catalog.app(app) else { return Vec::new() };
    let counts = catalog.counts(app);
    if counts[Seen::Up] + counts[Seen::Suspect] == ring.len() as u64 {
        return Vec::new();
    }
    let missing = entry.instances.keys().filter(|id| ring.weight_of(id).is_none());
    let is_up = |id: &&InstanceId| {
        let key = InstanceKey::new(app.clone(), (*id).clone());
        catalog.state_of(&key) == Seen::Up
    };
    missing.filter(is_up).map(InstanceId::to_string).collect()
}

/// Looks up the owners of a key. The first owner is the primary, and the others hold replicas.
#[cfg_attr(feature = "openapi", utoipa::path(
    get,
    path = "/v1/apps/{app}/ring/owners",
    operation_id = "ownersOfKey",
    tag = "rings",
    params(App, ReadParams, OwnersParams),
    responses(
        (
            status = 200,
            description = "The owners.",
            content((OwnersView = "application/json"), (OwnersView = "application/msgpack")),
        ),
        Rejected::<{ READ | UNKNOWN_APP | NO_RING | STALE_EPOCH }>,
    ),
))]
async fn owners(
    api: Api,
    App(app): App,
    encoding: Encoding,
    uri: Uri,
    Query((reading, params)): Query<(ReadParams, OwnersParams)>,
) -> HandlerResult {
    let OwnersParams { key: _, replicas: named, epoch } = params;
    let key = key_in_query(&uri)?;
    let named = named.map(replicas).transpose()?;
    let version = api.read(&app, reading).await?;
    let ring = find_ring(&version, &app)?;
    epoch_is(ring, epoch)?;
    let owners = ring.owners(&key, named.unwrap_or(ring.replicas()).into());
    let instances = version.catalog.app(&app).map(|app| &app.instances);
    let view = |id| Some(OwnerView::new(id, instances?.get(id)?));
    let view = OwnersView::new(ring.epoch(), &key, owners.into_iter().filter_map(view).collect());
    Ok(ApiResponse::encoded(encoding, &view))
}

/// Looks up the owners of up to 10,000 keys, in the order of the keys.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/apps/{app}/ring/owners",
    operation_id = "ownersOfKeys",
    tag = "rings",
    params(App, ReadParams),
    request_body(content((OwnersBody = "application/json"), (OwnersBody = "application/msgpack"))),
    responses(
        (
            status = 200,
            description = "The owners of each key.",
            content((OwnersList = "application/json"), (OwnersList = "application/msgpack")),
        ),
        Rejected::<{ READ | BODY | UNKNOWN_APP | NO_RING | STALE_EPOCH }>,
    ),
))]
async fn owners_of_many(
    api: Api,
    App(app): App,
    encoding: Encoding,
    Query(reading): Query<ReadParams>,
    content: Content,
) -> HandlerResult {
    let body: OwnersBody = content.json_or_msgpack()?;
    keys_within_limits(&body.keys)?;
    let named = body.replicas.map(|Integer(number)| replicas(number)).transpose()?;
    let version = api.read(&app, reading).await?;
    let ring = find_ring(&version, &app)?.clone();
    drop(version);
    epoch_is(&ring, body.epoch.map(|Integer(epoch)| epoch))?;
    let count = body.keys.len();
    let replicas = usize::from(named.unwrap_or(ring.replicas()));
    let is_short = count * replicas <= INLINE_ITEMS_MAX && count * ring.slots() <= INLINE_STEPS_MAX;
    let response = async move {
        let results = look_up(&ring, &body.keys, replicas).await?;
        let ids = results.iter().flat_map(|of_key| &of_key.owners);
        if ids.map(|id| id.as_str().len()).sum::<usize>() > OWNERS_BYTES_MAX {
            let detail = "the response would contain more than 8 MiB of instance ids; use fewer keys \
                          or fewer replicas";
            return Err(ApiError::too_large(detail));
        }
        Ok(ApiResponse::encoded(encoding, &OwnersList { epoch: ring.epoch(), results }))
    };
    if is_short { response.await } else { api.run_in_background(response).await? }
}

/// Returns the bytes of the query parameter `key`.
pub(super) fn key_in_query(uri: &Uri) -> Result<Cow<'_, [u8]>, Invalid> {
    let key = binary_parameter(uri)
        .ok_or_else(|| Invalid::new("key", "is missing; specify the percent-encoded key"))?;
    key_within_limit(&key)?;
    Ok(key)
}

fn epoch_is(ring: &Ring, expected: Option<u64>) -> Result<(), ApiError> {
    match expected.map(Revision) {
        Some(expected) if expected != ring.epoch() => {
            Err(ApiError::stale_epoch(expected, ring.epoch()))
        }
        Some(_) | None => Ok(()),
    }
}

/// Looks up the owners of many keys. This can take seconds if each key has several owners
/// (`replicas`) and the ring has many instances of high weight.
async fn look_up(ring: &Ring, keys: &Keys, replicas: usize) -> Result<Vec<OwnersOfKey>, ApiError> {
    let mut timer = YieldTimer::default();
    let mut results = Vec::with_capacity(keys.len());
    for (n, key) in keys.iter().enumerate() {
        let owners = match replicas {
            1 => ring.owner(key).into_iter().cloned().collect(),
            _ => ring.owners(key, replicas).into_iter().cloned().collect(),
        };
        results.push(OwnersOfKey { owners });
        if n % LOOKUPS_PER_CHECK == 0 && timer.maybe_yield().await.is_err() {
            let detail = "looking up these keys takes too long; use fewer keys or fewer replicas";
            return Err(ApiError::too_large(detail));
        }
    }
    Ok(results)
}

/// Simulates workers leaving and joining, and reports which keys would move to another worker.
/// Changes nothing.
///
/// If the request has no `keys`, the simulation uses 10,000 generated keys. The response then
/// reports how many keys would move, but does not list them.
#[cfg_attr(feature = "openapi", utoipa::path(
    post,
    path = "/v1/apps/{app}/ring/simulate",
    operation_id = "simulateRing",
    tag = "rings",
    params(App, ReadParams),
    request_body(content((Option<SimulateBody> = "application/json"), (Option<SimulateBody> = "application/msgpack"))),
    responses(
        (
            status = 200,
            description = "The keys that would move.",
            content((SimulatedView = "application/json"), (SimulatedView = "application/msgpack")),
        ),
        Rejected::<{ READ | BODY | UNKNOWN_APP | NO_RING }>,
    ),
))]
async fn simulate(
    api: Api,
    App(app): App,
    encoding: Encoding,
    Query(reading): Query<ReadParams>,
    content: Content,
) -> HandlerResult {
    let mut body: SimulateBody = content.json_or_msgpack_or_default()?;
    let named = body.keys.take();
    let listed = named.is_some();
    let keys = named.unwrap_or_else(|| Keys::probes(PROBES));
    keys_within_limits(&keys)?;
    let version = api.read(&app, reading).await?;
    let response = async move {
        let ring = find_ring(&version, &app)?;
        let after = ring_after(&body, ring)?;
        let before = Side { ring, owners: look_up(ring, &keys, 1).await? };
        let after = Side { ring: &after, owners: look_up(&after, &keys, 1).await? };
        let view = simulated_view(&keys, listed, &before, &after);
        Ok(ApiResponse::encoded(encoding, &view))
    };
    api.run_in_background(response).await?
}
