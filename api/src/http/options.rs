//! The API's settings.

use http::Extensions;
use serde_json::{Map, Value};

use crate::http::traffic::Traffic;
use crate::subscribers::Subscribers;

/// Maximum size of a request body: twice that of a batch of 5,000 typical registrations.
const BODY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Handling of requests without a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Authentication {
    /// Everybody may do everything.
    #[default]
    Off,
    /// Requests without a token may do everything; requests with a token are limited to its grants.
    /// Meant as a transition while the clients of a cluster are being given tokens.
    Optional,
    /// Requests without a token only have the grants of the token `anonymous`, if there is one.
    Required,
}

/// Settings of the API, fixed at start.
#[derive(Clone, Debug)]
pub struct ApiOptions {
    pub authentication: Authentication,
    /// The names under which clients call this node, if they are known. The node then rejects
    /// requests without a token unless their `Host` is one of them, `localhost` or an IP address,
    /// because a malicious web page could send such requests through a browser (DNS rebinding).
    pub host_names: Option<Vec<String>>,
    /// Maximum size of a request body in bytes; larger ones get 413 `too-large`.
    pub body_bytes_max: usize,
    pub limits: NodeLimits,
    /// The version reported by `/version`.
    pub version: String,
    /// The name of the cluster's datacentre, in lower case.
    pub datacenter: String,
    /// The counters of requests.
    pub traffic: Traffic,
    /// The clients that follow apps at this node.
    pub subscribers: Subscribers,
    /// The node's settings by their names, for `roster diagnose`. None of the values is secret.
    pub settings: Map<String, Value>,
    /// Returns the last lines of the node's text log (not the Raft log), oldest first.
    pub log: fn() -> Vec<String>,
    /// What the routes of other crates need, by its type.
    pub extensions: Extensions,
}

impl Default for ApiOptions {
    fn default() -> Self {
        Self {
            authentication: Authentication::default(),
            host_names: None,
            body_bytes_max: BODY_BYTES_MAX,
            limits: NodeLimits::default(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            datacenter: "dc1".into(),
            traffic: Traffic::default(),
            subscribers: Subscribers::default(),
            settings: Map::new(),
            log: Vec::new,
            extensions: Extensions::new(),
        }
    }
}

/// What all clients of a node may use together. The default quotas of a token are parts of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLimits {
    pub connections: u64,
    /// Watches, long polls and waits for locks.
    pub watches: u64,
    /// Bytes of the requests that are being served, and of the responses that are being sent.
    pub bytes_in_flight: u64,
    /// Size of the state in bytes, as counted for quotas, at which nothing more is stored.
    pub state_bytes: u64,
    /// Number of searches and long lists that run at the same time; at least 1.
    pub background_tasks: u64,
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self {
            connections: 50_000,
            watches: 20_000,
            bytes_in_flight: 256 << 20,
            state_bytes: 2 << 30,
            background_tasks: 2,
        }
    }
}
