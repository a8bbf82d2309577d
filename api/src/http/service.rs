//! The entry point for requests. Simple heartbeats take a fast path; all other requests go through
//! the router.
//!
//! Most requests are heartbeats, for which generic routing and parsing would cost more than
//! everything else. So heartbeats in their simplest form, without parameters and body, bypass the
//! router. All other requests, and invalid ones, go through the router, so that errors are reported
//! in one place.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::response::{IntoResponse, Response};
use axum::routing::future::RouteFuture;
use axum::{BoxError, Router};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http::header::{AUTHORIZATION, HOST};
use http::{Extensions, HeaderValue, Method, Request, Uri};
use http_body::Body;
use roster_registry::names::InstanceKey;
use tower::Service;

use crate::compat::foreign_paths::{EUREKA_PATHS, MACHINE};
use crate::http::access::{GivenSession, PREFIX};
use crate::http::budget::Resource;
use crate::http::conventions::{Conventions, ResponseFuture, RouteContext};
use crate::http::extract::ClientConnection;
use crate::http::in_flight::REQUEST_BYTES;
use crate::http::in_use::InUse;
use crate::options::{ApiOptions, Authentication};
use crate::registry::{Heartbeat, HeartbeatTarget, Registry};
use crate::routes::{self, heartbeats};
use crate::state::ApiState;

/// The service for the whole API. Clones share its state.
#[derive(Clone)]
pub struct ApiService {
    router: Router,
    state: Arc<ApiState>,
    of_instances: Arc<RouteContext>,
    of_sessions: Arc<RouteContext>,
    /// Per-connection data from [`Self::for_connection`], to be attached to requests: the
    /// [`ClientConnection`] and the [`InUse`] mark.
    extensions: Extensions,
}

type Responding = BoxFuture<'static, Result<Response, Infallible>>;

impl ApiService {
    pub(crate) fn new(registry: Arc<dyn Registry>, options: ApiOptions) -> Self {
        let conventions = Arc::new(Conventions::new(registry.clone(), options.traffic.clone()));
        let state = Arc::new(ApiState::new(registry, options));
        let routes = routes::router().with_state(state.clone());
        Self {
            of_instances: RouteContext::new(conventions.clone()),
            of_sessions: RouteContext::new(conventions.clone()),
            router: conventions.wrap(routes),
            state,
            extensions: Extensions::new(),
        }
    }

    /// Returns a clone of the service for one client connection. The clone attaches the client's
    /// address to requests, so that the event history can name it as the author of a change.
    #[must_use]
    pub fn for_connection(&self, connection: ClientConnection, in_use: InUse) -> Self {
        let mut service = self.clone();
        service.extensions.insert(connection);
        service.extensions.insert(in_use);
        service
    }

    /// Returns the context and the path template of the route that a fast-path heartbeat bypasses,
    /// so that metrics and logs still attribute the heartbeat to that route.
    fn bypassed_route(&self, target: &HeartbeatTarget) -> (&Arc<RouteContext>, &'static str) {
        match target {
            HeartbeatTarget::Instance { .. } | HeartbeatTarget::Observed { .. } => {
                (&self.of_instances, "/v1/apps/{app}/instances/{id}/heartbeat")
            }
            HeartbeatTarget::Session(_) => (&self.of_sessions, "/v1/sessions/{session}/heartbeat"),
        }
    }
}

impl<B> Service<Request<B>> for ApiService
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = Either<ResponseFuture<Responding>, RouteFuture<Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        // HTTP/2 requests have the host in their URI and no `Host` header. Add the header, because
        // the check against cross-site requests reads it.
        if self.state.options.authentication != Authentication::Required
            && let Some(host) = request.uri().authority()
            && !request.headers().contains_key(HOST)
            && let Ok(host) = HeaderValue::try_from(host.as_str())
        {
            request.headers_mut().insert(HOST, host);
        }
        if self.state.options.authentication != Authentication::Required
            && let Some(in_use) = self.extensions.get::<InUse>()
        {
            in_use.set();
        }
        let plain = plain_heartbeat(&request).and_then(|target| {
            let api = self.state.on_behalf_of(request.headers(), &self.extensions).ok()?;
            let target = match target {
                PlainTarget::Instance(key) => HeartbeatTarget::Instance { key, incarnation: None },
                PlainTarget::Session(given) => {
                    HeartbeatTarget::Session(api.registry.session_ids().check(given)?)
                }
            };
            let claim = api.registry.budget.claim(Resource::Upkeep, REQUEST_BYTES).ok()?;
            Some((target, api, claim))
        });
        let Some((target, api, claim)) = plain else {
            request.extensions_mut().extend(self.extensions.clone());
            take_token_from_path(&mut request);
            let uri =
                without_context_path(request.uri()).or_else(|| plain_eureka_path(request.uri()));
            if let Some(uri) = uri {
                *request.uri_mut() = uri;
            }
            return Either::Right(self.router.call(request));
        };
        let (route_context, template) = self.bypassed_route(&target);
        let active_request =
            route_context.begin(request.method(), request.headers(), Some(template));
        let renewal = async move {
            let answered = heartbeats::renew(&api, Heartbeat::of(target), false).await;
            drop(claim);
            Ok(answered.into_response())
        };
        Either::Left(active_request.respond_with(|| renewal.boxed()))
    }
}

/// Moves the token of a Sentinel heartbeat from the end of its path to the `Authorization` header.
/// Sentinel's clients cannot be configured to send headers, so users append the token to the path
/// (`csp.sentinel.heartbeat.api.path`).
fn take_token_from_path<B>(request: &mut Request<B>) {
    let Some((before, token)) = request.uri().path().rsplit_once('/') else { return };
    if !before.ends_with(MACHINE) || !token.starts_with(PREFIX) {
        return;
    }
    let header = HeaderValue::try_from(format!("Bearer {token}"));
    if let (Ok(header), Some(uri)) = (header, with_path(request.uri(), before)) {
        *request.uri_mut() = uri;
        request.headers_mut().insert(AUTHORIZATION, header);
    }
}

/// Strips the `v2/` and the trailing slash that some Eureka clients add to their paths. Returns
/// `None` if the URI is not one of Eureka's or has neither.
fn plain_eureka_path(uri: &Uri) -> Option<Uri> {
    let given = uri.path().strip_prefix(EUREKA_PATHS)?;
    let plain = given.strip_prefix("v2/").unwrap_or(given);
    let plain = plain.strip_suffix('/').unwrap_or(plain);
    (plain != given).then(|| with_path(uri, &format!("{EUREKA_PATHS}{plain}")))?
}

/// Returns a URI with another path and the same query.
fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{path}{query}").parse().ok()?);
    Uri::from_parts(parts).ok()
}

/// Strips any path prefix before [`MACHINE`] from the URI of a Sentinel heartbeat; returns `None`
/// if there is no prefix. Sentinel's clients send a prefix if they were configured for a dashboard
/// under a servlet context path (`csp.sentinel.heartbeat.api.path`).
fn without_context_path(uri: &Uri) -> Option<Uri> {
    let context = uri.path().strip_suffix(MACHINE)?;
    if context.is_empty() || uri.path().starts_with("/v1/") {
        return None;
    }
    with_path(uri, MACHINE)
}

/// The instance or session named in the path of a heartbeat that bypasses the router. The caller's
/// right to use the session is not checked yet.
enum PlainTarget {
    Instance(InstanceKey),
    Session(GivenSession),
}

/// Returns the instance or session to renew if the request is a heartbeat that can bypass the
/// router: one without query, body or percent-encoding. Returns `None` for all other requests.
fn plain_heartbeat<B: Body>(request: &Request<B>) -> Option<PlainTarget> {
    let path = request.uri().path().strip_prefix("/v1/")?.strip_suffix("/heartbeat")?;
    let is_plain = *request.method() == Method::PUT
        && request.uri().query().is_none()
        && request.body().is_end_stream();
    if !is_plain {
        return None;
    }
    if let Some(session) = path.strip_prefix("sessions/") {
        return Some(PlainTarget::Session(session.parse().ok()?));
    }
    let (app, rest) = path.strip_prefix("apps/")?.split_once('/')?;
    let id = rest.strip_prefix("instances/")?;
    if path.contains('%') || id.contains('/') {
        return None;
    }
    Some(PlainTarget::Instance(InstanceKey::new(app.parse().ok()?, id.parse().ok()?)))
}
