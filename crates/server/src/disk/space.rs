//! Keeps the node from filling its disk. When free space falls below a reserve, the node becomes
//! read-only, raises an alarm and transfers leadership. It recovers automatically when there is
//! space again (invariant L4). The reserve is for the writes that a read-only node still makes:
//! votes and a last snapshot.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_api::registry::Alarm;
use roster_registry::names::NodeId;
use roster_storage::volume::Volume;
use roster_util::log_limiter::LogLimiter;
use roster_world::wall_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Interval between checks of the free disk space. Even at 500 MB/s, it takes two intervals to use
/// up a reserve of 256 MiB, so the node notices the shortage before the disk is completely full.
pub const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Disk space that a snapshot must leave free, so that the node can still store its Raft votes.
pub const VOTES_BYTES: u64 = 16 << 20;

/// Upper limit for the recovery margin, in bytes. After its disk was full, a node accepts writes
/// again only when the free space exceeds the reserve by this margin.
const RECOVERY_MARGIN_MAX: u64 = 32 << 20;

#[derive(Debug)]
pub struct DiskGuard {
    node: NodeId,
    volume: Arc<dyn Volume>,
    path: PathBuf,
    reserve_bytes: u64,
    full: watch::Sender<FullDisks>,
    /// Nodes that reported a full disk in their last status response. Updated only while this node
    /// is the leader.
    full_nodes: Mutex<BTreeSet<NodeId>>,
    /// Logs failures to check the free space, suppressing duplicate messages.
    warnings: LogLimiter,
}

/// Records whether this node must reject writes because of full disks. The cause can be this node's
/// own disk, or the disks of too many nodes in the cluster.
#[derive(Clone, Debug, Default)]
pub struct FullDisks {
    /// Set while the disk of this node is full.
    pub own: Option<Full>,
    /// Set while so many nodes have full disks that no write can be committed. The leader
    /// determines this, and the other nodes learn it from the leader.
    pub majority: Option<Full>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{why}")]
pub struct Full {
    /// Time at which disk space ran low, in milliseconds since 1970.
    pub since_ms: u64,
    /// Message for users: which disks are full, and what to do.
    pub why: String,
}

impl Full {
    pub fn alarm(self, code: &str) -> Alarm {
        Alarm::new(code, self.since_ms, self.why)
    }
}

impl DiskGuard {
    pub fn new(node: NodeId, volume: Arc<dyn Volume>, path: PathBuf, reserve_bytes: u64) -> Self {
        let guard = Self {
            node,
            volume,
            path,
            reserve_bytes,
            full: watch::Sender::default(),
            full_nodes: Mutex::default(),
            warnings: LogLimiter::default(),
        };
        guard.measure();
        guard
    }

    /// Returns `Ok` if this node accepts writes. Otherwise, the error explains the cause and how to
    /// fix it.
    pub fn writable(&self) -> Result<(), Full> {
        self.full.borrow().own.clone().map_or(Ok(()), Err)
    }

    /// Returns `Ok` if this node accepts writes and a majority of the nodes has disk space for
    /// them. Otherwise, the error explains the cause and how to fix it.
    pub fn committable(&self) -> Result<(), Full> {
        let full = self.full.borrow();
        full.own.as_ref().or(full.majority.as_ref()).cloned().map_or(Ok(()), Err)
    }

    pub fn full(&self) -> FullDisks {
        self.full.borrow().clone()
    }

    /// Returns a receiver that changes whenever a disk becomes full or has space again.
    pub fn changes(&self) -> watch::Receiver<FullDisks> {
        self.full.subscribe()
    }

    /// Waits until so many disks are full that a write can no longer be stored on a majority of the
    /// nodes. Returns a user-facing message that describes the problem.
    pub async fn majority_is_full(&self) -> String {
        let mut changes = self.changes();
        loop {
            let full = changes.borrow_and_update().majority.clone();
            if let Some(full) = full {
                return full.why;
            }
            // Never an error, since this guard holds the sender.
            drop(changes.changed().await);
        }
    }

    /// Returns the nodes whose disks are full. `responses` has an entry for each node: whether its
    /// disk is full, or `None` if the node did not respond in time, in which case its previous
    /// response is used.
    pub fn find_full_nodes(
        &self,
        responses: impl Iterator<Item = (NodeId, Option<bool>)>,
    ) -> BTreeSet<NodeId> {
        let mut full_nodes = self.full_nodes.lock();
        let is_full = |(id, is_full): (_, Option<bool>)| {
            is_full.unwrap_or_else(|| full_nodes.contains(&id)).then_some(id)
        };
        *full_nodes = responses.filter_map(is_full).collect();
        full_nodes.clone()
    }

    /// Records whether full disks prevent the cluster from committing writes, and logs when this
    /// changes. Pass `Some` if too many nodes have full disks, and `None` otherwise.
    pub fn set_majority(&self, found: Option<Full>) {
        self.full.send_if_modified(|full| {
            match (&full.majority, &found) {
                (None, Some(new)) => tracing::error!("{}", new.why),
                (Some(_), None) => tracing::warn!(
                    "a majority of the nodes has free disk space again; the cluster accepts writes"
                ),
                (Some(_), Some(_)) | (None, None) => {}
            }
            let changed = full.majority != found;
            full.majority = found;
            changed
        });
    }

    /// Returns the free space below which the disk counts as full.
    pub fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes
    }

    /// Returns the free bytes on the disk, excluding the space reserved for root.
    pub fn free_bytes(&self) -> std::io::Result<u64> {
        self.volume.free_bytes(&self.path)
    }

    /// Checks the free space and records whether the disk is full. To prevent flapping, a full disk
    /// counts as full until the free space exceeds the reserve by 10% or by
    /// [`RECOVERY_MARGIN_MAX`], whichever is smaller.
    pub fn measure(&self) {
        let free = match self.free_bytes() {
            Ok(free) => free,
            Err(e) => {
                let dir = self.path.display();
                let problem = format!("cannot check the free disk space of {dir}: {e}");
                return self.warnings.warn(problem);
            }
        };
        self.full.send_if_modified(|full| self.judge(free, &mut full.own));
    }

    /// Updates the disk-full status in `full` from the number of `free` bytes. Returns whether the
    /// status changed.
    fn judge(&self, free: u64, full: &mut Option<Full>) -> bool {
        let more =
            if full.is_some() { (self.reserve_bytes / 10).min(RECOVERY_MARGIN_MAX) } else { 0 };
        let wanted = self.reserve_bytes.saturating_add(more);
        match (free >= wanted, full.is_some()) {
            (true, true) => {
                tracing::warn!(
                    free_mib = free >> 20,
                    "enough free disk space again, accepting writes"
                );
                *full = None;
                true
            }
            (false, false) => {
                let why = format!(
                    "node {} is rejecting writes because its disk is nearly full: only {} MiB are \
                     free in {}, which is less than the reserve of {} MiB (--disk-reserve-mib). \
                     Free some space on that disk, but do not delete anything in the data \
                     directory. The node will then accept writes again automatically",
                    self.node,
                    free >> 20,
                    self.path.display(),
                    self.reserve_bytes >> 20
                );
                tracing::error!("{why}");
                *full = Some(Full { since_ms: wall_ms(), why });
                true
            }
            (true, false) | (false, true) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use roster_storage::volume::FileSystem;

    use super::*;

    #[test]
    fn the_disk_of_a_node_that_does_not_respond_stays_full_until_it_reports_otherwise() {
        let guard = DiskGuard::new(1, Arc::new(FileSystem), PathBuf::from("/"), 0);
        let find = |responses: [Option<bool>; 3]| guard.find_full_nodes((1..).zip(responses));
        assert_eq!(find([Some(false), Some(true), None]), [2].into());
        assert_eq!(find([Some(false), None, Some(true)]), [2, 3].into());
        assert_eq!(find([Some(false), Some(false), None]), [3].into());
    }
}
