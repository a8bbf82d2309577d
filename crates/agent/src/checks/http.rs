//! The HTTP check. Its text never has the body of the response, or the password or the query of the
//! URL, since all who may read the app see it.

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

use super::transport::{Address, over, without_password};
use super::{Check, Outcome, Resolver};

/// Reading ends after this much of a body, so that an endless one costs little.
const BODY_MIB_MAX: usize = 4;

const HEADERS_MAX: usize = 1000;
const REDIRECTS_MAX: usize = 10;

/// As in Consul. A server that can answer in several formats then picks the same one.
const ACCEPTED: &str = "text/plain, text/*, */*";

/// What [`Url`] leaves in a path, and Consul escapes.
const ESCAPED_IN_PATH: &AsciiSet = &CONTROLS.add(b'|').add(b'^');

pub(super) struct Probe {
    url: Url,
    address: Address,
    request: Request<Full<Bytes>>,
    check: Check,
}

enum Step {
    Passed(String),
    Redirect(Box<Probe>),
}

impl Probe {
    pub fn new(text: &str, check: &Check) -> Result<Self, String> {
        let url = match Url::parse(text) {
            Err(ParseError::EmptyHost) => Url::parse(&text.replacen("://:", "://localhost:", 1)),
            parsed => parsed,
        };
        let shown = without_password(text);
        let url = match url {
            Ok(url) if is_http(&url) => url,
            Ok(_) | Err(ParseError::RelativeUrlWithoutBase) => {
                return Err(format!("{shown:?} is not a URL that begins with http:// or https://"));
            }
            Err(why) if text.contains('@') => {
                return Err(format!(
                    "{shown:?} is not a URL: {why}; in a password, write / ? # as %2F %3F %23"
                ));
            }
            Err(why) => return Err(format!("{shown:?} is not a URL: {why}")),
        };
        if let Some(status) = check.status.iter().find(|status| !(200..600).contains(*status)) {
            return Err(format!("{status} is not the status of a response"));
        }
        Self::of(url, check.clone())
    }

    fn of(url: Url, check: Check) -> Result<Self, String> {
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        let address = Address::new(host, port, url.scheme() == "https", &check)?;
        Ok(Self { request: request(&url, &check)?, url, address, check })
    }

    /// Keeps `if_late` at what counts if the time runs out.
    pub async fn run(&self, resolver: &Resolver, if_late: &mut Outcome) -> Outcome {
        let mut redirected: Option<Box<Self>> = None;
        for _ in 0..=REDIRECTS_MAX {
            let label = |text| match &redirected {
                Some(probe) => format!("redirected to {}: {text}", probe.place()),
                None => text,
            };
            match redirected
                .as_deref()
                .unwrap_or(self)
                .ask(resolver, if_late)
                .await
                .map_err(label)?
            {
                Step::Passed(text) => return Ok(label(text)),
                Step::Redirect(next) => redirected = Some(next),
            }
        }
        Err(format!("more than {REDIRECTS_MAX} redirects"))
    }

    async fn ask(&self, resolver: &Resolver, if_late: &mut Outcome) -> Result<Step, String> {
        let stream = TokioIo::new(writing_first(self.address.connect(resolver, &[]).await?));
        // Servers of a few lines mind the case of a header's name, and are careless with their own.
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
                _ => Err(status.to_string()),
            };
        }
        let mut body = Body { incoming, bytes_left: BODY_MIB_MAX << 20 };
        if let Some(text) = self.check.contains.as_deref().filter(|text| !text.is_empty()) {
            let lacking = format!("{status}, but without {text:?}");
            *if_late = Err(format!("{lacking} until the timeout"));
            if !body.has(text).await {
                let is_cut = body.bytes_left == 0;
                return Err(if is_cut {
                    format!("{lacking} in its first {BODY_MIB_MAX} MiB")
                } else {
                    lacking
                });
            }
        }
        *if_late = Ok(status.to_string());
        // A server logs an error if its client leaves early.
        while body.next().await.is_some() {}
        Ok(Step::Passed(status.to_string()))
    }

    /// Returns the request that follows a redirect, without the secrets that are not for its target.
    fn redirected(&self, status: StatusCode, location: &HeaderValue) -> Result<Self, String> {
        if !self.check.follow_redirects {
            return Err("follow_redirects is off".into());
        }
        let url = self.url.join(&String::from_utf8_lossy(location.as_bytes()));
        let url = url.ok().filter(is_http).ok_or("its Location is not a URL of HTTP")?;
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
            (check.cert_file, check.key_file, check.tls_server_name) = (None, None, None);
        }
        Self::of(url, check)
    }

    /// Returns `HOST:PORT/PATH`, unless those may be parts of a password with an unescaped `/`.
    fn place(&self) -> String {
        if self.url[Position::BeforePath..].contains('@') {
            return "a URL with @ after its host".into();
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
    let mut request = request.map_err(|e| format!("the request of a check: {e}"))?;
    if check.headers.len() > HEADERS_MAX {
        return Err(format!("a check may have {HEADERS_MAX} headers"));
    }
    for (name, value) in &check.headers {
        let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
        let (name, value) = header.ok_or_else(|| format!("the header {name:?} is not valid"))?;
        if ![CONTENT_LENGTH, TRANSFER_ENCODING].contains(&name) {
            request.headers_mut().insert(name, value);
        }
    }
    // hyper sends no length for an empty body, and some servers answer that with 411.
    if [Method::POST, Method::PUT, Method::PATCH].contains(request.method()) {
        request.headers_mut().insert(CONTENT_LENGTH, check.body.len().into());
    }
    Ok(request)
}

/// Reads nothing before the first write. A server such as `nc -l` answers before it is asked, which
/// hyper would take for an error.
fn writing_first(stream: impl AsyncRead + AsyncWrite) -> impl AsyncRead + AsyncWrite {
    let (reader, writer) = split(stream);
    // The gate has no bytes, and ends when its other side is dropped.
    let (gate, other_side) = duplex(1);
    let mut other_side = Some(other_side);
    join(gate.chain(reader), InspectWriter::new(writer, move |_| drop(other_side.take())))
}

/// The body of a response, up to [`BODY_MIB_MAX`].
struct Body {
    incoming: Incoming,
    bytes_left: usize,
}

impl Body {
    /// An error counts as the end: many servers close TLS without notice.
    async fn next(&mut self) -> Option<Bytes> {
        if self.bytes_left == 0 {
            return None;
        }
        let mut part = self.incoming.frame().await?.ok()?.into_data().ok()?;
        part.truncate(self.bytes_left);
        self.bytes_left -= part.len();
        Some(part)
    }

    async fn has(&mut self, text: &str) -> bool {
        let mut window = Vec::new();
        while let Some(part) = self.next().await {
            window.drain(..window.len().saturating_sub(text.len()));
            window.extend_from_slice(&part);
            if String::from_utf8_lossy(&window).contains(text) {
                return true;
            }
        }
        false
    }
}
