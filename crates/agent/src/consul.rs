//! Consul's agent API, for programs on this host: registrations, checks and maintenance are the
//! agent's own, and reads come from its cache or the nodes. docs/guides/from-consul.md lists the differences.
//!
//! Whoever reaches a port on a loopback address acts with the agent's token. So such a port rejects what a
//! browser sends for another site. At any other address, callers are `tenants`, and bring their own tokens. No
//! port takes a check that runs a command.

mod catalog;
pub(crate) mod files;
mod messages;
mod reads;
mod relay;
mod services;
mod tenants;
mod views;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use http::header::{HOST, ORIGIN};
use http::{HeaderMap, Method, StatusCode, Uri};
use roster_client::{Call, Client, Error};
use roster_registry::access::Grants;
use roster_wire::token::WhoamiView;
pub(crate) use tenants::Tenant;
use tokio::sync::oneshot;

use crate::connections::{Outbox, Turns, accept, serve_http};
use crate::{Agent, AgentError, status};

/// Maximum size of a request's body, as in Consul.
const BODY_BYTES_MAX: usize = 512 * 1024;

/// Maximum number of connections of a port. Each blocking query has one.
const CONNECTIONS_MAX: u64 = 2_048;

/// An error as Consul sends it: a status and a plain text.
type Rejection = (StatusCode, String);

/// The API of an agent, for any number of ports. An agent has at most one.
pub struct Server {
    agent: Agent,
    resources: Resources,
    for_host: OnceLock<Router>,
    for_tenants: OnceLock<Router>,
}

/// What all callers share.
#[derive(Clone)]
struct Resources {
    turns: Arc<Turns>,
    outbox: Arc<Outbox>,
}

impl Server {
    pub fn new(agent: &Agent) -> Self {
        let resources = Resources { turns: Arc::new(Turns::new()), outbox: Arc::default() };
        Self {
            agent: agent.clone(),
            resources,
            for_host: OnceLock::new(),
            for_tenants: OnceLock::new(),
        }
    }

    /// Answers at `address` until the agent stops, and returns that address with its port, which is a
    /// free one for 0. Unless it is a loopback address, this is [`Self::listen_with_tokens`].
    ///
    /// # Errors
    /// The port is not available.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, AgentError> {
        if !address.ip().is_loopback() {
            return self.listen_with_tokens(address);
        }
        let for_host = || router(&self.agent, &self.resources).layer(from_fn(reject_pages));
        self.open(address, self.for_host.get_or_init(for_host), |client| client.is_loopback())
    }

    /// Like [`Self::listen`], for callers that each send a token of Roster and act with its grants.
    ///
    /// # Errors
    /// The port is not available.
    pub fn listen_with_tokens(&self, address: SocketAddr) -> Result<SocketAddr, AgentError> {
        let for_tenants = || tenants::router(&self.agent, self.resources.clone());
        self.open(address, self.for_tenants.get_or_init(for_tenants), |_| true)
    }

    fn open(
        &self,
        address: SocketAddr,
        router: &Router,
        may_call: fn(IpAddr) -> bool,
    ) -> Result<SocketAddr, AgentError> {
        let failed = |source| AgentError::Listen { callers: "Consul's clients", address, source };
        let listener = roster_world::listen(address).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let router = router.clone();
        accept(&self.agent, listener, CONNECTIONS_MAX, move |socket, connection| {
            let router = router.clone();
            async move {
                if may_call(connection.client) {
                    serve_http(socket, connection, router).await;
                }
            }
        });
        Ok(address)
    }
}

fn router(agent: &Agent, Resources { turns, outbox }: &Resources) -> Router {
    let reads = reads::router(agent, turns.clone(), outbox.clone());
    let turns = turns.clone();
    let in_turn = from_fn(move |request: Request, next: Next| {
        let turns = turns.clone();
        async move {
            turns.take().await;
            next.run(request).await
        }
    });
    // The reports of TTL checks wait behind no other request.
    services::router(agent)
        .merge(views::router(agent))
        .merge(reads)
        .merge(relay::router(agent, outbox.clone()))
        .merge(catalog::router(agent))
        .merge(status::router(agent))
        .fallback(not_served)
        .layer(in_turn)
        .merge(services::reports(agent))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

async fn reject_pages(request: Request, next: Next) -> Response {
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
async fn not_served(method: Method, uri: Uri) -> Rejection {
    let instead = match Vec::from_iter(uri.path().split('/').skip(2).take(2))[..] {
        ["kv" | "txn", ..] => "has no key-value store; Roster's documents may serve instead",
        ["session", ..] => "has no sessions of Consul; Roster has locks and elections of its own",
        ["agent", "reload"] => "reads its files again on SIGHUP",
        ["agent", "leave"] => "deregisters its services and stops on SIGINT",
        ["agent", "maintenance"] => "leaves that to `roster host drain`",
        _ => "does not serve this",
    };
    let text = format!(
        "{method} {}: this is Roster's agent, not Consul, and it {instead}. See \
         /usr/share/doc/roster/docs/guides/from-consul.md\n",
        uri.path()
    );
    (StatusCode::INTERNAL_SERVER_ERROR, text)
}

fn bad_request(why: impl std::fmt::Display) -> Rejection {
    (StatusCode::BAD_REQUEST, format!("{why}\n"))
}

fn forbidden(why: impl std::fmt::Display) -> Rejection {
    (StatusCode::FORBIDDEN, format!("{why}\n"))
}

/// Returns the response for a call to the nodes that has failed. Consul's clients know 403 for every problem
/// with a token.
fn failed(why: Error) -> Rejection {
    match why {
        Error::Rejected(problem) if problem.status == 401 => forbidden(problem.detail),
        Error::Rejected(problem) if problem.status < 500 => {
            let status = StatusCode::from_u16(problem.status).unwrap_or(StatusCode::BAD_REQUEST);
            (status, format!("{}\n", problem.detail))
        }
        Error::Invalid(why) => bad_request(why),
        why => (StatusCode::INTERNAL_SERVER_ERROR, format!("no node of Roster answers: {why}\n")),
    }
}

/// Returns the name of a client's token, if the nodes check tokens, and its grants.
async fn identify(client: &Client) -> Result<(Option<String>, Grants), Error> {
    let WhoamiView { name, grants, .. } =
        client.send(Call::get("/v1/whoami".into())).await?.json()?;
    Ok((name, Grants(grants.iter().filter_map(|grant| grant.parse().ok()).collect())))
}

/// Runs a change in a task of its own, since a client that hangs up cancels its request.
async fn detached<T: Send + 'static>(
    agent: &Agent,
    change: impl Future<Output = Result<T, Rejection>> + Send + 'static,
) -> Result<T, Rejection> {
    let (response, responded) = oneshot::channel();
    agent.spawn(async move { drop(response.send(change.await)) });
    responded.await.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, "the agent stops\n".into()))?
}

/// Spring Cloud Consul registers again if the text is this one.
fn unknown(what: &str, id: &str) -> Rejection {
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
