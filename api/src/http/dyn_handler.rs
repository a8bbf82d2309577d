//! A handler behind a trait object, which saves compile time.
//!
//! axum wraps a handler in about twenty generic types and functions. For each of them, the compiler
//! proves again that the handler's future is `Send`, which means checking every type in the
//! replicated state. With [`DynHandler`], it does so once per handler.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter};
use futures::future::BoxFuture;
use utoipa::openapi::HttpMethod;

type ResponseFuture = BoxFuture<'static, Response>;

/// A type-erased axum handler. `S` is the router's state.
#[derive(Clone)]
pub struct DynHandler<S>(Arc<dyn Fn(Request, S) -> ResponseFuture + Send + Sync>);

impl<S: Clone + Send + Sync + 'static> DynHandler<S> {
    /// Wraps an `async fn` whose arguments are extractors.
    pub fn new<Extractors>(handler: impl Handler<Extractors, S, Future = ResponseFuture>) -> Self {
        Self(Arc::new(move |request, state| handler.clone().call(request, state)))
    }

    /// Adds the handler to a router, under the path and methods of its `#[utoipa::path]`
    /// annotation.
    pub(crate) fn add_to<Description: utoipa::Path>(self, router: Router<S>) -> Router<S> {
        router.route(&Description::path(), self.on(Description::methods()))
    }

    fn on(self, methods: Vec<HttpMethod>) -> MethodRouter<S> {
        methods.into_iter().fold(MethodRouter::new(), |router, method| {
            let filter = match method {
                HttpMethod::Get => MethodFilter::GET,
                HttpMethod::Head => MethodFilter::HEAD,
                HttpMethod::Post => MethodFilter::POST,
                HttpMethod::Put => MethodFilter::PUT,
                HttpMethod::Patch => MethodFilter::PATCH,
                HttpMethod::Delete => MethodFilter::DELETE,
                HttpMethod::Options => MethodFilter::OPTIONS,
                HttpMethod::Trace => MethodFilter::TRACE,
            };
            router.on(filter, self.clone())
        })
    }
}

impl<S: Clone + 'static> Handler<Self, S> for DynHandler<S> {
    type Future = ResponseFuture;

    fn call(self, request: Request, state: S) -> ResponseFuture {
        self.0(request, state)
    }
}
