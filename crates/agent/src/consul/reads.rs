//! Consul reads for a single service, which are served from the cache.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use roster_registry::names::AppName;
use roster_wire::consul::{
    Form, INDEX, Indexes, Invalid, KNOWN_LEADER, LAST_CONTACT, Query, Selection, Service,
};
use tokio::time::Instant;

use super::rejection::{Rejection, bad_request, outbox_is_full};
use crate::cache::{Cache, Freshness, Listing, Unknown, View};
use crate::connections::Outbox;
use crate::datacenters::{Datacenters, HOME};
use crate::yield_queue::YieldQueue;

/// Maximum number of instances in a response that is encoded immediately. Larger responses wait in
/// a [`YieldQueue`], which lets other tasks run first.
const CHEAP_INSTANCES_MAX: usize = 100;

struct Reads {
    datacenters: Arc<Datacenters>,
    queue: Arc<YieldQueue>,
    outbox: Arc<Outbox>,
}

pub(super) fn router(
    datacenters: Arc<Datacenters>,
    queue: Arc<YieldQueue>,
    outbox: Arc<Outbox>,
) -> Router {
    let reads = Arc::new(Reads { datacenters, queue, outbox });
    let of_service = |form| {
        let reads = reads.clone();
        get(
            move |Path(name): Path<String>, uri: Uri| async move { reads.read(&name, form, &uri).await },
        )
    };
    Router::new()
        .route("/v1/health/service/{name}", of_service(Form::Health))
        .route("/v1/health/checks/{name}", of_service(Form::Checks))
        .route("/v1/catalog/service/{name}", of_service(Form::Catalog))
}

/// Parses the query string of a request. Returns the parsed query and the position of the requested
/// datacenter in `datacenters`.
pub(super) async fn query(
    datacenters: &Datacenters,
    uri: &Uri,
) -> Result<(Query, usize), Rejection> {
    let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let query = Query::parse(pairs.into_owned()).map_err(invalid)?;
    let requested = query.datacenter.as_deref();
    if let Some(dc_index) = requested.and_then(|name| datacenters.index_of_remote(name)) {
        return Ok((query, dc_index));
    }
    require_own(datacenters.home_cache(), requested, "or a datacenter configured with --remote")
        .await?;
    Ok((query, HOME))
}

/// Fails if the client requested a datacenter other than the local one. `hint` is appended to the
/// error message.
pub(super) async fn require_own(
    cache: &Cache,
    requested: Option<&str>,
    hint: &str,
) -> Result<(), Rejection> {
    let Some(requested) = requested else { return Ok(()) };
    match datacenter(cache).await? {
        own if own == requested => Ok(()),
        own => Err(bad_request(format!(
            "the requested datacenter must be {own} (the cluster's --datacenter setting) {hint}"
        ))),
    }
}

pub(super) async fn datacenter(cache: &Cache) -> Result<String, Rejection> {
    cache.datacenter().await.map_err(|why| not_known("cannot get the datacenter name", &why))
}

fn invalid((name, why): Invalid) -> Rejection {
    bad_request(format!("{name} {why}"))
}

fn not_known(what: &str, why: &Unknown) -> Rejection {
    let status = match why {
        Unknown::Rejected(_) => StatusCode::FORBIDDEN,
        Unknown::Unreachable(_) => StatusCode::INTERNAL_SERVER_ERROR,
    };
    (status, format!("{what}: {why}\n"))
}

/// Builds a JSON response with Consul's index and staleness headers. `stale_for` is set if no node
/// has confirmed the data recently.
pub(super) fn respond(
    outbox: &Outbox,
    body: Bytes,
    index: Option<u64>,
    stale_for: Option<Duration>,
) -> Result<Response, Rejection> {
    let body = outbox.admit(body).ok_or_else(outbox_is_full)?;
    let known_leader = if stale_for.is_none() { "true" } else { "false" };
    let age_ms =
        stale_for.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1));
    let mut headers = HeaderMap::from_iter([
        (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        (KNOWN_LEADER, HeaderValue::from_static(known_leader)),
        (LAST_CONTACT, age_ms.into()),
    ]);
    headers.extend(index.map(|index| (INDEX, index.into())));
    Ok((headers, body).into_response())
}

impl Reads {
    async fn read(&self, name: &str, form: Form, uri: &Uri) -> Result<Response, Rejection> {
        let name = &AppName::new(name).map_err(|why| bad_request(format!("the name {why}")))?;
        let (query, dc_index) = query(&self.datacenters, uri).await?;
        let cache = &self.datacenters[dc_index].cache;
        let freshness =
            if query.is_consistent { Freshness::Consistent } else { Freshness::Ordered };
        let until = Instant::now() + query.wait;
        let mut view = match query.index {
            0 => cache.get(name, freshness).await,
            known => cache.wait(name, freshness, |listing| index(listing) == known, until).await,
        };
        let size = |view: &View| view.listing.apps.values().map(|it| it.len()).sum::<usize>();
        if view.as_ref().is_ok_and(|view| size(view) > CHEAP_INSTANCES_MAX) {
            self.queue.wait().await;
            // A drain may have been acknowledged meanwhile.
            view = cache.get(name, Freshness::Cached).await;
        }
        let View { listing, stale_for, .. } =
            view.map_err(|why| not_known(&format!("service {name:?}"), &why))?;
        let datacenter = match &cache.remote {
            Some(name) => name.clone(),
            None => datacenter(self.datacenters.home_cache()).await?,
        };
        let selection = query.selection.of(form);
        let body = listing.derived(&format!("{form:?} {selection:?} {datacenter}"), || {
            encode(&listing, form, &selection, &datacenter)
        });
        respond(&self.outbox, Bytes::clone(&body), Some(index(&listing)), stale_for)
    }
}

fn index(listing: &Listing) -> u64 {
    Indexes::new(listing.began_after).index(listing.revision)
}

fn encode(listing: &Listing, form: Form, selection: &Selection, datacenter: &str) -> Bytes {
    let is_whole = listing.apps.values().filter(|instances| !instances.is_empty()).count() == 1;
    let indexes = Indexes::new(listing.began_after);
    let mut list = Vec::new();
    for (app, instances) in &listing.apps {
        for (id, listed) in instances {
            let service =
                Service::of((app, id), &listed.instance, listed.state, indexes, datacenter);
            if let Some(service) = service.filter(|it| selection.matches(&it.member, is_whole)) {
                form.push(&mut list, service);
            }
        }
    }
    [b"[", &list[..], b"]"].concat().into()
}
