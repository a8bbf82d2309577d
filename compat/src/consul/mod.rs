//! The part of Consul's HTTP API that finds services.

pub(crate) mod messages;
#[cfg(feature = "openapi")]
mod parameters;
pub(crate) mod routes;
