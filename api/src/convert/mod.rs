//! Conversions between the messages in `roster_wire` and the node's types, one file per resource.
//! Requests are validated and converted into commands, and the node's results are converted into
//! responses. Responses that depend only on the replicated state have their constructors in
//! `roster_wire` instead.

pub(crate) mod app;
pub mod assignment;
pub(crate) mod batch;
pub(crate) mod cluster;
pub(crate) mod document;
pub(crate) mod event;
pub(crate) mod instance;
pub mod kv;
pub(crate) mod lock;
pub(crate) mod ring;
pub mod scalar;
pub(crate) mod self_preservation;
pub(crate) mod session;
pub(crate) mod shard_alarms;
pub(crate) mod shard_set;
pub(crate) mod token;
