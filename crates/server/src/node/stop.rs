//! Shuts a node down, in the order that is least disruptive for its clients.

use std::time::Duration;

use roster_world as world;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::start_error::StartError;
use crate::replica::raft_node::RaftNode;
use crate::watch::Watches;

/// Timeout for a stopping node to write the committed index to its Raft log.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The tasks that serve a node's ports.
pub struct Ports {
    /// The tasks that serve clients. They have already been told to stop.
    pub clients: TaskTracker,
    pub peers: JoinHandle<()>,
    pub peers_stop: CancellationToken,
}

impl Ports {
    async fn close(self) {
        self.clients.close();
        self.clients.wait().await;
        self.peers_stop.cancel();
        drop(self.peers.await);
    }
}

/// Stops a node. `running` is `None` if Raft was never started. `error` is `None` if the stop was
/// requested.
pub async fn stop(
    running: Option<&RaftNode>,
    watches: &Watches,
    ports: Ports,
    error: Option<&StartError>,
) {
    match running {
        Some(running) => stop_running(running, ports, error).await,
        None => ports.close().await,
    }
    // Do this even after a failed start: a history whose opening is interrupted over and over is
    // treated as damaged.
    watches.stop().await;
    let applied = running.map(|running| running.replica.applied());
    tracing::info!(revision = applied, "stopped");
}

async fn stop_running(running: &RaftNode, ports: Ports, error: Option<&StartError>) {
    let term = running.replica.term();
    let applied = running.replica.applied();
    match error {
        None => tracing::info!(term, revision = applied, "stopping"),
        Some(StartError::Unfit(problem)) => {
            tracing::error!(term, revision = applied, "stopping: {problem}");
        }
        Some(why) => {
            tracing::error!(term, revision = applied, "stopping because of an error: {why}");
        }
    }
    running.member_changes.hand_over_before_stop().await;
    // A follower closes its peer port last, since unfinished reads may need more entries from the
    // leader. A node that is still the leader closes it immediately, which makes the others elect a
    // new leader.
    if running.replica.raft.leading_term().is_some() {
        ports.peers_stop.cancel();
    }
    ports.close().await;
    if let Err(e) = running.replica.raft.shutdown().await {
        tracing::warn!("Raft did not stop cleanly: {e}");
    }
    // Errors are ignored: the next start checks the history's files, and learns the committed
    // index from the leader.
    let log = running.storage.log.clone();
    let write = move || log.write_committed().and_then(|()| log.wait_until_written());
    drop(timeout(LAST_WRITE_TIMEOUT, world::blocking(write)).await);
}
