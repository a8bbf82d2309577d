//! Reads of one service, which the cache answers.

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

use super::{Rejection, bad_request};
use crate::Agent;
use crate::cache::{Listing, Need, Unknown, View};
use crate::connections::{Outbox, Turns};
use crate::datacenters::HOME;

/// A response about more instances waits for its turn.
const CHEAP_INSTANCES_MAX: usize = 100;

struct Reads {
    agent: Agent,
    turns: Arc<Turns>,
    outbox: Arc<Outbox>,
}

pub(super) fn router(agent: &Agent, turns: Arc<Turns>, outbox: Arc<Outbox>) -> Router {
    let reads = Arc::new(Reads { agent: agent.clone(), turns, outbox });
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

/// Parses the query of a request, and returns it with the place of the datacentre that it asks.
pub(super) async fn query(agent: &Agent, uri: &Uri) -> Result<(Query, usize), Rejection> {
    let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let query = Query::parse(pairs.into_owned()).map_err(invalid)?;
    let asked = query.datacenter.as_deref();
    if let Some(place) = asked.and_then(|name| agent.0.datacenters.place_of_remote(name)) {
        return Ok((query, place));
    }
    require_own(agent, asked, "or one of the agent's --remote").await?;
    Ok((query, HOME))
}

/// Fails if a client has named another datacentre than that of home. `hint` tells about the others.
pub(super) async fn require_own(
    agent: &Agent,
    asked: Option<&str>,
    hint: &str,
) -> Result<(), Rejection> {
    let Some(asked) = asked else { return Ok(()) };
    match datacenter(agent).await? {
        own if own == asked => Ok(()),
        own => Err(bad_request(format!("dc must be {own}, the --datacenter of the nodes, {hint}"))),
    }
}

pub(super) async fn datacenter(agent: &Agent) -> Result<String, Rejection> {
    agent.0.cache.datacenter().await.map_err(|why| not_known("the name of the datacentre", &why))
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

/// Returns the response with a list. `stale_for` is set while no node confirms it.
pub(super) fn respond(
    outbox: &Outbox,
    body: Bytes,
    index: Option<u64>,
    stale_for: Option<Duration>,
) -> Result<Response, Rejection> {
    let full = "too many large responses are still unread; try again in some seconds\n";
    let body = outbox.admit(body).ok_or_else(|| (StatusCode::TOO_MANY_REQUESTS, full.into()))?;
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
        AppName::check(name).map_err(|why| bad_request(format!("the name {why}")))?;
        let (query, place) = query(&self.agent, uri).await?;
        let cache = &self.agent.0.datacenters[place].cache;
        let need = if query.is_consistent { Need::Consistent } else { Need::Ordered };
        let until = Instant::now() + query.wait;
        let mut view = match query.index {
            0 => cache.get(name, need).await,
            known => cache.wait(name, need, |listing| index(listing) == known, until).await,
        };
        let size = |view: &View| view.listing.apps.values().map(|it| it.len()).sum::<usize>();
        if view.as_ref().is_ok_and(|view| size(view) > CHEAP_INSTANCES_MAX) {
            self.turns.take().await;
            // A drain may have been acknowledged meanwhile.
            view = cache.get(name, Need::Followed).await;
        }
        let View { listing, stale_for, .. } =
            view.map_err(|why| not_known(&format!("service {name:?}"), &why))?;
        let datacenter = match &cache.remote {
            Some(name) => name.clone(),
            None => datacenter(&self.agent).await?,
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
