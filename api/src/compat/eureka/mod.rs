//! Eureka's REST API.

pub(crate) mod messages;
pub(crate) mod routes;
