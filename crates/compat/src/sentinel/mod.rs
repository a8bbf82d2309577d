//! Implements the Sentinel dashboard's API for registering and listing clients, which Sentinel
//! calls machines.

mod forms;
pub(crate) mod machine_rejections;
pub(crate) mod messages;
pub(crate) mod paths;
mod rare_heartbeats;
pub(crate) mod routes;
pub(crate) mod settings;
#[cfg(feature = "openapi")]
mod shapes;
