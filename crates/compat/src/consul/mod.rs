//! The part of Consul's HTTP API that finds services.

mod nodes;
#[cfg(feature = "openapi")]
mod parameters;
pub(crate) mod routes;
