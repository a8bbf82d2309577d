//! Sends the test client's requests over the simulated network, which reqwest cannot use.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use reqwest::{Body, Request, Response};
use roster_world::Socket;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::client::{CallError, Problem};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// One connection pool per address. A single shared pool would close connections in hash map order,
/// which is not deterministic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Connections(Arc<Mutex<BTreeMap<String, Client<Connector, Body>>>>);

impl Connections {
    /// Sends a request. The request's timeout only applies until the response headers arrive.
    pub async fn send(&self, request: Request) -> Result<Response, CallError> {
        let limit = *request.timeout().expect("every request has one");
        let new =
            || Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(Connector);
        let client =
            self.0.lock().entry(request.url().authority().into()).or_insert_with(new).clone();
        match timeout(limit, client.request(request.try_into().expect("a request"))).await {
            Ok(Ok(response)) => Ok(response.map(Body::wrap).into()),
            Ok(Err(e)) if e.is_connect() => {
                Err(CallError::NotApplied(Problem::without_response("broken", e)))
            }
            Ok(Err(e)) => Err(CallError::Unknown(Problem::without_response("broken", e))),
            Err(late) => Err(CallError::Unknown(Problem::without_response("no-response", late))),
        }
    }
}

#[derive(Clone, Debug)]
struct Connector;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl Stream for Box<dyn Socket> {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let address = uri.authority().and_then(|it| it.as_str().parse().ok()).expect("an address");
        Box::pin(async move {
            let socket = roster_world::connect(&[address], CONNECT_TIMEOUT).await?;
            Ok(TokioIo::new(Box::new(socket) as Box<dyn Stream>))
        })
    }
}
