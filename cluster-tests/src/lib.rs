//! Runs and checks whole clusters: in simulated time, or as real processes with real sockets and
//! disks.
//!
//! - [`cluster`] starts, stops, pauses and kills nodes. It does so in a [`simulation`] if the test is
//!   [`simulated`], which adds faults of the network, the disks and the clocks. The [`fuzzer`] draws
//!   clusters, clients and faults from a seed.
//! - For real processes, [`faults`] damages files, and [`ports`] finds free addresses.
//! - [`balancer`] puts one address in front of several nodes.
//! - [`client`] sends single requests to one node; [`load`], [`churn`] and [`fleet`] generate
//!   continuous traffic; [`locks`] and [`sets`] cover locks, elections and shard sets; [`xds`] calls an agent.
//! - [`history`] checks that acknowledged registrations are kept, [`watch`] that all watch streams
//!   tell one history, [`rings`] that each version (epoch) of a ring has one assignment.
//! - [`workers`] work on shards or under a lock, and check that no two do so on the same one.
//! - [`metrics`] reads `/metrics`, [`wait`] waits for conditions, [`seed`] makes random choices
//!   reproducible.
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
