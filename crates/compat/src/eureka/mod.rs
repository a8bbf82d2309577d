//! Eureka's REST API.

pub(crate) mod messages;
mod query;
pub(crate) mod routes;
mod vips;
