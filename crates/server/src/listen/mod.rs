//! A node's TCP ports and admin socket. They accept connections and pass the requests to a service
//! supplied by the caller.

pub mod admin_socket;
pub mod frames;
mod http1;
pub mod http_server;
pub mod rejections;

use std::time::Duration;

use http::HeaderName;

/// Interval between keep-alive probes between nodes. HTTP/2 connections use pings, and framed
/// connections use TCP keep-alive.
pub const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);
/// Time without a response to keep-alive probes after which a connection is closed. This detects a
/// peer that lost power or network, and so could not close the connection itself.
pub const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of bytes that wait in the kernel to be sent to another node. By default, the
/// kernel takes megabytes at once, which would hide whether a transfer is making progress.
pub const UNSENT_BYTES_MAX: usize = 16 << 10;

/// The header in which a node sends its id with every call to a peer.
pub const FROM: HeaderName = HeaderName::from_static("roster-from");

/// Maximum size in bytes of a request or response between nodes. The limit is far above the size of
/// any batch of forwarded requests. It does not apply to snapshots, which are streamed.
pub const CALL_BYTES_MAX: usize = 64 << 20;
