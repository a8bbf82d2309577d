//! A fake node for testing the CLI and the Rust client. A test supplies a list of actions, and the
//! node handles each request by performing the next action in the list. Most of the Rust client's
//! tests run in a simulation.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, Request, State};
use axum::response::Response;
use axum::serve::ListenerExt;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use roster_client::{Client, Options};
use roster_world::{Listener, Socket};
use serde_json::json;
use tokio::net::TcpSocket;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

/// Timeout for any single wait. A test that exceeds it fails and names what it waited for.
pub const LIMIT: Duration = Duration::from_secs(20);

/// What the fake node does in response to a request.
pub enum Action {
    /// A response with this status and JSON body.
    ApiResponse(u16, serde_json::Value),
    /// A response that is sent exactly as given.
    Raw(Response),
    /// A watch stream that sends this body and then ends as [`Then`] specifies.
    Stream(String, Then),
    /// A response that breaks off in the middle.
    Broken,
    /// Sends no response and leaves the connection open.
    Silence,
    /// The inner action, delayed until the test signals the `Notify`.
    After(Arc<Notify>, Box<Action>),
    /// Calls the function to get the action, for this request and all later ones.
    Always(Box<dyn Fn() -> Action + Send>),
}

pub enum Then {
    /// The connection breaks.
    Break,
    /// The server ends the stream without an error.
    Close,
    /// The stream stays open and silent.
    Stay,
}

/// Builds a watch response that streams `lines`. The `then` argument says what happens to the
/// stream after the last line.
pub fn stream(lines: &[&str], then: Then) -> Action {
    Action::Stream(lines.iter().map(|line| format!("{line}\n")).collect(), then)
}

/// Builds an error response in the API's problem+json format.
pub fn problem(status: u16, code: &str, outcome: &str) -> Action {
    let retryable = [429, 503, 504].contains(&status);
    Action::ApiResponse(
        status,
        json!({"code": code, "detail": format!("said {code}"), "outcome": outcome, "retryable": retryable}),
    )
}

/// A request that the node received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Received {
    /// Method, path and query.
    pub line: String,
    /// The client's address.
    pub from: SocketAddr,
    pub headers: http::HeaderMap,
    pub body: String,
}

struct NodeState {
    script: Mutex<VecDeque<Action>>,
    /// Scripts for specific requests. Each script is paired with a search string, such as a path. A
    /// script handles a request if the request line (method, path and query) contains that string.
    /// If the script has no actions left, the request waits until the test adds one.
    topics: Mutex<Vec<(&'static str, VecDeque<Action>)>>,
    received: Mutex<Vec<Received>>,
    arrival: Notify,
    more: Notify,
}

impl NodeState {
    fn has_topic(&self, line: &str) -> bool {
        self.topics.lock().iter().any(|(topic, _)| line.contains(topic))
    }

    /// Returns the next scripted action for a request. Actions are queued by topic, which is a
    /// string to look for in the request line, such as a path. This method uses the first topic
    /// that matches, and waits if that topic's queue is empty. Returns `None` if no topic matches.
    async fn of_topic(&self, line: &str) -> Option<Action> {
        loop {
            let more = self.more.notified();
            {
                let mut topics = self.topics.lock();
                let (_, actions) = topics.iter_mut().find(|(topic, _)| line.contains(topic))?;
                match actions.front() {
                    Some(Action::Always(make)) => return Some(make()),
                    Some(_) => return actions.pop_front(),
                    None => {}
                }
            }
            more.await;
        }
    }
}

/// Listens on a free port. In a simulation test, the listener uses the simulated network.
pub fn listen() -> (Box<dyn Listener>, SocketAddr) {
    let listener = roster_world::listen(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = listener.local_addr().expect("its address");
    (listener, address)
}

struct Port(Box<dyn Listener>);

impl axum::serve::Listener for Port {
    type Io = Box<dyn Socket>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        self.0.accept().await.expect("a connection")
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// A fake node that plays its script, and responds with 503 once the script is used up.
pub struct Scripted {
    pub address: SocketAddr,
    state: Arc<NodeState>,
}

impl Scripted {
    pub async fn start(script: impl IntoIterator<Item = Action>) -> Self {
        Self::with_topics(script, []).await
    }

    /// Starts a node that responds to different requests with different scripts (lists of actions).
    ///
    /// Each entry in `topics` pairs a substring, such as a path, with a script. For each request,
    /// the node finds the first substring that occurs in the request's method, path and query. The
    /// node then performs the next action of that script. If the script has no actions left, the
    /// request waits.
    pub async fn on(topics: impl IntoIterator<Item = (&'static str, Vec<Action>)>) -> Self {
        Self::with_topics([], topics).await
    }

    async fn with_topics(
        script: impl IntoIterator<Item = Action>,
        topics: impl IntoIterator<Item = (&'static str, Vec<Action>)>,
    ) -> Self {
        let topics = topics.into_iter().map(|(topic, actions)| (topic, actions.into()));
        let (listener, address) = listen();
        let state = Arc::new(NodeState {
            script: Mutex::new(script.into_iter().collect()),
            topics: Mutex::new(topics.collect()),
            received: Mutex::new(Vec::new()),
            arrival: Notify::new(),
            more: Notify::new(),
        });
        let routes = Router::new()
            .fallback(play)
            .with_state(state.clone())
            .into_make_service_with_connect_info::<SocketAddr>();
        // axum passes on the caller's address only for its own listeners, such as this wrapper.
        tokio::spawn(axum::serve(Port(listener).tap_io(|_| {}), routes).into_future());
        Self { address, state }
    }

    /// Queues an action for the node to perform when it receives a request that contains the
    /// substring `topic`. See [`Self::on`].
    pub fn then(&self, topic: &'static str, action: Action) {
        let mut topics = self.state.topics.lock();
        let known = topics.iter_mut().find(|(known, _)| *known == topic);
        known.expect("a topic of this node").1.push_back(action);
        self.state.more.notify_waiters();
    }

    /// Returns all received requests whose request line contains `pattern`.
    pub fn received_with(&self, pattern: &str) -> Vec<Received> {
        self.received().into_iter().filter(|received| received.line.contains(pattern)).collect()
    }

    /// Waits for a total of `count` requests whose request line contains `pattern`.
    pub async fn wait_for_requests_with(&self, pattern: &str, count: usize) {
        let enough = async {
            loop {
                let arrival = self.state.arrival.notified();
                if self.received_with(pattern).len() >= count {
                    return;
                }
                arrival.await;
            }
        };
        within(
            &format!(
                "{count} requests matching {pattern:?}; received before the wait: {:?}",
                self.lines()
            ),
            enough,
        )
        .await;
    }

    /// Returns all requests so far.
    pub fn received(&self) -> Vec<Received> {
        self.state.received.lock().clone()
    }

    /// Returns the method, path and query of all requests so far.
    pub fn lines(&self) -> Vec<String> {
        self.received().into_iter().map(|received| received.line).collect()
    }

    /// Waits for a total of `count` requests.
    pub async fn wait_for_requests(&self, count: usize) {
        let enough = async {
            loop {
                let arrival = self.state.arrival.notified();
                if self.state.received.lock().len() >= count {
                    return;
                }
                arrival.await;
            }
        };
        within(&format!("{count} requests"), enough).await;
    }
}

async fn play(
    State(state): State<Arc<NodeState>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    request: Request,
) -> Result<Response, Infallible> {
    let (parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.expect("a body");
    let received = Received {
        line: format!("{} {}", parts.method, parts.uri),
        from,
        headers: parts.headers,
        body: String::from_utf8(body.to_vec()).expect("text"),
    };
    let line = received.line.clone();
    // Clients also read the list of nodes in the background. These requests are not part of a
    // script.
    if line == "GET /v1/cluster" && !state.has_topic(&line) {
        return Ok(respond(503, "application/json", Body::from("{}")));
    }
    state.received.lock().push(received);
    state.arrival.notify_waiters();
    let action = match state.of_topic(&line).await {
        Some(action) => Some(action),
        None => state.script.lock().pop_front(),
    };
    let mut action = action.unwrap_or_else(|| problem(503, "not-ready", "none"));
    while let Action::After(gate, then) = action {
        gate.notified().await;
        action = *then;
    }
    Ok(match action {
        Action::ApiResponse(status, body) => {
            respond(status, "application/json", body.to_string().into())
        }
        Action::Raw(response) => response,
        Action::Stream(text, then) => respond(200, "application/x-ndjson", streamed(text, then)),
        Action::Broken => respond(200, "application/json", broken(String::new())),
        Action::Silence => std::future::pending().await,
        Action::After(..) => unreachable!("waited for above"),
        Action::Always(..) => unreachable!("made by its topic"),
    })
}

fn respond(status: u16, kind: &str, body: Body) -> Response {
    Response::builder().status(status).header("content-type", kind).body(body).expect("a response")
}

fn streamed(text: String, then: Then) -> Body {
    match then {
        Then::Close => Body::from(text),
        Then::Break => broken(text),
        Then::Stay => {
            let text = stream::iter([Ok::<_, io::Error>(Bytes::from(text))]);
            Body::from_stream(text.chain(stream::pending()))
        }
    }
}

/// Builds a body that sends `text` and then breaks the connection.
fn broken(text: String) -> Body {
    let end = stream::once(async {
        tokio::task::yield_now().await;
        Err(io::Error::other("simulated connection failure"))
    });
    let text = stream::iter((!text.is_empty()).then(|| Ok(Bytes::from(text))));
    Body::from_stream(text.chain(end))
}

/// Returns the addresses of `nodes` as a comma-separated list.
pub fn endpoints(nodes: &[&Scripted]) -> String {
    nodes.iter().map(|node| node.address.to_string()).collect::<Vec<_>>().join(",")
}

/// Creates a client that connects to these nodes.
pub fn client(nodes: &[&Scripted]) -> Client {
    Client::with(&endpoints(nodes), fast_options()).expect("a client")
}

/// Returns client options for tests. Endpoints keep their order, retry delays are short, and
/// heartbeat timeouts are long enough that they do not expire on a slow machine.
pub fn fast_options() -> Options {
    Options {
        shuffle_endpoints: false,
        heartbeat_timeout_min: LIMIT,
        backoff_min: Duration::from_millis(1),
        backoff_max: Duration::from_millis(5),
        ..Options::default()
    }
}

/// Returns an address on which nothing listens, and which no other process can take: the port stays
/// bound until this process ends.
pub fn unused_address() -> SocketAddr {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = socket.local_addr().expect("its address");
    Box::leak(Box::new(socket));
    address
}

/// A node that hangs like a stopped process: it accepts connections but never responds.
pub struct HungServer {
    pub address: SocketAddr,
    accepting: JoinHandle<()>,
}

impl HungServer {
    pub async fn start() -> Self {
        let (listener, address) = listen();
        let accepting = tokio::spawn(async move {
            let mut held = Vec::new();
            while let Ok((connection, _)) = listener.accept().await {
                held.push(connection);
            }
        });
        Self { address, accepting }
    }

    /// Returns a comma-separated list of endpoints: this node first, then `nodes`.
    pub fn before(&self, nodes: &[&Scripted]) -> String {
        format!("{},{}", self.address, endpoints(nodes))
    }
}

impl Drop for HungServer {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    let late = |_| panic!("timed out after {LIMIT:?} waiting for {what}");
    tokio::time::timeout(LIMIT, future).await.unwrap_or_else(late)
}
