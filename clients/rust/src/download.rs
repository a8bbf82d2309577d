//! Streaming of response bodies of any size.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::timeout;

use crate::connections::{Response, next_chunk};
use crate::error::{Error, Outcome, broken_connection};
use crate::{Call, Client};

/// A response body that is read chunk by chunk.
#[derive(Debug)]
pub struct Download {
    response: Response,
    endpoint: String,
    idle_timeout: Duration,
}

impl Client {
    /// Sends a GET to one node and returns the response body as a stream. Does not fail over to
    /// other nodes.
    ///
    /// # Errors
    /// See [`Client::send`].
    pub fn download(&self, path: String) -> BoxFuture<'_, Result<Download, Error>> {
        Box::pin(async move {
            let at = self.endpoints.current();
            let response =
                self.open_within(self.options.call_timeout, at, &Call::get(path)).await?;
            let endpoint = self.endpoints.get(at).to_string();
            Ok(Download { response, endpoint, idle_timeout: self.options.idle_timeout })
        })
    }
}

impl Download {
    /// Returns the next chunk of the body, or `None` at the end.
    ///
    /// # Errors
    /// The connection broke, or the node sent nothing for `Options::idle_timeout`.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let broken = |detail: String| Error::NoResponse {
            is_closed: false,
            endpoint: self.endpoint.clone(),
            detail,
            outcome: Outcome::Nothing,
        };
        match timeout(self.idle_timeout, next_chunk(&mut self.response)).await {
            Ok(piece) => piece.map_err(|e| broken(broken_connection(&e))),
            Err(_) => {
                let span = humantime::format_duration(self.idle_timeout);
                Err(broken(format!("the node sent nothing for {span}")))
            }
        }
    }
}
