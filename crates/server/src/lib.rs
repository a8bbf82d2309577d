//! The server process: what `roster serve` runs.
//!
//! Each module uses only those that follow it:
//!
//! - [`node`]: one node from its start to its stop, and its responses to the API and to its peers.
//! - `metrics`: what `/metrics` shows.
//! - `replica`: the node as a running member: its status, the membership, periodic maintenance.
//! - `leader`: how a request reaches the leader, and what the leader does: it answers requests,
//!   evicts expired sessions, and rebalances shards.
//! - `leases`: the last heartbeat of each session, and which expired sessions may be evicted when.
//! - `watch`: the fan-out of changes to watchers, and the event history.
//! - `raft`: the connections between nodes, elections, and how a cluster forms.
//! - `listen`: the ports and the admin socket.
//! - `tls`: the certificates of a node, and encrypted connections.
//! - [`disk`]: the data directory: its identity and its free space.
//! - [`config`], [`logging`], and [`runtime`]: the threads and the process.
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
