//! Prometheus' HTTP service discovery.

pub(crate) mod messages;
pub(crate) mod routes;
mod sharded;
