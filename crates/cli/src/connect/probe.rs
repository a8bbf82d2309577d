//! Asks single nodes whether they are alive or ready.

use std::time::Duration;

use futures::future::join_all;
use roster_client::{Call, Error, Options};

use crate::connect::connection::Connection;

/// The total time limit for a node's response. It is short because health checks are repeated anyway.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether the process of at least one node answers.
pub(crate) async fn is_any_alive(connection: &Connection) -> bool {
    let nodes = connection.nodes().into_iter();
    let asked = nodes.map(|node| ask(connection.at(node), Call::get("/livez".into())));
    join_all(asked).await.iter().any(Result::is_ok)
}

/// Sends a health check to one node.
pub(crate) async fn ask(node: Connection, check: Call) -> Result<(), Error> {
    let options =
        Options { call_timeout: NODE_TIMEOUT, retry_timeout: Duration::ZERO, ..Options::default() };
    node.client_with(options)?.send(check).await.map(drop)
}
