//! Stores a node's data on disk.
//!
//! - [`disk`] stores the Raft log, the vote and the snapshots.
//! - [`history`] stores the event history.
//! - [`version`] lets the state machine publish each new version of the state to readers.
//! - [`volume`] abstracts the storage that holds the Raft log and the event history.
//!
//! The state itself and everything that changes it live in `roster-registry`.

pub mod disk;
pub mod history;
mod raft_runtime;
pub mod raft_types;
pub mod version;
pub mod volume;
