//! Conversions between the messages of `roster_wire` and the node, one file per resource. Requests
//! are validated and become commands, and what the node reports becomes answers. A response that
//! needs nothing but the replicated state has its constructor in `roster_wire`.

pub(crate) mod app;
pub(crate) mod assignment;
pub(crate) mod batch;
pub(crate) mod cluster;
pub(crate) mod document;
pub(crate) mod event;
pub(crate) mod instance;
pub(crate) mod lock;
pub(crate) mod ring;
pub mod scalar;
pub(crate) mod self_preservation;
pub(crate) mod session;
pub(crate) mod shard_set;
pub(crate) mod token;
