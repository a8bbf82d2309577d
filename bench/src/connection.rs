//! A small HTTP client with one connection and no pool. A request takes 16 µs of CPU time, compared
//! with 36 µs in reqwest. That leaves more of the machine to the servers being measured.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use http::{Method, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use roster_cli::connection::Connection as ClusterConnection;
use roster_client::{Error, Token, tls_config};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::ServerName;

#[derive(Clone)]
pub struct Request {
    method: Method,
    path: String,
    /// The `Content-Type` header, which is omitted if empty.
    content_type: &'static str,
    body: Bytes,
}

impl Request {
    /// Creates a request without a body.
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), content_type: "", body: Bytes::new() }
    }

    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path)
    }

    /// Sets a body of JSON text.
    pub fn json(self, body: impl Into<Bytes>) -> Self {
        Self { content_type: "application/json", body: body.into(), ..self }
    }
}

pub struct Answer {
    pub body: Bytes,
    pub status: StatusCode,
}

impl Answer {
    /// Parses the body as JSON. Errors include the status and the body.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, String> {
        serde_json::from_slice(&self.body).map_err(|e| format!("{e} in {self}"))
    }

    /// Returns an error for any status other than success.
    pub fn ok(self) -> Result<Self, String> {
        if self.status.is_success() { Ok(self) } else { Err(self.to_string()) }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.status, String::from_utf8_lossy(&self.body))
    }
}

/// A node's API, with the TLS settings and the token for requests to it.
#[derive(Clone)]
pub struct Endpoint {
    /// HOST:PORT
    host: String,
    tls: Option<TlsConnector>,
    /// The `Authorization` header.
    token: Option<HeaderValue>,
}

impl Endpoint {
    /// Returns an endpoint for each address of `cluster`.
    pub fn all_of(cluster: &ClusterConnection) -> Result<Vec<Self>, Error> {
        let mut tls = None;
        if cluster.endpoints.starts_with("https://") {
            let mut config = tls_config(cluster.ca_file.as_deref())?;
            // Each connection stands for a client of its own, which has no session to resume.
            config.resumption = Resumption::disabled();
            tls = Some(TlsConnector::from(Arc::new(config)));
        }
        let token = cluster.token.as_ref().map(Token::header).transpose()?;
        let endpoint = |address: String| {
            let host = address.split_once("://").map_or(address.as_str(), |(_, host)| host);
            Self { host: host.trim_end_matches('/').into(), tls: tls.clone(), token: token.clone() }
        };
        Ok(cluster.nodes().into_iter().map(endpoint).collect())
    }

    pub fn host(&self) -> &str {
        &self.host
    }

    pub async fn connect(&self) -> Result<Connection, String> {
        let host = self.host();
        let error_text = |e: &dyn fmt::Display| format!("{host}: {e}");
        let stream = TcpStream::connect(host).await.map_err(|e| error_text(&e))?;
        stream.set_nodelay(true).map_err(|e| error_text(&e))?;
        let sender = match &self.tls {
            None => start(stream).await,
            Some(tls) => {
                let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
                let name = ServerName::try_from(name.trim_matches(['[', ']']).to_owned());
                let name = name.map_err(|e| error_text(&e))?;
                start(tls.connect(name, stream).await.map_err(|e| error_text(&e))?).await
            }
        };
        Ok(Connection { endpoint: self.clone(), sender: sender.map_err(|e| error_text(&e))? })
    }

    /// Sends a request on a new connection. Any status other than success is an error.
    pub async fn send(&self, request: Request) -> Result<Answer, String> {
        self.connect().await?.send(&request).await?.ok()
    }
}

async fn start(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> hyper::Result<SendRequest<Full<Bytes>>> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    // The task drives the connection and ends when the sender is dropped. Errors of the connection
    // also appear as errors of its requests.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

/// A keep-alive connection to a node.
pub struct Connection {
    endpoint: Endpoint,
    sender: SendRequest<Full<Bytes>>,
}

impl Connection {
    /// Sends a request and returns the answer, whatever its status.
    pub async fn send(&mut self, request: &Request) -> Result<Answer, String> {
        let response = self.begin(request, "*/*").await?;
        let status = response.status();
        let body = response.into_body().collect().await;
        Ok(Answer { status, body: body.map_err(|e| self.error_text(request, &e))?.to_bytes() })
    }

    /// Sends a request with a streaming response. Consumes the connection, which the stream
    /// occupies from then on.
    pub async fn follow(mut self, request: &Request) -> Result<Lines, String> {
        let response = self.begin(request, "application/x-ndjson").await?;
        match response.status() {
            status if status.is_success() => {
                Ok(Lines { body: response.into_body(), read: Vec::new(), _connection: self })
            }
            status => Err(self.error_text(request, &status)),
        }
    }

    async fn begin(
        &mut self,
        request: &Request,
        accept: &str,
    ) -> Result<Response<Incoming>, String> {
        let mut sent = http::Request::builder()
            .method(&request.method)
            .uri(&request.path)
            .header(HOST, self.endpoint.host())
            .header(ACCEPT, accept);
        if !request.content_type.is_empty() {
            sent = sent.header(CONTENT_TYPE, request.content_type);
        }
        if let Some(token) = &self.endpoint.token {
            sent = sent.header(AUTHORIZATION, token);
        }
        let sent = sent.body(Full::new(request.body.clone()));
        let sent = sent.map_err(|e| self.error_text(request, &e))?;
        self.sender.ready().await.map_err(|e| self.error_text(request, &e))?;
        self.sender.send_request(sent).await.map_err(|e| self.error_text(request, &e))
    }

    fn error_text(&self, request: &Request, e: &dyn fmt::Display) -> String {
        format!("{}{}: {e}", self.endpoint.host, request.path)
    }
}

/// A streaming response, read line by line.
pub struct Lines {
    body: Incoming,
    read: Vec<u8>,
    /// Dropping the connection would end the stream.
    _connection: Connection,
}

impl Lines {
    /// Returns the next line without its line break, or an error at the end of the response.
    pub async fn next(&mut self) -> Result<String, String> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                return Ok(String::from_utf8_lossy(&line).trim_end().to_owned());
            }
            let frame = self.body.frame().await.ok_or("the response has ended")?;
            let frame = frame.map_err(|e| e.to_string())?;
            if let Ok(data) = frame.into_data() {
                self.read.extend_from_slice(&data);
            }
        }
    }
}
