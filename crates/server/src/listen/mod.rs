//! The ports of a node and its admin socket. They accept connections, and pass the requests on to a
//! service that they are given.

pub mod admin_socket;
pub mod frames;
mod http1;
pub mod http_server;
pub mod rejections;

use std::time::Duration;

use http::HeaderName;

/// Interval of keep-alive probes between nodes. HTTP/2 has probes of its own; frames use those of TCP.
pub const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);
/// Time without a response to keep-alive probes after which a connection is closed. This detects a
/// peer that lost power or network, and so could not close the connection itself.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The header in which a node sends its id with every call to a peer.
pub const FROM: HeaderName = HeaderName::from_static("roster-from");

/// Maximum size of a call between nodes, and of its response. Far above what even a batch of forwarded
/// requests needs. Snapshots are streamed, and may be larger.
pub const CALL_BYTES_MAX: usize = 64 << 20;
