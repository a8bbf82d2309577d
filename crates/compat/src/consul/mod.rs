//! The service discovery subset of Consul's HTTP API.

mod nodes;
#[cfg(feature = "openapi")]
mod parameters;
pub(crate) mod routes;
