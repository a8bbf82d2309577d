//! The gRPC check: one call of `grpc.health.v1.Health/Check`. Its two messages have one field each,
//! so they are encoded here. See <https://github.com/grpc/grpc/blob/master/doc/health-checking.md>.

use std::fmt;

use bytes::Bytes;
use futures::FutureExt;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::transport::{Address, explain, over};
use super::{Check, Outcome, Resolver};

/// The length of a longer name would take more than one byte in the request.
const SERVICE_BYTES_MAX: u8 = 127;

const RESPONSE_BYTES_MAX: usize = 1024;

/// Protobuf's tags of field 1, as a text and as a number.
const TEXT_FIELD: u8 = 0x0a;
const NUMBER_FIELD: u8 = 0x08;

pub(super) struct Probe {
    address: Address,
    /// Empty for the server as a whole.
    service: String,
}

impl Probe {
    pub fn new(target: &str, check: &Check) -> Result<Self, String> {
        let (address, service) = target.split_once('/').unwrap_or((target, ""));
        if service.len() > SERVICE_BYTES_MAX.into() {
            return Err(format!("the name of a gRPC service may have {SERVICE_BYTES_MAX} bytes"));
        }
        Ok(Self { address: Address::parse(address, check)?, service: service.into() })
    }

    fn request(&self) -> http::Result<Request<Full<Bytes>>> {
        let length = self.service.len() as u8;
        // A byte for "not compressed" and four for the length precede the message.
        let body =
            [&[0, 0, 0, 0, length + 2, TEXT_FIELD, length], self.service.as_bytes()].concat();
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
            // A response without a message has its status among the headers.
            call_status(body.trailers().unwrap_or(&head.headers))?;
            match body.to_bytes().get(5..) {
                Some([NUMBER_FIELD, 1, ..]) => Ok("SERVING".into()),
                Some([NUMBER_FIELD, 2, ..]) => Err("NOT_SERVING".into()),
                _ => Err("UNKNOWN".into()),
            }
        })
        .await
    }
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
