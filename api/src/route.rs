//! Route tables, and the router that serves them.
//!
//! A table stores each handler as a boxed function, so that axum's routing and the middleware are
//! compiled once instead of once per handler.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, any_service};
use futures::future::BoxFuture;
use http::Method;
use tower::service_fn;

use crate::error::ApiError;
use crate::http::class::{Class, TokenReader};
use crate::http::conventions::{self, Conventions};
use crate::state::{Api, ApiState};

/// Builds [`Routes`] from lines like `PUT "/v1/path" => handler [is_priority];`. The words in
/// brackets are the flags of the route's [`Class`]. The method `ANY` matches all methods.
#[macro_export]
macro_rules! routes_table {
    (@method ANY) => { None };
    (@method $method:ident) => { Some(::http::Method::$method) };
    ($($method:ident $path:literal => $handler:ident $([$($flag:ident),+])?;)+) => {{
        let mut routes = $crate::route::Routes::default();
        $(
            let class = $crate::http::class::Class { $($($flag: true,)+)? ..Default::default() };
            routes.add($crate::route::routes!(@method $method), $path, class, $handler);
        )+
        #[cfg(feature = "openapi")]
        {
            #[derive(::utoipa::OpenApi)]
            #[openapi(paths($($handler),+))]
            struct Operations;
            routes.descriptions.push(<Operations as ::utoipa::OpenApi>::openapi);
        }
        routes
    }};
}

pub use routes_table as routes;

/// An async function whose arguments are extractors.
pub trait Handler<T>:
    axum::handler::Handler<T, Arc<ApiState>, Future = BoxFuture<'static, Response>>
{
}

impl<T, H> Handler<T> for H where
    H: axum::handler::Handler<T, Arc<ApiState>, Future = BoxFuture<'static, Response>>
{
}

type BoxedHandler = dyn Fn(Request, Arc<ApiState>) -> BoxFuture<'static, Response> + Send + Sync;

/// A handler, together with the flags that tell the middleware how to treat its requests.
struct Endpoint {
    class: Class,
    handler: Box<BoxedHandler>,
}

impl Endpoint {
    fn new<T>(class: Class, handler: impl Handler<T>) -> Self {
        let handler = move |request, state| handler.clone().call(request, state);
        Self { class, handler: Box::new(handler) }
    }
}

struct Route {
    /// The method to match, or `None` for all methods.
    method: Option<Method>,
    path: &'static str,
    endpoint: Endpoint,
}

/// A handler for paths that match no route. The predicate `covers` selects the paths that it
/// handles.
struct Fallback {
    covers: fn(&str) -> bool,
    endpoint: Endpoint,
}

/// A route table, built with [`routes!`].
#[derive(Default)]
pub struct Routes {
    routes: Vec<Route>,
    fallbacks: Vec<Fallback>,
    /// Functions that generate the OpenAPI descriptions of these routes.
    #[cfg(feature = "openapi")]
    pub descriptions: Vec<fn() -> utoipa::openapi::OpenApi>,
}

impl Routes {
    /// Adds a route. [`routes!`] calls this for each of its lines.
    pub fn add<T>(
        &mut self,
        method: Option<Method>,
        path: &'static str,
        class: Class,
        handler: impl Handler<T>,
    ) {
        self.routes.push(Route { method, path, endpoint: Endpoint::new(class, handler) });
    }

    /// Adds a fallback `handler`, which rejects requests that match no route. It applies only to
    /// paths for which the predicate `covers` returns true.
    #[must_use]
    pub fn or_else<T>(mut self, covers: fn(&str) -> bool, handler: impl Handler<T>) -> Self {
        let endpoint = Endpoint::new(Class::default(), handler);
        self.fallbacks.push(Fallback { covers, endpoint });
        self
    }

    /// Sets [`Class::token`] for the whole table.
    #[must_use]
    pub fn reading_tokens(mut self, token: TokenReader) -> Self {
        let routes = self.routes.iter_mut().map(|route| &mut route.endpoint);
        for endpoint in routes.chain(self.fallbacks.iter_mut().map(|it| &mut it.endpoint)) {
            endpoint.class.token = Some(token);
        }
        self
    }

    /// Returns the method and the path of each route. `None` stands for all methods.
    pub fn operations(&self) -> impl Iterator<Item = (Option<&Method>, &'static str)> {
        self.routes.iter().map(|route| (route.method.as_ref(), route.path))
    }

    /// Builds the router that serves these routes through the common middleware.
    pub(crate) fn into_router(self, state: ApiState, conventions: Conventions) -> Router {
        let state = Arc::new(state);
        let conventions = Arc::new(conventions);
        let served = |endpoint| {
            Arc::new(Served { endpoint, state: state.clone(), conventions: conventions.clone() })
        };
        let service = |endpoint| {
            let served = served(endpoint);
            service_fn(move |request| served.clone().respond(request))
        };
        let mut of_path = BTreeMap::new();
        for Route { method, path, endpoint } in self.routes {
            let methods = match method {
                None => any_service(service(endpoint)),
                Some(method) => {
                    let methods = of_path.remove(path).unwrap_or_else(|| {
                        let class = Class { token: endpoint.class.token, ..Class::default() };
                        let rejection = service(Endpoint::new(class, unknown_method));
                        MethodRouter::new().fallback_service(rejection)
                    });
                    let method = MethodFilter::try_from(method).expect("a standard method");
                    methods.on_service(method, service(endpoint))
                }
            };
            of_path.insert(path, methods);
        }
        let unknown = served(Endpoint::new(Class::default(), unknown_path));
        let fallbacks: Arc<[_]> =
            self.fallbacks.into_iter().map(|it| (it.covers, served(it.endpoint))).collect();
        let router = Router::new().fallback_service(service_fn(move |request: Request| {
            let found = fallbacks.iter().find(|(covers, _)| covers(request.uri().path()));
            found.map_or(&unknown, |(_, served)| served).clone().respond(request)
        }));
        of_path.into_iter().fold(router, |router, (path, methods)| router.route(path, methods))
    }
}

impl FromIterator<Self> for Routes {
    fn from_iter<I: IntoIterator<Item = Self>>(tables: I) -> Self {
        let mut all = Self::default();
        for table in tables {
            all.routes.extend(table.routes);
            all.fallbacks.extend(table.fallbacks);
            #[cfg(feature = "openapi")]
            all.descriptions.extend(table.descriptions);
        }
        all
    }
}

/// An endpoint together with the shared state and middleware needed to serve it.
struct Served {
    endpoint: Endpoint,
    state: Arc<ApiState>,
    conventions: Arc<Conventions>,
}

impl Served {
    async fn respond(self: Arc<Self>, request: Request) -> Result<Response, Infallible> {
        let handler = |request| (self.endpoint.handler)(request, self.state.clone());
        Ok(conventions::apply(&self.conventions, self.endpoint.class, request, handler).await)
    }
}

/// Handles requests for a path that no route matches. Callers without a valid token get 401, as on
/// all other paths.
async fn unknown_path(_: Api) -> ApiError {
    ApiError::unknown_route()
}

/// Responds with 405 to a method that the path does not support. The `Api` extractor checks the
/// token first.
async fn unknown_method(_: Api) -> ApiError {
    ApiError::method_not_allowed()
}
