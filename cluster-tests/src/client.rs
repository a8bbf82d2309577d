//! A small HTTP client: one request per call, no retries. Errors say whether the request may have
//! taken effect.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use reqwest::header::{AUTHORIZATION, AsHeaderName, HeaderMap};
use reqwest::{Method, RequestBuilder, Response};
use roster_client::Incarnation;
use roster_wire::cluster::NodeView;
use roster_wire::event::EventList;
use roster_wire::headers::{CONSISTENCY, IDEMPOTENCY_KEY, REVISION};
use roster_wire::instance::{InstanceBody, InstanceView, RegisteredView};
use roster_wire::list::InstanceList;
use roster_wire::scalar::{Integer, Millis, parse_millis};
use roster_wire::shard::ShardView;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::simulation::Connections;

use crate::watch::{Form, Line, Stream};

/// Default request timeout. It is longer than a node's `--request-timeout`, so that the client sees
/// the node's own timeout error.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A successful response.
#[derive(Clone, Debug)]
pub struct ApiResponse {
    pub status: u16,
    pub revision: u64,
    pub consistency: Option<String>,
    /// The `ETag` header, for use in `If-Match`. Only present if the response contains a single
    /// object.
    pub etag: Option<String>,
    /// The index for Consul's blocking queries.
    pub consul_index: Option<String>,
    /// For Consul's reads, the time since the data was last confirmed.
    pub last_contact: Option<Duration>,
    pub text: String,
}

impl ApiResponse {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|e| panic!("{e}: {}", self.text))
    }

    pub fn parse<T: for<'a> Deserialize<'a>>(&self) -> T {
        serde_json::from_str(&self.text).unwrap_or_else(|e| panic!("{e}: {}", self.text))
    }
}

/// A failed request.
#[derive(Clone, Debug)]
pub enum CallError {
    /// The request had no effect and will have none.
    NotApplied(Problem),
    /// The request may have taken effect already, or may take effect later. It is never applied
    /// more than once.
    Unknown(Problem),
}

#[derive(Clone, Debug)]
pub struct Problem {
    /// `None` if there was no response.
    pub status: Option<u16>,
    pub code: String,
    pub detail: String,
    pub body: Value,
    /// The revision at which the request was rejected.
    pub revision: Option<NonZeroU64>,
    /// Value of the `Retry-After` header.
    pub retry_after: Option<Duration>,
}

impl Problem {
    pub(crate) fn without_response(code: &str, cause: impl fmt::Debug) -> Self {
        let code = code.into();
        let detail = format!("{cause:?}");
        Self { status: None, code, detail, body: Value::Null, revision: None, retry_after: None }
    }
}

impl CallError {
    pub fn problem(&self) -> &Problem {
        match self {
            Self::NotApplied(problem) | Self::Unknown(problem) => problem,
        }
    }

    pub fn code(&self) -> &str {
        &self.problem().code
    }

    pub fn status(&self) -> Option<u16> {
        self.problem().status
    }

    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown(_))
    }

    /// Creates the error for a request that could not connect or got no complete response.
    pub fn from_transport_error(e: &reqwest::Error) -> Self {
        let problem =
            Problem::without_response(if e.is_timeout() { "no-response" } else { "broken" }, e);
        if e.is_connect() { Self::NotApplied(problem) } else { Self::Unknown(problem) }
    }

    fn from_response(status: u16, headers: &HeaderMap, text: &str) -> Self {
        let body: Value = serde_json::from_str(text).unwrap_or(Value::Null);
        let str_field = |name: &str| body[name].as_str().unwrap_or_default().to_owned();
        let nothing = body["outcome"] == "none" || (400..500).contains(&status);
        let detail = if body.is_null() { text.to_owned() } else { str_field("detail") };
        let retry_after = header(headers, "retry-after").and_then(|seconds| seconds.parse().ok());
        let problem = Problem {
            status: Some(status),
            code: str_field("code"),
            detail,
            revision: header(headers, REVISION).and_then(|it| it.parse().ok()),
            body,
            retry_after: retry_after.map(Duration::from_secs),
        };
        if nothing { Self::NotApplied(problem) } else { Self::Unknown(problem) }
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Problem { status, code, detail, .. } = self.problem();
        write!(f, "{status:?} {code}: {detail}")
    }
}

pub type CallResult = Result<ApiResponse, CallError>;

/// A client for all nodes of a cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    /// In a simulation, the connections that carry the requests. The `http` client is then only
    /// used to build the requests.
    simulated: Option<Connections>,
    credentials: Option<Credentials>,
    /// A bearer token that is sent even without TLS.
    token: Option<String>,
    endpoints: Arc<BTreeMap<u64, SocketAddr>>,
    timeout: Duration,
}

/// Credentials for a secured cluster.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub ca_file: PathBuf,
    pub token: String,
}

/// Reads CA certificates from a PEM file.
pub fn read_cas(file: &Path) -> RootCertStore {
    let mut cas = RootCertStore::empty();
    for ca in CertificateDer::pem_file_iter(file).expect("CAs") {
        cas.add(ca.expect("a certificate")).expect("a CA");
    }
    cas
}

/// Returns TLS settings that trust these CAs.
pub(crate) fn tls_config(cas: RootCertStore) -> ClientConfig {
    ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions that the provider has")
        .with_root_certificates(cas)
        .with_no_client_auth()
}

impl Client {
    pub fn new(endpoints: BTreeMap<u64, SocketAddr>) -> Self {
        Self::with(endpoints, None)
    }

    /// Creates a client that uses TLS and a token if it has credentials.
    pub fn with(endpoints: BTreeMap<u64, SocketAddr>, credentials: Option<Credentials>) -> Self {
        let mut headers = HeaderMap::new();
        if let Some(Credentials { token, .. }) = &credentials {
            let header = format!("Bearer {token}").parse().expect("a token");
            headers.insert(AUTHORIZATION, header);
        }
        let cas =
            credentials.as_ref().map_or_else(RootCertStore::empty, |with| read_cas(&with.ca_file));
        let http = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .tls_backend_preconfigured(tls_config(cas))
            .default_headers(headers)
            .build()
            .expect("a client");
        let simulated = simulator::is_running().then(Connections::default);
        Self {
            http,
            simulated,
            credentials,
            token: None,
            endpoints: Arc::new(endpoints),
            timeout: TIMEOUT,
        }
    }

    /// Returns a copy without open connections.
    #[must_use]
    pub fn reconnected(&self) -> Self {
        let Self { http, simulated, .. } = Self::with(BTreeMap::new(), self.credentials.clone());
        Self { http, simulated, ..self.clone() }
    }

    /// Returns a copy with a different request timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a copy of this client that authenticates with `token`. The token is sent even on
    /// connections without TLS.
    #[must_use]
    pub fn with_token(&self, token: Option<String>) -> Self {
        Self { token, ..self.clone() }
    }

    pub fn ids(&self) -> Vec<u64> {
        self.endpoints.keys().copied().collect()
    }

    pub fn at(&self, node: u64) -> NodeClient<'_> {
        let address = self.endpoints[&node];
        let scheme = if self.credentials.is_some() { "https" } else { "http" };
        NodeClient { client: self, base: format!("{scheme}://{address}") }
    }
}

/// A client for one node.
pub struct NodeClient<'a> {
    client: &'a Client,
    base: String,
}

impl NodeClient<'_> {
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let url = format!("{}{path}", self.base);
        let request = self.client.http.request(method, url).timeout(self.client.timeout);
        self.client.token.iter().fold(request, RequestBuilder::bearer_auth)
    }

    pub async fn send(&self, request: RequestBuilder) -> CallResult {
        let response = self.begin(request).await?;
        let status = response.status();
        let headers = response.headers().clone();
        let text = self.read_body(response).await?;
        Ok(ApiResponse {
            status: status.as_u16(),
            revision: header(&headers, REVISION).and_then(|r| r.parse().ok()).unwrap_or(0),
            consistency: header(&headers, CONSISTENCY),
            etag: header(&headers, "etag"),
            consul_index: header(&headers, "x-consul-index"),
            last_contact: header(&headers, "x-consul-lastcontact")
                .and_then(|ms| ms.parse().ok().map(Duration::from_millis)),
            text,
        })
    }

    /// Sends a request; returns the response as soon as its headers report success.
    pub async fn begin(&self, request: RequestBuilder) -> Result<Response, CallError> {
        let response = self.response(request).await?;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        let text = self.read_body(response).await?;
        Err(CallError::from_response(status, &headers, &text))
    }

    /// Reads the whole response body. Applies its own timeout, because the timeout of a simulated
    /// request only covers the headers.
    async fn read_body(&self, response: Response) -> Result<String, CallError> {
        match tokio::time::timeout(self.client.timeout, response.text()).await {
            Ok(text) => text.map_err(|e| CallError::from_transport_error(&e)),
            Err(late) => Err(CallError::Unknown(Problem::without_response(
                "no-response",
                format!("in the body: {late}"),
            ))),
        }
    }

    /// Sends a request and returns the response as soon as its headers arrive, whatever its status.
    pub async fn response(&self, request: RequestBuilder) -> Result<Response, CallError> {
        match &self.client.simulated {
            Some(connections) => connections.send(request.build().expect("a request")).await,
            None => request.send().await.map_err(|e| CallError::from_transport_error(&e)),
        }
    }

    pub async fn get(&self, path: &str) -> CallResult {
        self.send(self.request(Method::GET, path)).await
    }

    pub async fn delete(&self, path: &str) -> CallResult {
        self.send(self.request(Method::DELETE, path)).await
    }

    /// Sends a conditional PUT, which succeeds only if the object's `ETag` still equals `tag`.
    pub async fn put_if(&self, path: &str, tag: &str, body: &impl Serialize) -> CallResult {
        self.send(self.request(Method::PUT, path).header("if-match", tag).json(body)).await
    }

    pub async fn put(&self, path: &str, body: &impl Serialize) -> CallResult {
        self.send(self.request(Method::PUT, path).json(body)).await
    }

    /// Sends a POST with an idempotency key, so that it takes effect at most once per key.
    pub async fn post_once(&self, path: &str, key: &str, body: &impl Serialize) -> CallResult {
        let request = self.request(Method::POST, path).header(IDEMPOTENCY_KEY, key);
        self.send(request.json(body)).await
    }

    pub async fn register(
        &self,
        app: &str,
        id: &str,
        ttl: &str,
    ) -> Result<RegisteredView, CallError> {
        let body = InstanceBody {
            ip: Some("192.0.2.1".into()),
            port: Some(Integer(8719)),
            ttl: Some(millis(ttl)),
            ..InstanceBody::default()
        };
        Ok(self.put(&instance(app, id), &body).await?.parse())
    }

    pub async fn heartbeat(&self, app: &str, id: &str, incarnation: Incarnation) -> CallResult {
        let path = format!("{}/heartbeat?incarnation={incarnation}", instance(app, id));
        self.send(self.request(Method::PUT, &path)).await
    }

    /// Lists all instances of an app (a linearizable read).
    pub async fn list(&self, app: &str) -> Result<(u64, Vec<InstanceView>), CallError> {
        let response = self.get(&format!("/v1/apps/{app}/instances?limit=10000")).await?;
        let list: InstanceList = response.parse();
        assert_eq!(list.next_cursor, None, "the list should fit on one page");
        Ok((response.revision, list.instances))
    }

    /// Lists all instances of all apps (a linearizable read), page by page at one revision.
    pub async fn list_all(&self) -> Result<(u64, Vec<InstanceView>), CallError> {
        let mut listed = Vec::new();
        let mut cursor = String::new();
        loop {
            let response = self.get(&format!("/v1/instances?limit=1000{cursor}")).await?;
            let list: InstanceList = response.parse();
            listed.extend(list.instances);
            match list.next_cursor {
                Some(next) => cursor = format!("&cursor={next}"),
                None => return Ok((response.revision, listed)),
            }
        }
    }

    /// Reads an app's shards from the initial state of a watch. Returns the revision of that state
    /// and the shards.
    pub async fn shards(&self, app: &str) -> Result<(u64, Vec<ShardView>), CallError> {
        let mut watch = Stream::open(self, &format!("app={app}&kind=shard"), Form::Lines).await?;
        let mut shards = Vec::new();
        loop {
            match watch.next().await.expect("an initial state") {
                Line::InitialStateEnd(revision) => return Ok((revision, shards)),
                Line::Event(mut event) => {
                    shards.push(
                        serde_json::from_value(event.object["value"].take()).expect("a shard"),
                    );
                }
                _ => {}
            }
        }
    }

    /// Reads all events that match `query`, oldest first. On a busy node, even a few events can
    /// span many pages.
    pub async fn events(&self, query: &str) -> Result<Vec<Value>, CallError> {
        let mut events = Vec::new();
        let mut cursor = String::new();
        loop {
            let path = format!("/v1/events?{query}&order=asc&limit=1000{cursor}");
            let page: EventList<Value> = self.get(&path).await?.parse();
            events.extend(page.events);
            match page.next_cursor {
                Some(next) => cursor = format!("&cursor={next}"),
                None => return Ok(events),
            }
        }
    }

    pub async fn node(&self) -> Result<NodeView, CallError> {
        Ok(self.get("/v1/node").await?.parse())
    }

    pub async fn ready(&self) -> Result<(), CallError> {
        self.get("/readyz").await.map(drop)
    }
}

fn header(headers: &HeaderMap, name: impl AsHeaderName) -> Option<String> {
    headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// Parses a duration such as `10s`.
pub(crate) fn millis(duration: &str) -> Millis {
    parse_millis(duration).expect("a duration")
}

pub fn instance(app: &str, id: &str) -> String {
    format!("/v1/apps/{app}/instances/{id}")
}
