//! Liveness and readiness probes of individual nodes.

use std::time::Duration;

use futures::future::join_all;
use roster_client::{Call, Error, Options};

use crate::connect::connection::Connection;

/// Overall timeout of a probe. It is short because health checks usually run periodically.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether at least one node responds to a liveness probe.
pub(crate) async fn is_any_alive(connection: &Connection) -> bool {
    let nodes = connection.nodes().into_iter();
    let probes = nodes.map(|node| send_probe(connection.at(node), Call::get("/livez".into())));
    join_all(probes).await.iter().any(Result::is_ok)
}

/// Sends a health check to one node.
pub(crate) async fn send_probe(node: Connection, check: Call) -> Result<(), Error> {
    let options =
        Options { call_timeout: NODE_TIMEOUT, retry_timeout: Duration::ZERO, ..Options::default() };
    node.client_with(options)?.send(check).await.map(drop)
}
