//! The replicated state machine.
//!
//! [`catalog::Catalog`] is the state that every node agrees on. [`command::Command`] lists all
//! changes to it, and [`catalog::Catalog::apply`] is the only way to make them. Nothing here reads
//! a clock, generates random numbers, or opens a file or a socket. Time is passed in as an
//! argument, so the same commands give the same state on every node (invariant S9; ARCHITECTURE.md
//! lists the invariants by number).

pub mod access;
pub mod availability;
pub mod binary;
pub mod catalog;
pub mod command;
pub mod events;
pub mod eviction;
pub mod histogram;
pub mod instance_profile;
pub mod kv;
pub mod lock;
pub mod msgpack;
pub mod quota;
mod records;
pub mod ring;
pub mod shards;
pub mod version;

pub use roster_types::{duration, health, limits, names};
