//! The part of Consul's HTTP API that finds services.

pub(crate) mod messages;
pub(crate) mod routes;
