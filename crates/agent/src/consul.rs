//! Consul's agent API, for applications on this host. The agent handles registrations, checks and
//! maintenance itself, serves reads from its cache or from the nodes, and forwards keys and sessions.
//! docs/guides/from-consul.md lists the differences from Consul.
//!
//! Requests to a loopback address use the agent's token. To keep web pages from using that token,
//! the agent rejects requests that a browser sends to such an address on behalf of a page. On any
//! other address, clients must send their own tokens (see `tenants`). The API never accepts checks
//! that run commands.

mod catalog;
mod grace;
mod keys;
mod reads;
mod rejection;
mod relay;
mod request;
mod routes;
mod services;
mod shared_reads;
mod tenants;
mod uploads;
mod views;

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use http::header::{HOST, ORIGIN};
use http::{HeaderMap, StatusCode};
use routes::{Resources, router};

use crate::agent::Agent;
use crate::checks::short;
use crate::connections::{ClientAddr, accept, serve_http};
use crate::diagnosis;
use crate::error::AgentError;

/// Maximum number of connections per port. Each blocking query occupies one connection, and
/// Prometheus has one for each app.
const CONNECTIONS_MAX: u64 = 16_384;

/// Serves Consul's API on any number of ports. Create at most one per agent.
pub struct Server {
    agent: Agent,
    resources: Resources,
    for_host: OnceLock<Router>,
    for_tenants: OnceLock<Router>,
}

impl Server {
    pub fn new(agent: &Agent) -> Self {
        Self {
            agent: agent.clone(),
            resources: Resources::new(),
            for_host: OnceLock::new(),
            for_tenants: OnceLock::new(),
        }
    }

    /// Serves the API on `address` until the agent stops, and returns the bound address. Port 0
    /// selects a free port. For a non-loopback address, this is the same as
    /// [`Self::listen_with_tokens`].
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, AgentError> {
        if !address.ip().is_loopback() {
            return self.listen_with_tokens(address);
        }
        let for_host = || {
            let router = router(&self.agent, &self.resources);
            diagnosis::router(&self.agent).merge(router).layer(from_fn(reject_pages))
        };
        self.open(address, self.for_host.get_or_init(for_host), |client| client.is_loopback())
    }

    /// Like [`Self::listen`], but each client must send a Roster token, and gets that token's
    /// grants.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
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
        let mut router = router.clone();
        // The log filter never changes, so the layer can be left out if it would log nothing.
        if tracing::enabled!(tracing::Level::DEBUG) {
            router = router.layer(from_fn(log_errors));
        }
        accept(
            self.agent.tasks(),
            self.agent.metrics(),
            listener,
            ("consul_connections", CONNECTIONS_MAX),
            move |socket, connection| {
                let router = router.clone();
                async move {
                    if may_call(connection.client) {
                        serve_http(socket, connection, router).await;
                    }
                }
            },
        );
        Ok(address)
    }
}

/// Logs each error response. The query string and the response body are omitted, because they may
/// contain secrets.
async fn log_errors(
    Extension(client): Extension<ClientAddr>,
    request: Request,
    next: Next,
) -> Response {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let response = next.run(request).await;
    let status = response.status();
    if status.is_client_error() || status.is_server_error() {
        tracing::debug!(
            method = short(method.as_str()),
            path = short(uri.path()),
            status = status.as_u16(),
            client = %client.0,
            "Consul request failed"
        );
    }
    response
}

async fn reject_pages(request: Request, next: Next) -> Response {
    match foreign_page(request.headers()) {
        Some(why) => (StatusCode::FORBIDDEN, why).into_response(),
        None => next.run(request).await,
    }
}

/// Returns a rejection message if the request appears to come from a web page. The agent serves no
/// pages itself. Host names other than `localhost` are rejected to prevent DNS rebinding.
fn foreign_page(headers: &HeaderMap) -> Option<&'static str> {
    if headers.contains_key(ORIGIN)
        || headers.get("sec-fetch-site").is_some_and(|site| site != "none")
    {
        return Some("the agent does not accept requests from web pages\n");
    }
    let host =
        headers.get(HOST)?.to_str().ok().and_then(|host| host.parse::<http::uri::Authority>().ok());
    let is_local = host.is_some_and(|host| {
        let name = host.host().trim_matches(['[', ']']);
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
    });
    (!is_local).then_some("the Host header must be localhost or an IP address\n")
}
