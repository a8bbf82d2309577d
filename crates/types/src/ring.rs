//! Key lookup for hash rings: finds the workers that own a key.
//!
//! A client fetches a ring's [`Description`] and builds a [`View`] from it to look up keys locally.
//! Server nodes use a [`table::Table`], which they update as the ring changes.

pub mod arithmetic;
mod description;
pub mod table;
mod view;

pub use description::{Description, Malformed, VERSION};
pub use view::View;

/// The name of the ring's hashing algorithm. A client must not compute key owners locally for a
/// ring whose algorithm it does not recognize.
pub const KIND: &str = "jump-probe-1";
