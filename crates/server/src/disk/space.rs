//! Keeps the node from filling its disk. When free space falls below a reserve, the node becomes
//! read-only, raises an alarm and transfers leadership; when there is space again, it recovers by
//! itself (invariant L4). The reserve is for the writes that a read-only node still makes: votes
//! and a last snapshot.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use roster_api::log_limiter::LogLimiter;
use roster_api::registry::Alarm;
use roster_registry::names::NodeId;
use roster_storage::volume::Volume;
use roster_world::wall_ms;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Interval at which free space is checked. Even writes of 500 MB/s need two intervals to use up a
/// free-space reserve of 256 MiB, so the node notices before the disk is really full.
pub const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Disk space that a snapshot must leave free, so that the node can still store its Raft votes.
pub const VOTES_BYTES: u64 = 16 << 20;

/// Upper limit for the recovery margin: the bytes that must be free on top of the reserve before a
/// node with a full disk accepts writes again.
const RECOVERY_MARGIN_MAX: u64 = 32 << 20;

#[derive(Debug)]
pub struct DiskGuard {
    node: NodeId,
    volume: Arc<dyn Volume>,
    path: PathBuf,
    reserve_bytes: u64,
    full: watch::Sender<FullDisks>,
    /// Nodes whose last status answer reported a full disk. Updated only while this node leads.
    full_nodes: Mutex<BTreeSet<NodeId>>,
    /// Logs failures to check the free space, without repeating the same message.
    warnings: LogLimiter,
}

/// Lack of disk space, on this node or across the cluster, that keeps this node from accepting
/// writes.
#[derive(Clone, Debug, Default)]
pub struct FullDisks {
    /// Set while the disk of this node is full.
    pub own: Option<Full>,
    /// Set while no majority of the nodes has free disk space, so that no write can be committed.
    /// The leader determines this, and the other nodes ask the leader.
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
        let (full, full_nodes, warnings) = Default::default();
        let guard = Self { node, volume, path, reserve_bytes, full, full_nodes, warnings };
        guard.measure();
        guard
    }

    /// Returns `Ok` if this node accepts writes, or the reason why not and what to do.
    pub fn writable(&self) -> Result<(), Full> {
        self.full.borrow().own.clone().map_or(Ok(()), Err)
    }

    /// Returns `Ok` if this node accepts writes and a majority can store them, or the reason why
    /// not and what to do.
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

    /// Waits until so many disks are full that no majority can store a write. Returns a message for
    /// users that says so.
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
    /// disk is full, or `None` if the node did not answer in time. For such a node, its last response
    /// counts.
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

    /// Stores and logs whether the cluster can commit writes. `found` is set while no majority of
    /// the nodes has free disk space.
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

    /// Returns the free bytes on the disk, without those that are reserved for root.
    pub fn free_bytes(&self) -> std::io::Result<u64> {
        self.volume.free_bytes(&self.path)
    }

    /// Checks the free space and stores whether the disk is full. Once full, the disk counts as
    /// full until a tenth more than the reserve is free (at most [`RECOVERY_MARGIN_MAX`] more), so
    /// that the node does not flap.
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

    /// Sets `full` if the free space in bytes is too small, and clears it if there is enough again.
    /// Returns whether `full` changed.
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
                    "node {} accepts no writes, because its disk is nearly full: {} MiB are free \
                     for {}, less than the reserve of {} MiB (--disk-reserve-mib). Free some space \
                     on that disk, but delete nothing in this directory; the node then accepts writes \
                     again by itself",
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
    fn the_disk_of_a_node_that_does_not_answer_stays_full_until_it_says_otherwise() {
        let guard = DiskGuard::new(1, Arc::new(FileSystem), PathBuf::from("/"), 0);
        let find = |responses: [Option<bool>; 3]| guard.find_full_nodes((1..).zip(responses));
        assert_eq!(find([Some(false), Some(true), None]), [2].into());
        assert_eq!(find([Some(false), None, Some(true)]), [2, 3].into());
        assert_eq!(find([Some(false), Some(false), None]), [3].into());
    }
}
