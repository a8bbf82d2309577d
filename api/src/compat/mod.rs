//! The protocols of other systems, one folder for each.

pub(crate) mod consul;
pub(crate) mod discovery;
pub(crate) mod eureka;
pub(crate) mod foreign_paths;
pub(crate) mod prometheus;
pub(crate) mod sentinel;

use crate::state::ApiRouter;

/// Returns the routes of all these protocols.
pub(crate) fn router() -> ApiRouter {
    ApiRouter::new()
        .merge(consul::routes::router())
        .merge(eureka::routes::router())
        .merge(prometheus::routes::router())
        .merge(sentinel::routes::router())
}
