//! Makes messages from the records of the state machine, in a file for each resource.

mod app;
mod assignment;
mod document;
mod host;
mod instance;
mod lock;
mod ring;
mod self_preservation;
pub mod session;
mod shard;
mod shard_set;
mod token;
