//! Consul's agent API, for programs on this host: registrations, checks and maintenance are the
//! agent's own, and reads come from its cache or the nodes. docs/from-consul.md lists the differences.
//!
//! Whoever reaches the port acts with the agent's token. So it listens only on a loopback address,
//! refuses what a browser sends for another site, and takes no check that runs a command.

pub(crate) mod files;
mod messages;
mod reads;
mod relay;
mod services;
mod views;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, Request};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use http::header::{HOST, ORIGIN};
use http::{HeaderMap, Method, StatusCode, Uri};

use crate::connections::{Outbox, Turns, accept, serve_http};
use crate::{Agent, AgentError, status};

/// Maximum size of a request's body, as in Consul.
const BODY_BYTES_MAX: usize = 512 * 1024;

/// Maximum number of connections. Each blocking query has one.
const CONNECTIONS_MAX: u64 = 2_048;

/// An error as Consul sends it: a status and a plain text.
type Refusal = (StatusCode, String);

/// Answers at `address` until the agent stops, and returns that address with its port, which is a
/// free one for 0.
///
/// # Errors
/// The address is not a loopback address, or the port is not available.
pub fn serve(agent: &Agent, address: SocketAddr) -> Result<SocketAddr, AgentError> {
    if !address.ip().is_loopback() {
        return Err(AgentError::NotLoopback { address });
    }
    let failed = |source| AgentError::Listen { callers: "Consul's clients", address, source };
    let listener = roster_world::listen(address).map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let (turns, outbox) = (Arc::new(Turns::new()), Arc::<Outbox>::default());
    let reads =
        reads::router(agent, turns.clone(), outbox.clone()).merge(relay::router(agent, outbox));
    let in_turn = from_fn(move |request: Request, next: Next| {
        let turns = turns.clone();
        async move {
            turns.take().await;
            next.run(request).await
        }
    });
    // The reports of TTL checks wait behind no other request.
    let router = services::router(agent)
        .merge(views::router(agent))
        .merge(reads)
        .merge(status::router(agent))
        .fallback(not_served)
        .layer(in_turn)
        .merge(services::reports(agent))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(from_fn(refuse_pages));
    accept(agent, listener, CONNECTIONS_MAX, move |socket, connection| {
        let router = router.clone();
        async move {
            if connection.client.is_loopback() {
                serve_http(socket, connection, router).await;
            }
        }
    });
    Ok(address)
}

async fn refuse_pages(request: Request, next: Next) -> Response {
    match foreign_page(request.headers()) {
        Some(why) => (StatusCode::FORBIDDEN, why).into_response(),
        None => next.run(request).await,
    }
}

/// Returns why a request looks like one that a browser sent for a web page. The agent has no pages
/// of its own. Any other name than `localhost` may be one that a page has pointed at this host.
fn foreign_page(headers: &HeaderMap) -> Option<&'static str> {
    if headers.contains_key(ORIGIN)
        || headers.get("sec-fetch-site").is_some_and(|site| site != "none")
    {
        return Some("the agent takes no requests from web pages\n");
    }
    let host =
        headers.get(HOST)?.to_str().ok().and_then(|host| host.parse::<http::uri::Authority>().ok());
    let is_local = host.is_some_and(|host| {
        let name = host.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
    });
    (!is_local).then_some("call the agent as localhost or by its IP address\n")
}

/// The status is 500 because Consul's clients log the body only of that, and take a 404 for a key or
/// a session that does not exist.
async fn not_served(method: Method, uri: Uri) -> Refusal {
    let instead = match uri.path().split('/').nth(2) {
        Some("kv" | "txn") => "has no key-value store; Roster's documents may serve instead",
        Some("session") => "has no sessions of Consul; Roster has locks and elections of its own",
        _ => "does not serve this",
    };
    let text = format!(
        "{method} {}: this is Roster's agent, not Consul, and it {instead}. See docs/from-consul.md\n",
        uri.path()
    );
    (StatusCode::INTERNAL_SERVER_ERROR, text)
}

fn bad_request(why: impl std::fmt::Display) -> Refusal {
    (StatusCode::BAD_REQUEST, format!("{why}\n"))
}

/// Spring Cloud Consul registers again if the text is this one.
fn unknown(what: &str, id: &str) -> Refusal {
    (
        StatusCode::NOT_FOUND,
        format!("Unknown {what} ID {id:?}. Register it with this agent first\n"),
    )
}

/// Returns the last value of a parameter of the query.
fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let pairs = form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.filter(|(known, _)| known == name).last().map(|(_, value)| value.into_owned())
}
