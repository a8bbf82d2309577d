//! A node's data directory: its identity, owner, free space and write speed. The Raft log,
//! snapshots and history inside it are managed by `roster-storage`.

pub mod identity;
pub mod owner;
pub(crate) mod slow_writes;
pub(crate) mod space;
pub(crate) mod stored_access;
