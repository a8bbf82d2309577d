//! The part of Consul's HTTP API that finds services.

pub(crate) mod messages;
mod parameters;
pub(crate) mod routes;
