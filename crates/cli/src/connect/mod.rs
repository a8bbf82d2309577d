//! Connecting to a cluster: addresses, credentials, and requests to individual nodes.

pub mod connection;
pub(crate) mod login_file;
pub mod nodes;
pub(crate) mod probe;
#[cfg(test)]
pub(crate) mod samples;
pub(crate) mod survey;
