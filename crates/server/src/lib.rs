//! The Roster server, as run by `roster serve`.
//!
//! Each module depends only on the modules listed after it:
//!
//! - [`node`]: the lifecycle of a node, and its handlers for the API and for its peers.
//! - `metrics`: the metrics served at `/metrics`.
//! - `replica`: the node as a running cluster member: status, membership and periodic maintenance.
//! - `leader`: forwarding of requests to the leader, and the leader's work: serving requests,
//!   evicting expired sessions and rebalancing shards.
//! - `leases`: the last heartbeat of each session, and the policy for evicting expired sessions.
//! - `watch`: the fan-out of changes to watchers, and the event history.
//! - `raft`: connections between nodes, elections and cluster bootstrap.
//! - `listen`: the listening ports and the admin socket.
//! - `tls`: the node's certificates, and encrypted connections.
//! - [`disk`]: the data directory, its identity and its free space.
//! - [`config`], [`logging`] and [`runtime`]: settings, log output, and threads and the process.
//!
//! The replicated state is in `roster-registry`, the HTTP API in `roster-api` and
//! `roster-compat`.

pub mod config;
pub mod disk;
mod leader;
mod leases;
mod listen;
pub mod logging;
mod metrics;
pub mod node;
pub mod observed;
mod raft;
mod replica;
pub mod runtime;
mod tls;
mod watch;

/// Version of this binary.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
