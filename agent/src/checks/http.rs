//! The HTTP check. Its text never has the body of the answer or the query of the URL, since all who
//! may read the app see it.

use std::fmt;

use bytes::Bytes;
use http::header::{CONNECTION, HOST, HeaderName, HeaderValue, USER_AGENT};
use http::{Request, Uri};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper_util::rt::TokioIo;

use super::transport::{Address, over};
use super::{Check, Outcome};

/// A longer body fails the check, so that an endless one costs little.
const BODY_BYTES_MAX: usize = 1 << 20;

pub(super) struct Probe {
    address: Address,
    request: Request<Full<Bytes>>,
    statuses: Vec<u16>,
    contains: Option<String>,
}

impl Probe {
    pub fn new(url: &str, check: &Check) -> Result<Self, String> {
        let wrong = || format!("{url:?} is not a URL that begins with http:// or https://");
        let uri: Uri = url.parse().map_err(|_| wrong())?;
        let (is_tls, usual_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(wrong()),
        };
        let authority = uri.authority().ok_or_else(wrong)?;
        if authority.as_str().contains('@') {
            return Err(
                "the URL of a check cannot have a password; send an Authorization header".into()
            );
        }
        let has_port = authority.as_str() != authority.host();
        let port = if has_port { authority.port_u16().ok_or_else(wrong)? } else { usual_port };
        if let Some(status) = check.status.iter().find(|status| !(200..600).contains(*status)) {
            return Err(format!("{status} is not the status of an answer"));
        }
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let mut request = Request::builder()
            .method(check.method.as_deref().unwrap_or("GET"))
            .uri(format!("{}{query}", uri.path()))
            .header(HOST, authority.as_str())
            .header(USER_AGENT, "Roster health check")
            .header(CONNECTION, "close")
            .body(Full::from(check.body.clone()))
            .map_err(|e| format!("the request of a check: {e}"))?;
        for (name, value) in &check.headers {
            let header = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
            let (name, value) =
                header.ok_or_else(|| format!("the header {name:?} is not valid"))?;
            request.headers_mut().insert(name, value);
        }
        let address = Address::new(authority.host(), port, is_tls, check)?;
        Ok(Self {
            address,
            request,
            statuses: check.status.clone(),
            contains: check.contains.clone(),
        })
    }

    pub async fn run(&self) -> Outcome {
        let stream = TokioIo::new(self.address.connect(&["http/1.1"]).await?);
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(stream).await.map_err(|e| e.to_string())?;
        over(connection, async {
            let response =
                sender.send_request(self.request.clone()).await.map_err(|e| e.to_string())?;
            let status = response.status();
            let is_expected = match &self.statuses[..] {
                [] => status.is_success(),
                statuses => statuses.contains(&status.as_u16()),
            };
            if !is_expected {
                let note =
                    if status.is_redirection() { "; redirects are not followed" } else { "" };
                return Err(format!("{status}{note}"));
            }
            let body = match Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await {
                Ok(body) => body.to_bytes(),
                Err(e) if e.is::<LengthLimitError>() => {
                    return Err(format!("{status}, but a body of more than 1 MiB"));
                }
                Err(e) => return Err(format!("{status}, but {e}")),
            };
            match &self.contains {
                Some(text) if !String::from_utf8_lossy(&body).contains(text) => {
                    Err(format!("{status}, but without {text:?}"))
                }
                Some(_) | None => Ok(status.to_string()),
            }
        })
        .await
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}{}", self.request.method(), self.address, self.request.uri().path())
    }
}
