//! The server process: what `roster serve` runs.
//!
//! - [`node`]: one node from its start to its end: identity, threads, disk space, the HTTP port.
//! - `raft`: the connections between nodes, elections, and how a cluster forms.
//! - `leader`: how a request reaches the leader, and what the leader does: it answers requests,
//!   evicts expired sessions, and rebalances shards.
//! - `leases`: the last heartbeat of each session, and which expired sessions may be evicted when.
//! - `tls`: the certificates of a node, and encrypted connections.
//! - `watch`: the fan-out of changes to watchers, and the event history.
//! - [`config`], `metrics`, [`logging`].
//!
//! The replicated state is in `roster-registry`, the HTTP API in `roster-api` and
//! `roster-compat`.

pub mod config;
mod leader;
mod leases;
pub mod logging;
mod metrics;
pub mod node;
mod raft;
mod tls;
mod watch;

/// Version of this binary.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
