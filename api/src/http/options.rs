//! The API's settings.

use std::sync::Arc;

use http::Extensions;
use serde_json::{Map, Value};

use crate::http::budget::Accounts;
use crate::http::node_limits::NodeLimits;
use crate::http::traffic::Traffic;
use crate::subscribers::Subscribers;

/// Maximum size of a request body. A batch of 5,000 typical registrations takes half of this.
const BODY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Handling of requests without a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Authentication {
    /// Tokens are ignored, and every caller has full access.
    #[default]
    Off,
    /// Requests without a token have full access; requests with a token are limited to its grants.
    /// Meant as a transition while tokens are rolled out to a cluster's clients.
    Optional,
    /// Requests without a token get the grants of the token named `anonymous`, if it exists.
    Required,
}

/// The API's settings. They cannot be changed after startup.
#[derive(Clone, Debug)]
pub struct ApiOptions {
    pub authentication: Authentication,
    /// The host names that clients use to reach this node, if known. If set, a request without a
    /// token is rejected unless its `Host` header is one of these names, `localhost` or an IP
    /// address. This protects against DNS rebinding attacks by malicious web pages.
    pub host_names: Option<Vec<String>>,
    /// Maximum size of a request body in bytes; larger ones get 413 `too-large`.
    pub body_bytes_max: usize,
    /// The node's limits, and what each token uses of them.
    pub accounts: Arc<Accounts>,
    /// The version reported by `/version`.
    pub version: String,
    /// The name of the cluster's datacenter, in lower case.
    pub datacenter: String,
    /// The request counters for metrics.
    pub traffic: Traffic,
    /// The clients that subscribe to apps through this node.
    pub subscribers: Subscribers,
    /// The node's settings, keyed by name, for `roster diagnose`. None of the values is secret.
    pub settings: Map<String, Value>,
    /// Returns the last lines of the node's text log (not the Raft log), oldest first.
    pub log: fn() -> Vec<String>,
    /// Options for routes that other crates define, keyed by type.
    pub extensions: Extensions,
}

impl Default for ApiOptions {
    fn default() -> Self {
        Self {
            authentication: Authentication::default(),
            host_names: None,
            body_bytes_max: BODY_BYTES_MAX,
            accounts: Arc::new(Accounts::new(NodeLimits::default())),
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
