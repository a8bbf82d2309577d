//! The parts of Consul's HTTP API that nodes serve: reads of the catalogue, keys and sessions.

mod body;
mod keys;
mod nodes;
#[cfg(feature = "openapi")]
mod parameters;
mod query;
pub(crate) mod routes;
mod sessions;
mod transactions;
