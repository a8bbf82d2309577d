//! The way to a cluster: its addresses and credentials, and its single nodes.

pub mod connection;
pub(crate) mod login_file;
pub mod nodes;
pub(crate) mod probe;
#[cfg(test)]
pub(crate) mod samples;
pub(crate) mod survey;
