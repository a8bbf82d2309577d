//! The messages of the HTTP API, one file per resource. The server, the Rust client, the command
//! line and the tests all use these types. They are separate from the types of the registry, so
//! that the state machine can change without changing the API.
//!
//! A type named `…Body` is the body of a request, and rejects unknown fields. The node validates
//! its values. Response types ignore unknown fields, and use strings for enumerations that a newer
//! node may extend (event kinds, states and reasons). An unknown error code is
//! [`error::Code::Other`].
//!
//! The doc comments of the messages and their fields are part of the OpenAPI document, which is
//! generated with the `openapi` feature. The `registry` feature adds the code that depends on the
//! state machine, which clients do not need.

pub mod app;
pub mod assignment;
pub mod balancing;
pub mod batch;
pub mod check;
pub mod cluster;
#[cfg(feature = "registry")]
pub mod consul;
#[cfg(feature = "registry")]
pub mod discovery;
pub mod document;
pub mod error;
pub mod event;
pub mod headers;
pub mod heartbeat;
pub mod host;
pub mod instance;
pub mod keys;
pub mod kv;
pub mod list;
pub mod lock;
pub mod metadata;
pub mod name_watch;
pub mod query;
#[cfg(feature = "registry")]
pub mod registry;
pub mod ring;
pub mod scalar;
#[cfg(feature = "openapi")]
pub mod schemas;
pub mod self_preservation;
pub mod session;
pub mod shard;
pub mod shard_set;
pub mod subscriber;
pub mod token;
