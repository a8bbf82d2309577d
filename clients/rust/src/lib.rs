//! Client library for a Roster cluster: API calls, registrations with heartbeats, watches, event
//! history, key rings, shards, locks and elections.
//!
//! A [`Client`] knows the nodes of one cluster and fails over to the next one when a node does not
//! respond or cannot serve. With a single address, which may be that of a load balancer, the client
//! retries that address. While no configured address responds or has a leader, it falls back to
//! other nodes, whose addresses it has learned from the cluster. A call whose outcome is unknown is
//! retried only if it is idempotent ([`Call`] says which calls are). Every [`Error`] says whether
//! the call may have taken effect.
//!
//! ```no_run
//! use roster_client::{Client, Item, Registration, WatchRequest};
//!
//! # async fn example() -> Result<(), roster_client::Error> {
//! let client = Client::new("127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403")?;
//!
//! let registration = Registration { ip: "10.0.0.1".into(), port: 8719, ..Default::default() };
//! let alive = client.keep_alive("pay", "10.0.0.1:8719", registration).await?;
//!
//! let mut watch = client.watch(WatchRequest { apps: vec!["pay".into()], ..Default::default() });
//! while let Item::Listed(_) | Item::InitialStateBegin { .. } = watch.next().await? {}
//! alive.leave().await
//! # }
//! ```
//!
//! Nodes that run with `--certs` need a CA and a token in the [`Options`]. With either of them, an
//! endpoint without a scheme means `https://`.
//!
//! To call a service, use [`Client::watch_instances`] to cache its instances in memory, and
//! [`InstanceCache::choose`] to pick one. Before an instance stops, [`KeepAlive::drain`] waits
//! until all such caches have stopped choosing it.
//!
//! Work is distributed in two ways. A ring maps any key to a worker, and a [`RingWatcher`] computes
//! the owner of a key. A shard set assigns shards to workers. Its shards are either static, or
//! there is one per registered instance. A [`ShardWorker`] starts and stops work as shards are
//! assigned and revoked. It stops all work when its [`Lease`] runs out, which happens before the
//! cluster reassigns that work.
//!
//! A shard set can also route keys, so that one worker at a time serves each key. Callers reach that
//! worker through a [`KeyRouter`], and the worker passes each request through its [`KeyGuard`].
//!
//! Exclusive access comes in two forms: [`Client::lock`] acquires a lock, and
//! [`Client::lead_unless`] campaigns in an election. Both return a [`HeldLock`], which reports when
//! the lock is lost. It also provides a fencing token, which increases with each new holder.
//!
//! The messages of the API are in [`wire`]. For an operation that has no method here, pass a
//! [`Call`] to [`Client::send`], and read the response with [`ApiResponse::json`].
//!
//! Two modules contain only logic, without sockets or clocks: `watch_state` orders the events of a
//! watch and tracks its position, and `shard_assignment` decides which shards a worker starts,
//! stops and releases.

mod acknowledger;
mod admin_socket;
mod backoff;
mod connections;
mod credentials;
mod download;
mod endpoints;
mod error;
mod event;
mod failures;
mod handshakes;
mod heartbeat_schedule;
mod held_lock;
mod history;
mod instance;
mod instance_cache;
mod key_guard;
mod key_router;
mod key_table;
mod learned_nodes;
mod lease;
mod line_stream;
mod locks;
mod name_watch;
mod periodic;
mod preferred_node;
mod registration;
mod rejected_token;
mod request;
mod ring;
mod session;
mod shard_assignment;
mod shard_feed;
mod shard_runner;
mod shard_worker;
mod shards;
mod subscriber;
mod timeouts;
mod watch;
mod watch_state;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use credentials::{Token, tls_config};
pub use download::Download;
pub use endpoints::with_tls;
pub use error::{Error, Problem};
pub use event::Event;
pub use heartbeat_schedule::HeartbeatSchedule;
pub use held_lock::{HeldLock, LockSettings, Loss};
pub use history::{Events, EventsRequest, Page};
pub use instance::Registration;
pub use instance_cache::{Chosen, InstanceCache};
pub use key_guard::{AdmitError, KeyGuard, Permit};
pub use key_router::{AttemptError, CallError, KeyRouter, RouteTimeout, TimeoutCause};
pub use key_table::Owner;
pub use learned_nodes::SingleNode;
pub use lease::Lease;
pub use name_watch::{NameItem, NameWatch};
pub use registration::{Ended, KeepAlive, Status};
pub use request::{ApiResponse, Call, path};
pub use ring::RingWatcher;
pub use roster_types::health::{CheckResult, CheckStatus, Health, HealthStatus};
pub use roster_types::names::{Incarnation, Revision};
pub use roster_types::ring::{Description as RingDescription, View as RingView};
pub use roster_wire as wire;
pub use roster_wire::error::{Code, Outcome};
pub use roster_wire::event::Action;
pub use roster_wire::instance::{InstanceView as Instance, RegisteredView as Registered};
pub use roster_wire::lock::{AcquiredView as AcquiredLock, LockMode};
pub use roster_wire::query::Order;
pub use roster_wire::session::SessionOpened as OpenedSession;
pub use roster_wire::subscriber::DrainView;
pub use session::{HeartbeatStatus, new_idempotency_key, session_number};
pub use session::{SessionHandle, SessionSettings};
pub use shard_runner::ShardRunner;
pub use shard_worker::{PrepareError, ShardWork, ShardWorker, ShardWorkerSettings};
pub use shards::ShardToken;
pub use subscriber::{new_subscriber_id, new_subscriber_id_on};
pub use watch::{Item, Watch, WatchRequest};

use crate::connections::Connections;
use crate::credentials::Authorization;
use crate::endpoints::Endpoints;
use crate::learned_nodes::REFRESH_INTERVAL;
use crate::periodic::Periodic;
use crate::preferred_node::RETURN_CHECK_INTERVAL;
use crate::timeouts::Timeouts;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Credentials, timeouts and backoff of a [`Client`].
#[derive(Clone, Debug)]
pub struct Options {
    /// PEM file with the CAs that issue the nodes' certificates; by default the system's CAs. The
    /// client rereads them when it rejects a certificate, so that CAs can be replaced without a
    /// restart.
    pub ca_file: Option<PathBuf>,
    /// The token with which the client authenticates itself.
    pub token: Option<Token>,
    /// Whether the client puts its endpoints into a random order, so that clients with the same list
    /// spread over the nodes. The default is true. Either way, the client prefers the first
    /// endpoint, and returns to it within a minute after it has recovered from a failure.
    pub shuffle_endpoints: bool,
    /// The name of the app that this process belongs to. When this process watches another app, it
    /// is listed under this name among that app's subscribers.
    pub app: Option<String>,
    /// The zone of this process; may be empty. [`InstanceCache::choose`] prefers instances in this
    /// zone if the app's policy sets `own_zone_first`.
    pub zone: String,
    /// Maximum time for one node to respond to a call. The default is longer than the node's own
    /// timeout.
    ///
    /// An idempotent call fails over sooner if there is time for another attempt. It tries the next
    /// node if no response has started within this node's share of `retry_timeout`. That share is
    /// `retry_timeout` divided by the number of nodes, but at least 2 s.
    pub call_timeout: Duration,
    /// How long a call, or the start of a watch, is retried across the nodes before it fails. Each
    /// node is tried at least once, and the last attempt may take the whole `call_timeout`. This
    /// timeout does not apply to resuming a watch.
    ///
    /// If this is zero, the client uses only the configured endpoints and learns no others.
    pub retry_timeout: Duration,
    /// Minimum timeout of a heartbeat request to one node. The timeout is normally half of the
    /// heartbeat interval, capped at 5 s.
    pub heartbeat_timeout_min: Duration,
    /// Time without any data after which a watch reconnects. Even without changes, nodes send a
    /// progress message (bookmark) at least every 10 s. A subscriber's watch receives one every
    /// second and reconnects after 2 s of silence.
    pub idle_timeout: Duration,
    /// Initial upper bound of the random pause between attempts. The bound doubles each time all
    /// nodes have been tried.
    pub backoff_min: Duration,
    /// Maximum backoff, unless a node asks for more with `Retry-After`.
    pub backoff_max: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            ca_file: None,
            token: None,
            shuffle_endpoints: true,
            app: None,
            zone: String::new(),
            call_timeout: Duration::from_secs(10),
            retry_timeout: Duration::from_secs(5),
            heartbeat_timeout_min: Duration::from_millis(250),
            idle_timeout: Duration::from_secs(30),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(5),
        }
    }
}

impl Options {
    /// Adds `https://` to the endpoints that have no scheme, if a token or a CA file is set.
    /// [`Client::with`] calls this, so that no token is sent in the clear by mistake.
    pub fn with_schemes(&self, endpoints: &str) -> String {
        if self.token.is_some() || self.ca_file.is_some() {
            with_tls(endpoints)
        } else {
            endpoints.to_owned()
        }
    }

    /// Returns true if the token is sent unencrypted. In that case, the client must send the token
    /// only to the configured endpoints, and never to addresses that it discovered from the
    /// cluster.
    fn exposes_token(&self, endpoints: &Endpoints) -> bool {
        self.token.is_some() && !endpoints.uses_tls()
    }
}

/// A client of one cluster. Clones are cheap and share connections.
#[derive(Clone, Debug)]
pub struct Client {
    connections: Arc<Connections>,
    endpoints: Arc<Endpoints>,
    /// When to read the cluster's member list. `None` if the client learns no addresses.
    member_refresh: Option<Arc<Periodic>>,
    /// When to check whether the client can return to an endpoint that it has left.
    return_check: Arc<Periodic>,
    liveness_checks: Arc<request::LivenessChecks>,
    authorization: Arc<Authorization>,
    options: Arc<Options>,
    /// See [`Client::stale`].
    is_stale: bool,
}

impl Client {
    /// Creates a client. `endpoints` are the API addresses of the nodes, separated by commas:
    /// `HOST:PORT`, or `https://HOST:PORT` for nodes with TLS. A random one is tried first.
    /// `unix:///PATH` names the admin socket of a node; write a comma in the path as `%2C`. Opens no
    /// connection yet.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the list is empty or an entry is not such an address.
    pub fn new(endpoints: &str) -> Result<Self, Error> {
        Self::with(endpoints, Options::default())
    }

    /// Like [`Client::new`], but with options such as credentials and timeouts. If a token or a CA
    /// file is set, `HOST:PORT` means `https://HOST:PORT`. To connect without TLS in that case,
    /// write `http://HOST:PORT`.
    ///
    /// # Errors
    /// Fails like [`Client::new`]. Also fails if the CA file or the token file cannot be used.
    pub fn with(endpoints: &str, options: Options) -> Result<Self, Error> {
        let mut endpoints = Endpoints::parse(&options.with_schemes(endpoints))?;
        if options.shuffle_endpoints {
            endpoints = endpoints.shuffled();
        }
        let connections = match (endpoints.uses_tls(), options.ca_file.as_deref()) {
            (true, ca_file) => Connections::with_tls(ca_file, endpoints.count() == 1)?,
            (false, Some(_)) if endpoints.socket().is_none() => {
                return Err(Error::Invalid(format!(
                    "a CA file is set, but these endpoints do not begin with https://: {endpoints}"
                )));
            }
            (false, _) => Connections::without_tls(endpoints.socket())?,
        };
        let authorization = Arc::new(Authorization::new(options.token.clone())?);
        let is_safe = !options.exposes_token(&endpoints);
        let learns = is_safe && endpoints.socket().is_none() && !options.retry_timeout.is_zero();
        Ok(Self {
            connections: Arc::new(connections),
            endpoints: Arc::new(endpoints),
            member_refresh: learns.then(|| Arc::new(Periodic::due_now(REFRESH_INTERVAL))),
            return_check: Arc::new(Periodic::new(RETURN_CHECK_INTERVAL)),
            liveness_checks: Arc::default(),
            authorization,
            options: Arc::new(options),
            is_stale: false,
        })
    }

    /// Returns a client for stale reads and watches, which a node serves from its own memory, even
    /// without a leader. The responses may be outdated, and omit heartbeat times, which only the
    /// leader knows. Nodes reject writes from this client.
    #[must_use]
    pub fn stale(&self) -> Self {
        Self { is_stale: true, ..self.clone() }
    }

    /// Returns a clone of this client with a different [`Options::retry_timeout`].
    #[must_use]
    pub fn retrying_for(&self, retry_timeout: Duration) -> Self {
        let options = Options { retry_timeout, ..Options::clone(&self.options) };
        Self { options: Arc::new(options), ..self.clone() }
    }

    /// Returns a client that uses a different token but shares this client's connections.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the token cannot be used.
    pub fn with_token(&self, token: Token) -> Result<Self, Error> {
        let authorization = Arc::new(Authorization::new(Some(token.clone()))?);
        let options = Arc::new(Options { token: Some(token), ..Options::clone(&self.options) });
        let mut client = Self { authorization, options, ..self.clone() };
        let exposes_token = |client: &Self| client.options.exposes_token(&self.endpoints);
        if exposes_token(&client) && !exposes_token(self) {
            client.endpoints = Arc::new(Endpoints::new(self.endpoints.configured().into()));
            client.member_refresh = None;
            client.return_check = Arc::new(Periodic::new(RETURN_CHECK_INTERVAL));
            client.liveness_checks = Arc::default();
        }
        Ok(client)
    }

    /// Sets fallback secrets for the client's token, for use during a token rotation. When a node
    /// rejects the current secret, this client and its clones switch to the last entry in `secrets`
    /// that differs from the rejected secret.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the client has no token, or one of the secrets cannot be used.
    pub fn set_secrets(&self, secrets: &[Token]) -> Result<(), Error> {
        self.authorization.set_spares(secrets)
    }

    /// Returns the timeouts of a call that may be retried on other nodes.
    fn timeouts(&self) -> Timeouts {
        let Options { call_timeout, retry_timeout, .. } = *self.options;
        Timeouts::divided_among(self.endpoints.node_count(), call_timeout, retry_timeout)
    }
}
