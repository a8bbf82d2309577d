//! The types of JSON bodies, one file per resource. They are separate from the domain types, so
//! that the state machine can change without changing the API.

pub(crate) mod app;
pub(crate) mod assignment;
pub(crate) mod batch;
pub(crate) mod cluster;
pub(crate) mod document;
pub(crate) mod entries;
pub(crate) mod event;
pub(crate) mod heartbeat;
pub(crate) mod instance;
pub(crate) mod keys;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod ring;
pub(crate) mod scalar;
pub(crate) mod self_preservation;
pub(crate) mod session;
pub(crate) mod shard;
pub(crate) mod shard_set;
pub(crate) mod token;
