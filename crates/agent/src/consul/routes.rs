//! Builds the router for the Consul API. The host's agent has one router, and so does each tenant
//! (a separate agent that serves the clients of one token).

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use http::{Method, StatusCode, Uri};

use super::rejection::Rejection;
use super::uploads::{self, Uploads};
use super::{catalog, keys, reads, relay, services, views};
use crate::agent::Agent;
use crate::connections::Outbox;
use crate::status;
use crate::yield_queue::YieldQueue;

/// Maximum size of a request's body, as in Consul.
const BODY_BYTES_MAX: usize = 512 * 1024;

/// Limits on the CPU time and memory used to serve Consul requests. The host's agent shares these
/// limits with its tenants, which are the separate agents that it runs for each client token.
#[derive(Clone)]
pub(super) struct Resources {
    queue: Arc<YieldQueue>,
    outbox: Arc<Outbox>,
}

impl Resources {
    pub fn new() -> Self {
        Self { queue: Arc::new(YieldQueue::new()), outbox: Arc::default() }
    }
}

pub(super) fn router(agent: &Agent, Resources { queue, outbox }: &Resources) -> Router {
    let registrar = agent.registrar();
    let datacenters = agent.datacenters();
    let tasks = agent.tasks();
    let reads = reads::router(datacenters.clone(), queue.clone(), outbox.clone());
    let queue = queue.clone();
    let wait_in_queue = from_fn(move |request: Request, next: Next| {
        let queue = queue.clone();
        async move {
            queue.wait().await;
            next.run(request).await
        }
    });
    // Reports for TTL checks, and the requests that keep a lock, are added after the layer. So they
    // never wait behind other requests.
    services::router(registrar.clone(), tasks.clone())
        .merge(views::router(agent.settings().clone(), registrar.host.clone(), datacenters.clone()))
        .merge(reads)
        .merge(relay::router(
            datacenters.clone(),
            agent.store(),
            tasks,
            &agent.metrics().limits,
            outbox.clone(),
        ))
        .merge(catalog::router(
            agent.client().clone(),
            datacenters.home_cache().clone(),
            tasks.clone(),
        ))
        .merge(status::router(agent))
        .fallback(not_served)
        .layer(wait_in_queue)
        .merge(services::reports(registrar.clone()))
        .merge(keys::router(agent, outbox.clone()))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn_with_state(Uploads::new(), uploads::buffer))
}

/// Responds to unsupported routes. The status is 500 because Consul clients log the response body
/// only for that status, and would read a 404 as a missing key or session.
async fn not_served(method: Method, uri: Uri) -> Rejection {
    let instead = match Vec::from_iter(uri.path().split('/').skip(2).take(2))[..] {
        ["agent", "reload"] => "reads its files again on SIGHUP",
        ["agent", "leave"] => "has no leave endpoint; send SIGINT to deregister and stop",
        ["agent", "maintenance"] => "has no node maintenance mode; use `roster host drain`",
        _ => "does not serve this",
    };
    let message = format!(
        "{method} {}: this is Roster's agent, not Consul, and it {instead}. See \
         /usr/share/doc/roster/docs/guides/from-consul.md\n",
        uri.path()
    );
    (StatusCode::INTERNAL_SERVER_ERROR, message)
}
