//! Child processes and signals.

pub mod child_guard;
pub(crate) mod executable;
pub(crate) mod family;
pub mod leased_command;
pub(crate) mod process;
pub(crate) mod run_locked;
pub(crate) mod shard_processes;
pub mod shutdown;
