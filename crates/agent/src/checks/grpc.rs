//! The gRPC check: one call of `grpc.health.v1.Health/Check`. See
//! <https://github.com/grpc/grpc/blob/master/doc/health-checking.md>.

use std::fmt;

use bytes::Bytes;
use futures::FutureExt;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;

use super::definition::{Check, Outcome};
use super::explain::explain;
use super::resolver::Resolver;
use super::transport::{Address, over};
use crate::error::ValidationError;
use crate::grpc::{PREFIX_BYTES, framed};

/// Maximum length of the name of a gRPC service.
const SERVICE_BYTES_MAX: usize = 127;

const RESPONSE_BYTES_MAX: usize = 1024;

#[derive(Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Message)]
struct HealthCheckResponse {
    #[prost(enumeration = "ServingStatus", tag = "1")]
    status: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
enum ServingStatus {
    Unknown = 0,
    Serving = 1,
    NotServing = 2,
}

pub(super) struct Probe {
    address: Address,
    /// The gRPC service to check, or empty to check the whole server.
    service: String,
}

impl Probe {
    pub fn new(target: &str, check: &Check) -> Result<Self, ValidationError> {
        let (address, service) = target.split_once('/').unwrap_or((target, ""));
        if service.len() > SERVICE_BYTES_MAX {
            return Err(
                format!("a gRPC service name must not exceed {SERVICE_BYTES_MAX} bytes").into()
            );
        }
        Ok(Self { address: Address::parse(address, check)?, service: service.into() })
    }

    fn request(&self) -> http::Result<Request<Full<Bytes>>> {
        let body = framed(&HealthCheckRequest { service: self.service.clone() });
        let scheme = if self.address.is_tls() { "https" } else { "http" };
        Request::post(format!("{scheme}://{}/grpc.health.v1.Health/Check", self.address))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers")
            .body(body.into())
    }

    pub async fn run(&self, resolver: &Resolver) -> Outcome {
        let request = self.request().map_err(|e| e.to_string())?;
        let stream = TokioIo::new(self.address.connect(resolver, &["h2"]).await?);
        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
        // Without the boxes, the compiler cannot prove that this function's future is `Send`.
        let (mut sender, connection) =
            handshake.boxed().await.map_err(|e| self.address.explain(&e))?;
        over(connection.boxed(), async {
            let response =
                sender.send_request(request).await.map_err(|e| self.address.explain(&e))?;
            let (head, body) = response.into_parts();
            let body =
                Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|e| explain(&*e))?;
            // A trailers-only response carries its status in the headers.
            call_status(body.trailers().unwrap_or(&head.headers))?;
            let body = body.to_bytes();
            let response = first_message(&body).and_then(|it| HealthCheckResponse::decode(it).ok());
            match response.unwrap_or_default().status() {
                ServingStatus::Serving => Ok("SERVING".to_owned().into()),
                ServingStatus::NotServing => Err("NOT_SERVING".into()),
                ServingStatus::Unknown => Err("UNKNOWN".into()),
            }
        })
        .await
    }
}

/// Returns the first message in `body`, without its prefix. Any bytes after it are ignored.
fn first_message(body: &[u8]) -> Option<&[u8]> {
    let ([_, length @ ..], rest) = body.split_first_chunk::<PREFIX_BYTES>()?;
    rest.get(..u32::from_be_bytes(*length) as usize)
}

fn call_status(trailers: &HeaderMap) -> Result<(), String> {
    match trailers.get("grpc-status").and_then(|status| status.to_str().ok()) {
        Some("0") => Ok(()),
        Some("5") => Err("the server does not know this service".into()),
        Some("12") => Err("the server has no health service".into()),
        Some(status) => Err(format!("status {status}")),
        None => Err("the response is not gRPC".into()),
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.service)
    }
}
