//! The part of a hash ring that finds the owners of keys. Clients fetch a [`Description`] and build a
//! [`View`] from it. Nodes keep a [`table::Table`] up to date.

pub mod arithmetic;
mod description;
pub mod table;
mod view;

pub use description::{Description, Malformed, VERSION};
pub use view::View;

/// The name of the algorithm. A client that does not know it must not compute owners.
pub const KIND: &str = "jump-probe-1";
