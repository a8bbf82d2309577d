//! The data directory of a node: whose it is, how much space it has, and how fast it is. The Raft log,
//! the snapshots and the history in it belong to `roster-storage`.

pub mod identity;
pub mod owner;
pub(crate) mod slow_writes;
pub(crate) mod space;
pub(crate) mod stored_access;
