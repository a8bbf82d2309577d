//! A small HTTP client with one connection and no pool. A request takes 16 µs of CPU time, compared
//! with 36 µs in reqwest. That leaves more of the machine to the servers being measured.

use std::fmt;
use std::net::SocketAddr;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HOST};
use http::{Method, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;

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

    /// Sets a JSON body.
    pub fn json(self, body: impl Into<Bytes>) -> Self {
        Self { content_type: "application/json", body: body.into(), ..self }
    }
}

pub struct ApiResponse {
    pub body: Bytes,
    pub status: StatusCode,
}

impl ApiResponse {
    /// Parses the body as JSON. Errors include the status and the body.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, String> {
        serde_json::from_slice(&self.body).map_err(|e| format!("{e} in {self}"))
    }

    /// Returns an error for any status other than success.
    pub fn ok(self) -> Result<Self, String> {
        if self.status.is_success() { Ok(self) } else { Err(self.to_string()) }
    }
}

impl fmt::Display for ApiResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.status, String::from_utf8_lossy(&self.body))
    }
}

/// A node's API.
#[derive(Clone, Copy)]
pub struct Endpoint(pub SocketAddr);

impl Endpoint {
    pub async fn connect(&self) -> Result<Connection, String> {
        let host = self.0.to_string();
        let error_text = |e: &dyn fmt::Display| format!("{host}: {e}");
        let stream = TcpStream::connect(self.0).await.map_err(|e| error_text(&e))?;
        stream.set_nodelay(true).map_err(|e| error_text(&e))?;
        let (sender, driver) = handshake(TokioIo::new(stream)).await.map_err(|e| error_text(&e))?;
        // The task drives the connection and ends when the sender is dropped. Errors of the
        // connection also appear as errors of its requests.
        tokio::spawn(async move { drop(driver.await) });
        Ok(Connection { host, sender })
    }

    /// Sends a request on a new connection. Any status other than success is an error.
    pub async fn send(&self, request: Request) -> Result<ApiResponse, String> {
        self.connect().await?.send(&request).await?.ok()
    }
}

/// A keep-alive connection to a node.
pub struct Connection {
    host: String,
    sender: SendRequest<Full<Bytes>>,
}

impl Connection {
    /// Sends a request and returns the response, whatever its status.
    pub async fn send(&mut self, request: &Request) -> Result<ApiResponse, String> {
        let response = self.begin(request, "*/*").await?;
        let status = response.status();
        let body = response.into_body().collect().await;
        Ok(ApiResponse { status, body: body.map_err(|e| self.error_text(request, &e))?.to_bytes() })
    }

    /// Sends a request and returns the response as a stream of lines. Takes ownership of the
    /// connection, because the stream needs exclusive use of it.
    pub async fn stream(mut self, request: &Request) -> Result<Lines, String> {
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
            .header(HOST, &self.host)
            .header(ACCEPT, accept);
        if !request.content_type.is_empty() {
            sent = sent.header(CONTENT_TYPE, request.content_type);
        }
        let sent = sent.body(Full::new(request.body.clone()));
        let sent = sent.map_err(|e| self.error_text(request, &e))?;
        self.sender.ready().await.map_err(|e| self.error_text(request, &e))?;
        self.sender.send_request(sent).await.map_err(|e| self.error_text(request, &e))
    }

    fn error_text(&self, request: &Request, e: &dyn fmt::Display) -> String {
        format!("{}{}: {e}", self.host, request.path)
    }
}

/// A streaming response, read line by line.
pub struct Lines {
    body: Incoming,
    read: Vec<u8>,
    /// Keeps the connection open. Dropping it would end the stream.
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
