//! Runs and checks whole clusters: real processes, real sockets, real disks.
//!
//! - [`cluster`] starts, stops, pauses and kills nodes; [`faults`] damages files and fills disks;
//!   [`network`] delays, cuts and resets the connections between nodes; [`ports`] finds free addresses;
//!   [`balancer`] puts one address in front of several nodes.
//! - [`client`] sends single requests to one node; [`load`], [`churn`] and [`fleet`] generate
//!   continuous traffic; [`locks`] and [`sets`] cover locks, elections and shard sets.
//! - [`history`] checks that acknowledged registrations are kept, [`watch`] that all watch streams
//!   tell one history, [`rings`] that each version (epoch) of a ring has one assignment.
//! - [`workers`] starts the processes `bin/shard-worker.rs` and `bin/lock-holder.rs`;
//!   [`exclusive_work`] and [`work_log`] detect if two of these processes work on one shard at the
//!   same time.
//! - [`metrics`] reads `/metrics`, [`wait`] waits for conditions, [`seed`] makes random choices
//!   reproducible.
//!
//! The scenarios are in `tests/`. They check nodes only from the outside: through their answers,
//! their logs and the files in their data folders.

pub mod balancer;
pub mod churn;
pub mod client;
pub mod cluster;
pub mod exclusive_work;
pub mod faults;
pub mod fleet;
pub mod history;
pub mod load;
pub mod locks;
pub mod metrics;
pub mod network;
pub mod ports;
pub mod rings;
pub mod seed;
pub mod sets;
pub mod wait;
pub mod watch;
pub mod work_log;
pub mod workers;
