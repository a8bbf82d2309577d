//! xDS, the registry client that gRPC and Envoy have built in: the aggregated stream, with listeners,
//! clusters and their assignments. docs/guides/xds.md is the manual, and says what real clients need.
//!
//! A `feed` turns what the caches have of one name into lists, and a `stream` passes them on to one client.

mod feed;
pub mod messages;
mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use feed::Feed;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use roster_registry::names::AppName;
use roster_world::Socket;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::connections::{Connection, Turns, accept, share_of_files};
use crate::{Agent, AgentError};

/// The port that Consul has for xDS.
pub const USUAL_PORT: u16 = 8502;

/// Maximum number of connections of a port, and of streams in all. There are fewer streams, so a new
/// connection takes the place of one without any.
const CONNECTIONS_MAX: u64 = 2_048;
const STREAMS_MAX: usize = 1_024;

/// Maximum number of different names that the streams follow, and the size of one.
const FEEDS_MAX: usize = 2_000;
const NAME_BYTES_MAX: usize = 255;

/// Maximum size of a request's head.
const HEAD_BYTES_MAX: u32 = 16 * 1024;

/// Time in which a connection must greet the server, and a stream must bring its first request.
const BEGINS_WITHIN: Duration = Duration::from_secs(10);

/// A silent connection is probed at this interval, and closed after this time without a response.
const PROBED_EVERY: Duration = Duration::from_secs(10);
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The xDS server of an agent, for any number of ports. An agent has at most one.
#[derive(Clone)]
pub struct Server(Arc<Shared>);

struct Shared {
    agent: Agent,
    /// The clusters of a client that asks for all.
    named: BTreeSet<String>,
    /// By their names, with `None` for the empty one.
    feeds: Mutex<BTreeMap<Option<String>, Weak<Feed>>>,
    streams: Semaphore,
    streams_max: usize,
    /// Apart, so that a flood of requests delays no list.
    turns_of_connections: Turns,
    turns_of_feeds: Turns,
}

impl Server {
    /// `named` are the clusters that Envoy gets, each `APP` or `APP.DATACENTER`.
    ///
    /// # Errors
    /// A name is not valid.
    pub fn new(agent: &Agent, named: Vec<String>) -> Result<Self, AgentError> {
        if let Some(name) = named.iter().find(|name| !is_valid(name) || name.ends_with('*')) {
            return Err(AgentError::Invalid(format!(
                "{name:?} cannot be a cluster of xDS; give the whole name of an app, of up to \
                 {NAME_BYTES_MAX} bytes"
            )));
        }
        let streams_max = STREAMS_MAX.min(share_of_files(CONNECTIONS_MAX) * 7 / 8);
        Ok(Self(Arc::new(Shared {
            agent: agent.clone(),
            named: named.into_iter().collect(),
            feeds: Mutex::default(),
            streams: Semaphore::new(streams_max),
            streams_max,
            turns_of_connections: Turns::new(),
            turns_of_feeds: Turns::new(),
        })))
    }

    /// Answers at `address` until the agent stops, and returns that address with its port, which is a
    /// free one for 0. xDS has no tokens, so only a loopback address shows other apps than the named ones.
    ///
    /// # Errors
    /// The port is not available.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, AgentError> {
        let failed = |source| AgentError::Listen { callers: "xDS", address, source };
        let listener = roster_world::listen(address).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let server = self.clone();
        accept(&self.0.agent, listener, CONNECTIONS_MAX, move |socket, connection| {
            let shows_all = address.ip().is_loopback() && connection.client.is_loopback();
            let server = server.clone();
            async move {
                let served = server.serve(socket, &connection, shows_all);
                server.0.turns_of_connections.pace(served).await;
            }
        });
        Ok(address)
    }

    /// Serves the streams of a connection, all in its task.
    async fn serve(&self, socket: Box<dyn Socket>, connection: &Connection, shows_all: bool) {
        drop(socket.keep_alive(PROBED_EVERY, SILENCE_MAX));
        let mut settings = h2::server::Builder::new();
        // A stream beyond the limit gets a status. By the limit of HTTP/2, it would wait in silence.
        settings
            .max_concurrent_streams(2 * STREAMS_MAX as u32)
            .max_header_list_size(HEAD_BYTES_MAX);
        let Ok(Ok(mut calls)) = timeout(BEGINS_WITHIN, settings.handshake(socket)).await else {
            return;
        };
        let peer = stream::Peer { address: connection.client, shows_all, turns: Turns::new() };
        let mut streams = FuturesUnordered::new();
        let mut is_open = true;
        while is_open && let Some(Ok(call)) = calls.accept().await {
            streams.push(stream::serve(self, &peer, call));
            let busy = async {
                while is_open && !streams.is_empty() {
                    tokio::select! {
                        biased;
                        _ = streams.next() => {}
                        call = calls.accept() => match call {
                            Some(Ok(call)) => streams.push(stream::serve(self, &peer, call)),
                            Some(Err(_)) | None => is_open = false,
                        },
                    }
                    yield_now().await;
                }
            };
            connection.busy_with(busy).await;
        }
        // Each stream finds out whether its client has ended it before.
        drop(calls);
        streams.count().await;
    }

    /// Returns the feed of a name; `None` if there are too many.
    fn feed(&self, name: &str, shows_all: bool) -> Option<Arc<Feed>> {
        let is_shown = is_valid(name) && (shows_all || self.0.named.contains(name));
        let mut feeds = self.0.feeds.lock();
        let key = is_shown.then(|| name.to_owned());
        if let Some(feed) = feeds.get(&key).and_then(Weak::upgrade) {
            return Some(feed);
        }
        if feeds.len() >= FEEDS_MAX {
            feeds.retain(|_, feed| feed.strong_count() > 0);
        }
        let feed = (feeds.len() < FEEDS_MAX).then(|| Feed::start(self, key.clone()))?;
        feeds.insert(key, Arc::downgrade(&feed));
        Some(feed)
    }
}

fn is_valid(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && AppName::check(name).is_ok()
}

/// Returns the configuration with which gRPC finds an agent at `address`, as `GRPC_XDS_BOOTSTRAP_CONFIG`
/// takes it. `app` is that of the caller; it and `zone` may be empty.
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
