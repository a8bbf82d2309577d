//! An xDS server for the service discovery built into gRPC and Envoy. It serves listeners, clusters
//! and endpoint assignments over the aggregated stream (ADS). docs/guides/xds.md is the user guide,
//! and describes what real clients need.
//!
//! A `feed` builds each `list` of endpoints for one `target` from a `selection` of the caches, and a
//! `stream` sends them to one client. The workarounds for single libraries are in `clients`.

mod clients;
mod feed;
mod list;
pub mod messages;
mod selection;
mod stream;
mod target;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use feed::{FeedContext, Feeds};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use roster_registry::names::AppName;
use roster_util::log_limiter::LogLimiter;
use roster_world::Socket;
use serde_json::{Value, json};
use stream::{BEGINS_WITHIN, NACK_LOG_LIMITS, Streams};
use target::NAME_BYTES_MAX;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::agent::Agent;
use crate::connections::{Connection, accept, share_of_files};
use crate::dns::{DEFAULT_ZONE, origin_of};
use crate::downstreams::LISTS_MAX;
use crate::error::AgentError;
use crate::yield_queue::YieldQueue;

/// The port that Consul uses for xDS.
pub const USUAL_PORT: u16 = 8502;

/// Maximum number of connections per port. This limit is higher than [`STREAMS_MAX`], so at the
/// limit some connections have no streams. The server can always close one of those to make room
/// for a new connection.
const CONNECTIONS_MAX: u64 = 2_048;
const STREAMS_MAX: usize = 1_024;

/// Maximum size of a request's headers.
const HEAD_BYTES_MAX: u32 = 16 * 1024;

/// Interval between TCP keepalive probes on an idle connection.
const PROBED_EVERY: Duration = Duration::from_secs(10);
/// How long a connection may be unresponsive before it is closed.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The settings of the agent's xDS server.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The apps that clients on other hosts may see, each given as a name or as a prefix followed by
    /// `*`. Envoy receives a cluster for each name, which may have any form that a target can have.
    pub apps: Vec<String>,
    /// The DNS zone whose names are accepted as targets, as in `xds:///pay.service.ZONE`.
    pub zone: String,
}

impl Settings {
    /// Returns the default settings for exposing `apps`.
    pub fn of(apps: Vec<String>) -> Self {
        Self { apps, zone: DEFAULT_ZONE.into() }
    }
}

/// Serves xDS on any number of ports. Create at most one per agent.
#[derive(Clone)]
pub struct Server(Arc<Shared>);

struct Shared {
    streams: Streams,
    agent: Agent,
    /// Keeps busy connections from starving other tasks. A connection waits in this queue after
    /// each expensive poll. The tasks that build endpoint lists use a separate queue, so a flood of
    /// requests does not delay endpoint updates.
    queue: YieldQueue,
}

impl Server {
    /// Creates the server.
    ///
    /// # Errors
    /// Fails if the settings are invalid.
    pub fn new(agent: &Agent, settings: Settings) -> Result<Self, AgentError> {
        let is_invalid =
            |name: &&String| name.len() > NAME_BYTES_MAX || AppName::check(name).is_err();
        if let Some(name) = settings.apps.iter().find(is_invalid) {
            return Err(AgentError::Invalid(format!(
                "cannot expose {name:?} over xDS: give an app's name of up to {NAME_BYTES_MAX} \
                 bytes, or a prefix followed by *"
            )));
        }
        let streams_max = STREAMS_MAX.min(share_of_files(CONNECTIONS_MAX) * 7 / 8);
        let feeds = Feeds::new(
            agent.tasks().clone(),
            FeedContext {
                origin: origin_of(&settings.zone)?,
                exposed: settings.apps,
                host_name: agent.settings().name.clone(),
                datacenters: agent.datacenters().clone(),
                downstreams: agent.downstreams().clone(),
                omitted: agent.metrics().xds_omitted.clone(),
                warnings: LogLimiter::default(),
                queue: YieldQueue::new(),
            },
        );
        let streams = Streams {
            feeds,
            downstreams: agent.downstreams().clone(),
            host_zone: agent.settings().zone.clone(),
            metrics: agent.metrics().clone(),
            permits: Semaphore::new(streams_max),
            streams_max,
            listener_permits: Semaphore::new(LISTS_MAX),
            nack_log: LogLimiter::new(NACK_LOG_LIMITS),
        };
        let shared = Arc::new(Shared { streams, agent: agent.clone(), queue: YieldQueue::new() });
        let meters = &agent.metrics().limits;
        meters.add(&shared, |it| it.streams.use_of_streams());
        meters.add(&shared, |it| it.streams.use_of_subscriptions());
        Ok(Self(shared))
    }

    /// Serves xDS on `address` until the agent stops, and returns the bound address. Port 0 selects
    /// a free port.
    ///
    /// xDS clients are not authenticated. For safety, if `address` is not a loopback address,
    /// clients can only see the apps in [`Settings::apps`].
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, AgentError> {
        let failed = |source| AgentError::Listen { callers: "xDS", address, source };
        let listener = roster_world::listen(address).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        self.0.agent.exposed().xds.get_or_init(|| self.0.streams.feeds.exposed().to_vec());
        let server = self.clone();
        accept(
            self.0.agent.tasks(),
            self.0.agent.metrics(),
            listener,
            ("xds_connections", CONNECTIONS_MAX),
            move |socket, connection| {
                let shows_all = address.ip().is_loopback() && connection.client.is_loopback();
                let server = server.clone();
                async move {
                    let served = server.serve(socket, &connection, shows_all);
                    server.0.queue.pace(served).await;
                }
            },
        );
        Ok(address)
    }

    /// Serves all streams of one connection in the current task.
    async fn serve(&self, socket: Box<dyn Socket>, connection: &Connection, shows_all: bool) {
        drop(socket.keep_alive(PROBED_EVERY, SILENCE_MAX));
        let mut settings = h2::server::Builder::new();
        // Set the HTTP/2 limit above the agent's own, so that an excess stream gets an error status
        // instead of waiting silently.
        settings
            .max_concurrent_streams(2 * STREAMS_MAX as u32)
            .max_header_list_size(HEAD_BYTES_MAX);
        let Ok(Ok(mut calls)) = timeout(BEGINS_WITHIN, settings.handshake(socket)).await else {
            return;
        };
        let peer = stream::Peer { address: connection.client, shows_all, queue: YieldQueue::new() };
        let mut streams = FuturesUnordered::new();
        let mut is_open = true;
        while is_open && let Some(Ok(call)) = calls.accept().await {
            streams.push(stream::serve(&self.0.streams, &peer, call));
            let busy = async {
                while is_open && !streams.is_empty() {
                    tokio::select! {
                        biased;
                        _ = streams.next() => {}
                        call = calls.accept() => match call {
                            Some(Ok(call)) => streams.push(stream::serve(&self.0.streams, &peer, call)),
                            Some(Err(_)) | None => is_open = false,
                        },
                    }
                    yield_now().await;
                }
            };
            connection.busy_with(busy).await;
        }
        // Let each stream finish, so that it can tell whether its client had closed it first.
        drop(calls);
        streams.count().await;
    }
}

/// Returns the value for `GRPC_XDS_BOOTSTRAP_CONFIG` that points gRPC to the agent at `address`.
/// `app` and `zone` describe the calling application, and may be empty.
pub fn bootstrap(address: SocketAddr, app: &str, zone: &str) -> Value {
    json!({
        "xds_servers": [{
            "server_uri": address.to_string(),
            "channel_creds": [{"type": "insecure"}],
            "server_features": ["xds_v3"],
        }],
        // Without a locality, gRPC for Node fails every call.
        "node": {"id": if app.is_empty() { "grpc" } else { app }, "cluster": app, "locality": {"zone": zone}},
    })
}
