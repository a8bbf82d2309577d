//! The part of Consul's HTTP API that finds services.

#[cfg(feature = "openapi")]
mod parameters;
pub(crate) mod routes;
