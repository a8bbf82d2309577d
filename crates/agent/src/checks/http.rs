//! The HTTP check. Its output is visible to everyone who may read the app, so it never includes the
//! response body or the URL's password or query string.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderName, HeaderValue,
    LOCATION, TRANSFER_ENCODING, USER_AGENT,
};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, duplex, join, split};
use tokio_util::io::InspectWriter;
use url::{ParseError, Position, Url};

use super::definition::{Check, Outcome, Pass};
use super::resolver::Resolver;
use super::transport::{Address, over, redact};
use crate::error::ValidationError;

/// Maximum amount of a response body to read, in MiB. This bounds the cost of an endless body.
const BODY_MIB_MAX: usize = 4;

const HEADERS_MAX: usize = 1000;
const REDIRECTS_MAX: usize = 10;

/// The value of the `Accept` header. Consul sends the same value, so a server that supports several
/// formats responds to Roster and to Consul in the same format.
const ACCEPTED: &str = "text/plain, text/*, */*";

/// Characters that Consul escapes in a URL path but [`Url`] does not.
const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS.add(b'|').add(b'^');

pub(super) struct Probe {
    url: Url,
    address: Address,
    request: Request<Full<Bytes>>,
    check: Check,
}

enum Step {
    Passed(Pass),
    Redirect(Box<Probe>),
}

impl Probe {
    pub fn new(input: &str, check: &Check) -> Result<Self, ValidationError> {
        let url = match Url::parse(input) {
            Err(ParseError::EmptyHost) => Url::parse(&input.replacen("://:", "://localhost:", 1)),
            parsed => parsed,
        };
        let shown = redact(input);
        let url = match url {
            Ok(url) if is_http(&url) => url,
            Ok(_) | Err(ParseError::RelativeUrlWithoutBase) => {
                return Err(
                    format!("{shown:?} is not a URL that begins with http:// or https://").into()
                );
            }
            Err(why) if input.contains('@') => {
                return Err(format!(
                    "{shown:?} is not a URL: {why}; in a password, write / ? # as %2F %3F %23"
                )
                .into());
            }
            Err(why) => return Err(format!("{shown:?} is not a URL: {why}").into()),
        };
        if let Some(status) = check.status.iter().find(|status| !(200..600).contains(*status)) {
            return Err(format!("{status} is not a valid HTTP response status").into());
        }
        Self::of(url, check.clone())
    }

    fn of(url: Url, check: Check) -> Result<Self, ValidationError> {
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        let address = Address::new(host, port, url.scheme() == "https", &check)?;
        Ok(Self { request: request(&url, &check)?, url, address, check })
    }

    /// Runs the check, following redirects. As it progresses, it updates `if_late` with the outcome
    /// to report if the check times out.
    pub async fn run(&self, resolver: &Resolver, if_late: &mut Outcome) -> Outcome {
        let mut redirected: Option<Box<Self>> = None;
        for _ in 0..=REDIRECTS_MAX {
            let label = |message| match &redirected {
                Some(probe) => format!("redirected to {}: {message}", probe.place()),
                None => message,
            };
            match redirected
                .as_deref()
                .unwrap_or(self)
                .send(resolver, if_late)
                .await
                .map_err(label)?
            {
                Step::Passed(pass) => return Ok(pass.map(label)),
                Step::Redirect(next) => redirected = Some(next),
            }
        }
        Err(format!("more than {REDIRECTS_MAX} redirects"))
    }

    async fn send(&self, resolver: &Resolver, if_late: &mut Outcome) -> Result<Step, String> {
        let stream = TokioIo::new(writing_first(self.address.connect(resolver, &[]).await?));
        // Minimal servers often expect title-case header names and send sloppy headers themselves.
        let handshake = http1::Builder::new()
            .title_case_headers(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true)
            .ignore_invalid_headers_in_responses(true)
            .max_headers(HEADERS_MAX)
            .handshake(stream);
        let (mut sender, connection) = handshake.await.map_err(|e| self.address.explain(&e))?;
        over(connection, async {
            let response = sender.send_request(self.request.clone()).await;
            self.judge(response.map_err(|e| self.address.explain(&e))?, if_late).await
        })
        .await
    }

    async fn judge(
        &self,
        response: Response<Incoming>,
        if_late: &mut Outcome,
    ) -> Result<Step, String> {
        let (head, incoming) = response.into_parts();
        let status = head.status;
        let is_expected = match &self.check.status[..] {
            [] => status.is_success(),
            statuses => statuses.contains(&status.as_u16()),
        };
        if !is_expected {
            return match (status.as_u16(), head.headers.get(LOCATION)) {
                (301..=303 | 307 | 308, Some(location)) => {
                    let next = self.redirected(status, location);
                    Ok(Step::Redirect(next.map_err(|why| format!("{status}, but {why}"))?.into()))
                }
                (429, _) if self.check.warnings => {
                    Ok(Step::Passed(Pass::warning(status.to_string())))
                }
                _ => Err(status.to_string()),
            };
        }
        let mut body = Body { incoming, bytes_left: BODY_MIB_MAX << 20 };
        if let Some(needle) = self.check.contains.as_deref().filter(|needle| !needle.is_empty()) {
            let mismatch = format!("{status}, but without {needle:?}");
            *if_late = Err(format!("{mismatch} until the timeout"));
            if !body.contains(needle).await {
                let is_cut = body.bytes_left == 0;
                return Err(if is_cut {
                    format!("{mismatch} in the first {BODY_MIB_MAX} MiB of the response body")
                } else {
                    mismatch
                });
            }
        }
        *if_late = Ok(status.to_string().into());
        // Read the rest of the body, because servers log an error if the client disconnects early.
        while body.next().await.is_some() {}
        Ok(Step::Passed(status.to_string().into()))
    }

    /// Builds the request that follows a redirect. Credentials are removed if the redirect leads to
    /// another origin or host.
    fn redirected(&self, status: StatusCode, location: &HeaderValue) -> Result<Self, String> {
        if !self.check.follow_redirects {
            return Err("follow_redirects is off".into());
        }
        let url = self.url.join(&String::from_utf8_lossy(location.as_bytes()));
        let url = url.ok().filter(is_http).ok_or("the Location header is not an HTTP URL")?;
        let mut check = self.check.clone();
        if status <= StatusCode::SEE_OTHER {
            check.method.take_if(|method| method != "HEAD");
            check.body.clear();
        }
        if url.origin() != self.url.origin() {
            let of_origin = [HOST, AUTHORIZATION, COOKIE];
            check.headers.retain(|name, _| !of_origin.iter().any(|it| it == name.as_str()));
        }
        if url.host() != self.url.host() {
            check.headers.clear();
            check.body.clear();
            check.cert_file = None;
            check.key_file = None;
            check.tls_server_name = None;
        }
        Self::of(url, check).map_err(|error| error.message)
    }

    /// Returns `HOST:PORT/PATH` for display, or a placeholder if the URL has an `@` after the host.
    /// Such a URL may contain a password with an unescaped `/`, so displaying it could leak part of
    /// the password.
    fn place(&self) -> String {
        if self.url[Position::BeforePath..].contains('@') {
            return "<URL hidden: an @ after the host may indicate a password>".into();
        }
        format!("{}{}", self.address, self.url.path())
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.request.method(), self.place())
    }
}

fn is_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
}

fn request(url: &Url, check: &Check) -> Result<Request<Full<Bytes>>, String> {
    let path = utf8_percent_encode(url.path(), ESCAPED_IN_PATH);
    let mut request = Request::builder()
        .method(check.method.as_deref().unwrap_or("GET"))
        .uri(format!("{path}{}", &url[Position::AfterPath..Position::AfterQuery]))
        .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(USER_AGENT, "Roster health check")
        .header(ACCEPT, ACCEPTED)
        .header(CONNECTION, "close");
    if !url.username().is_empty() || url.password().is_some() {
        let pair = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let pair = BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(&pair)));
        request = request.header(AUTHORIZATION, format!("Basic {pair}"));
    }
    let request = request.body(Full::from(check.body.clone()));
    let mut request =
        request.map_err(|e| format!("cannot build the request for this check: {e}"))?;
    if check.headers.len() > HEADERS_MAX {
        return Err(format!("a check may have at most {HEADERS_MAX} headers"));
    }
    for (name, value) in &check.headers {
        let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
        let (name, value) = header.ok_or_else(|| format!("the header {name:?} is not valid"))?;
        if ![CONTENT_LENGTH, TRANSFER_ENCODING].contains(&name) {
            request.headers_mut().insert(name, value);
        }
    }
    // hyper omits Content-Length for an empty body, which some servers reject with 411.
    if [Method::POST, Method::PUT, Method::PATCH].contains(request.method()) {
        request.headers_mut().insert(CONTENT_LENGTH, check.body.len().into());
    }
    Ok(request)
}

/// Wraps a stream so that reads are held back until the first write. A server such as `nc -l`
/// responds before it receives the request, which hyper would treat as an error.
fn writing_first(stream: impl AsyncRead + AsyncWrite) -> impl AsyncRead + AsyncWrite {
    let (reader, writer) = split(stream);
    // The gate yields no bytes, and reaches EOF when its other side is dropped.
    let (gate, other_side) = duplex(1);
    let mut other_side = Some(other_side);
    join(gate.chain(reader), InspectWriter::new(writer, move |_| drop(other_side.take())))
}

/// A response body, truncated to [`BODY_MIB_MAX`] MiB.
struct Body {
    incoming: Incoming,
    bytes_left: usize,
}

impl Body {
    /// Returns the next chunk of the body. An error is treated as the end of the body, because many
    /// servers close TLS connections without a `close_notify`.
    async fn next(&mut self) -> Option<Bytes> {
        if self.bytes_left == 0 {
            return None;
        }
        let mut part = self.incoming.frame().await?.ok()?.into_data().ok()?;
        part.truncate(self.bytes_left);
        self.bytes_left -= part.len();
        Some(part)
    }

    async fn contains(&mut self, needle: &str) -> bool {
        let mut window = Vec::new();
        while let Some(part) = self.next().await {
            window.drain(..window.len().saturating_sub(needle.len()));
            window.extend_from_slice(&part);
            if String::from_utf8_lossy(&window).contains(needle) {
                return true;
            }
        }
        false
    }
}
