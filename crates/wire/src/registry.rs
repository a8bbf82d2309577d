//! Builds API messages from the state machine's records, one file per resource.

mod app;
pub mod assignment;
mod document;
mod host;
mod instance;
mod kv;
mod lock;
mod ring;
mod self_preservation;
pub mod session;
mod shard;
mod shard_set;
mod token;
