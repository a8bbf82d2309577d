//! General-purpose helpers that the node and the agent share: single-flight, rate limiting,
//! warnings before a limit, and atomic file replacement. They know nothing about Roster, and are
//! deterministic in the simulation.

pub mod atomic_file;
pub mod leaky_bucket;
pub mod limit_use;
pub mod log_limiter;
pub mod single_flight;
pub mod weak_map;
