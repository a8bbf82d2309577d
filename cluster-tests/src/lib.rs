//! Runs and checks whole clusters: in simulated time, or as real processes with real sockets and
//! disks.
//!
//! - [`cluster`] starts, stops, pauses and kills nodes. If the test is [`simulated`], the nodes run
//!   in a [`simulation`], which can also inject network, disk and clock faults. The [`fuzzer`]
//!   generates clusters, clients and faults from a seed.
//! - For real processes, [`faults`] damages files, and [`ports`] finds free addresses.
//! - [`balancer`] puts one address in front of several nodes.
//! - [`client`] sends single requests to one node.
//! - [`load`], [`churn`] and [`fleet`] generate continuous traffic.
//! - [`locks`] sends lock and election requests, and [`sets`] sends shard set requests.
//! - [`xds`] is an xDS client that connects to agents.
//! - [`history`] checks that acknowledged registrations are not lost.
//! - [`watch`] checks that all watch streams agree on one history.
//! - [`rings`] checks that all nodes report the same key owners for each version of a hash ring.
//! - [`workers`] runs processes that work on shards or under a lock, and checks that no two of them
//!   hold the same shard or lock.
//! - [`metrics`] reads `/metrics`.
//! - [`wait`] waits for conditions.
//! - [`seed`] makes random choices reproducible.
//!
//! The scenarios are in `tests/`. They check nodes only from the outside: through their responses,
//! their logs and the files in their data directories.

pub mod balancer;
pub mod churn;
pub mod client;
pub mod cluster;
pub mod faults;
pub mod fleet;
pub mod fuzzer;
pub mod history;
pub mod load;
pub mod locks;
pub mod metrics;
pub mod ports;
mod process;
pub mod rings;
pub mod seed;
pub mod sets;
pub mod simulation;
pub mod wait;
pub mod watch;
pub mod workers;
pub mod xds;

pub use simulator::{apply, simulated};

/// Creates a client of Roster that tries `endpoints` in the given order, so that a scenario knows
/// which node the client uses.
pub fn client_in_order(endpoints: &str) -> roster_client::Client {
    client_in_order_with(endpoints, roster_client::Options::default())
}

/// Like [`client_in_order`], with options.
pub fn client_in_order_with(
    endpoints: &str,
    options: roster_client::Options,
) -> roster_client::Client {
    let options = roster_client::Options { shuffle_endpoints: false, ..options };
    roster_client::Client::with(endpoints, options).expect("the endpoints and options are valid")
}
