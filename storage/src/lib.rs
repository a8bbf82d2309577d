//! A node's data on disk: the Raft log, the vote and the snapshots in [`disk`], and the event
//! history in [`history`]. The state machine publishes each new [`version`] of the state for
//! readers. Log and history are on a [`volume`].
//!
//! The state itself and everything that changes it live in `roster-registry`.

pub mod disk;
pub mod history;
mod raft_runtime;
pub mod raft_types;
pub mod version;
pub mod volume;
