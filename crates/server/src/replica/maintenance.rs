//! Periodic maintenance of a node: checks the free disk space, transfers leadership when the disk
//! is full or the node is drained, triggers snapshots, and checks that a leader is responding.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use roster_probes::limit;
use roster_storage::raft_types::{LogId, TypeConfig};
use roster_util::log_limiter::LogLimiter;
use roster_world::wall_ms;
use tokio::time::{MissedTickBehavior, interval};

use super::Replica;
use super::leader_status::Leaderless;
use super::members::MemberChanges;
use super::raft_node::Storage;
use super::samples::Samples;
use super::status::Status;
use crate::disk::space::{CHECK_EVERY, VOTES_BYTES};
use crate::leader::forward::Forward;
use crate::raft::resignation::Resignation;
use crate::raft::steering::candidacy::Candidacy;
use crate::raft::{Raft, known_leader};
use crate::watch::Watches;

type Fatal = openraft::errors::Fatal<TypeConfig>;

/// Interval at which a node checks that it can reach a leader.
const LEADER_CHECK_EVERY: Duration = Duration::from_millis(500);

/// Timeout for the leader's response to a periodic check, as a multiple of the election timeout. It
/// is longer than an election takes, so that a node stays ready during an election.
const LEADER_CHECK_TIMEOUTS: u32 = 4;

/// Allowance in bytes for estimating the size of the next snapshot. Between two snapshots, the
/// state is assumed to grow by at most a quarter of its size plus this allowance.
const USUAL_GROWTH_BYTES: u64 = 64 << 20;

/// Maximum number of log entries that are retained even though they are already included in a
/// snapshot. These entries let slow nodes catch up from the log instead of receiving the whole
/// snapshot. The number of retained entries is `--snapshot-every` divided by 5, capped at this
/// limit.
const CATCH_UP_ENTRIES_MAX: u64 = 10_000;

/// A node's periodic maintenance task. The fields are the task's dependencies and settings.
pub struct Maintenance {
    pub replica: Arc<Replica>,
    pub storage: Storage,
    pub candidacy: Arc<Candidacy>,
    pub status: Arc<Status>,
    pub member_changes: Arc<MemberChanges>,
    pub watches: Arc<Watches>,
    /// A snapshot is due when the Raft log has grown by this many entries, or by
    /// `snapshot_every_bytes` bytes.
    pub snapshot_every: u64,
    pub snapshot_every_bytes: u64,
}

impl Maintenance {
    /// Runs the maintenance loop until the node stops.
    pub async fn run(self) {
        let mut ticks = interval(CHECK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut growth = Growth::default();
        let mut was_writable = true;
        let warnings = LogLimiter::default();
        let mut newest = self.storage.snapshots.newest().map(|snapshot| snapshot.index());
        loop {
            ticks.tick().await;
            self.replica.disk.measure();
            growth.measure(self.storage.log.bytes());
            self.log_new_snapshot(&mut newest);
            if let Err(e) = self.storage.log.write_committed() {
                warnings.warn(format!("cannot write to the Raft log: {e}"));
            }
            let writable = self.replica.disk.writable().is_ok();
            // A drained or non-voting node leads only as a last resort, until another node has
            // caught up.
            if (self.candidacy.is_drained() || !self.candidacy.is_voter())
                && self.replica.leader.has_newest_state()
                && let Err(why) = self.member_changes.hand_over(None).await
            {
                warnings.warn(format!("cannot hand over the leadership: {why}"));
            }
            let done = if writable {
                self.snapshot_if_due(&mut growth, &warnings).await
            } else {
                // A leader with a full disk transfers its leadership, but only if a majority of the
                // nodes has free disk space. Without such a majority, the new leader could not
                // commit its first entry, and so could not even serve reads and heartbeats.
                if self.replica.raft.leading_term().is_some()
                    && self.status.find_full_majority().await.is_none()
                    && let Err(why) = self.member_changes.hand_over(None).await
                {
                    warnings.warn(format!("cannot hand over the leadership: {why}"));
                }
                self.free_disk_space(&mut growth, was_writable, &warnings).await
            };
            self.watches.set_behind(self.replica.can_apply(self.replica.commit()).is_err());
            was_writable = writable;
            if let Err(fatal) = done {
                // Only logged at debug level: `start::run` also notices that Raft has failed, and
                // stops the node with the error.
                tracing::debug!("Raft stopped: {fatal}");
            }
        }
    }

    /// Logs a message if a new snapshot has been written. `last_logged` holds the index of the last
    /// snapshot that was logged, and is updated by this call.
    fn log_new_snapshot(&self, last_logged: &mut Option<u64>) {
        let Some(newest) = self.storage.snapshots.newest() else { return };
        let index = newest.index();
        if *last_logged != Some(index) {
            *last_logged = Some(index);
            tracing::info!(revision = index, bytes = newest.bytes, "snapshot saved");
        }
    }

    /// Triggers a snapshot once the Raft log has grown by enough entries or bytes, or if the newest
    /// snapshot is damaged. Nodes with higher ids use slightly higher limits, so that the nodes do
    /// not all write their snapshots at the same time.
    ///
    /// The byte limit is at least the size of the newest snapshot. With a fixed limit, a large,
    /// growing state would be rewritten in full after every small increase. With this rule, the
    /// total size of all snapshots written is only about twice the final size of the state.
    ///
    /// Also purges the log, but retains up to [`CATCH_UP_ENTRIES_MAX`] entries before the snapshot.
    /// If the log exceeds twice the byte limit, those entries are purged as well, even though
    /// lagging nodes may then need a snapshot to catch up.
    async fn snapshot_if_due(
        &self,
        growth: &mut Growth,
        warnings: &LogLimiter,
    ) -> Result<(), Fatal> {
        let progress = Progress::of(&self.replica.raft);
        let position = u64::from(self.candidacy.position());
        let staggered = |every: u64| every + every / 10 * position;
        let newest = self.storage.snapshots.newest().map_or(0, |snapshot| snapshot.bytes);
        let limit = self.snapshot_every_bytes.max(newest);
        let new = progress.applied.saturating_sub(progress.snapshot);
        let is_due = new >= staggered(self.snapshot_every)
            || (new > 0 && growth.bytes >= staggered(limit))
            || self.storage.snapshots.newest().is_some_and(|snapshot| snapshot.is_damaged());
        // Skip the snapshot if it may not fit on the disk, because a failed snapshot stops the
        // node. `growth_max` estimates the state's growth since the last snapshot. It is the log's
        // growth, but capped, because most log entries only overwrite existing records.
        let growth_max = growth.bytes.min(newest / 4 + USUAL_GROWTH_BYTES);
        if is_due && self.has_space_for_snapshot(growth_max, warnings) {
            growth.bytes = 0;
            self.replica.raft.trigger().snapshot().await?;
        }
        let retained = (self.snapshot_every / 5).min(limit!(CATCH_UP_ENTRIES_MAX));
        let is_too_long = growth.seen >= limit.saturating_mul(2);
        self.purge(&progress, if is_too_long { 0 } else { retained }).await
    }

    /// Returns whether the disk has space for a snapshot that is `growth` bytes larger than the last
    /// one. Logs a warning if not.
    fn has_space_for_snapshot(&self, growth: u64, warnings: &LogLimiter) -> bool {
        let newest = self.storage.snapshots.newest().map_or(0, |snapshot| snapshot.bytes);
        let needed = newest.saturating_add(growth).saturating_add(VOTES_BYTES);
        let spare = self.storage.snapshots.spare_bytes();
        let has_space =
            self.replica.disk.free_bytes().is_ok_and(|free| free.saturating_add(spare) >= needed);
        if !has_space {
            let why = "not enough disk space for a snapshot, so the Raft log cannot be compacted: \
                       delete other files on this disk";
            warnings.warn(why.into());
        }
        has_space
    }

    /// Frees space on a node whose disk is full. Writes one last snapshot if there is space for it,
    /// then deletes the Raft log up to this snapshot. Also deletes the spare file, which reserves
    /// disk space for the next snapshot.
    async fn free_disk_space(
        &self,
        growth: &mut Growth,
        was_writable: bool,
        warnings: &LogLimiter,
    ) -> Result<(), Fatal> {
        let progress = Progress::of(&self.replica.raft);
        // The state cannot have grown more than the log, so `growth.bytes` is a safe estimate.
        if was_writable
            && progress.applied > progress.snapshot
            && self.has_space_for_snapshot(growth.bytes, warnings)
        {
            growth.bytes = 0;
            self.replica.raft.trigger().snapshot().await?;
        }
        // The spare file reserves disk space for the next snapshot. If the disk has just become
        // full, the snapshot above needs the file. Afterwards no snapshot is due soon, so delete
        // it.
        if !was_writable && let Err(e) = self.storage.snapshots.delete_spare() {
            warnings.warn(format!("cannot release the disk space reserved for snapshots: {e}"));
        }
        self.purge(&progress, 0).await
    }

    /// Purges the log entries that are included in the newest snapshot, but keeps the most recent
    /// ones. `retained` is the number of entries to keep.
    async fn purge(&self, progress: &Progress, retained: u64) -> Result<(), Fatal> {
        let upto = progress.snapshot.saturating_sub(retained);
        if progress.purged < upto {
            self.replica.raft.trigger().purge_log(upto).await?;
        }
        Ok(())
    }
}

/// Tracks how many bytes were appended to the Raft log since the last snapshot was triggered. The
/// log's total size does not show this, because purges shrink the log. So the tracker adds up the
/// increases between measurements.
#[derive(Debug, Default)]
struct Growth {
    bytes: u64,
    seen: u64,
}

impl Growth {
    fn measure(&mut self, log_bytes: u64) {
        self.bytes += log_bytes.saturating_sub(self.seen);
        self.seen = log_bytes;
    }
}

/// Log indexes of the last applied entry, the newest snapshot and the last purged entry.
struct Progress {
    applied: u64,
    snapshot: u64,
    purged: u64,
}

impl Progress {
    fn of(raft: &Raft) -> Self {
        let metrics = raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        Self {
            applied: index(metrics.last_applied),
            snapshot: index(metrics.snapshot),
            purged: index(metrics.purged),
        }
    }
}

/// Periodically checks that the leader responds and is supported by a majority. If the check fails,
/// this node reports that it is not ready, so that clients use another node. Runs until this node
/// stops.
///
/// The same loop checks whether full disks block the cluster's writes, whether the heartbeat rate is
/// too high, and whether the nodes' clocks differ. It also samples the load for the dashboard's
/// charts.
pub async fn check_leader(
    replica: Arc<Replica>,
    forward: Arc<Forward>,
    status: Arc<Status>,
    samples: Arc<Samples>,
    resignation: Arc<Resignation>,
    election_timeout: Duration,
) {
    let mut ticks = interval(LEADER_CHECK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let limit = election_timeout * LEADER_CHECK_TIMEOUTS;
    loop {
        ticks.tick().await;
        status.check_heartbeat_rate();
        let response = forward.check_leader(limit);
        let check_disks = async {
            match known_leader(&replica.raft) {
                None => replica.disk.set_majority(None),
                Some(leader) if leader == replica.id() => {
                    replica.disk.set_majority(status.find_full_majority().await);
                }
                Some(_) => {}
            }
        };
        let (result, (), ()) =
            tokio::join!(response, check_disks, take_sample(&replica, &status, &samples));
        // The leader has just read all clocks, when it asked the nodes about their disks.
        if replica.leader_status.is_self() {
            status.clock_skew.check();
        } else {
            status.clock_skew.clear();
        }
        // The check has reached another leader, and that leader's entries have reached this node.
        if replica.raft.leading_term().is_none()
            && result.as_ref().is_ok_and(|revision| replica.applied() >= revision.0)
        {
            resignation.stop_deferring();
        }
        let result = result.map(|revision| replica.leader_status.record_revision(revision));
        if result.is_err() {
            // A slow network may be the reason why no leader responds. Querying all nodes measures
            // the round trips, which raises the `slow-network` alarm if they are too long.
            let status = status.clone();
            tokio::spawn(async move { status.ask_all().await });
        }
        replica.leader_status.record_check(result.map_err(Leaderless::CheckFailed));
    }
}

/// Records a sample of the cluster's load for the dashboard's charts, if one is due.
async fn take_sample(replica: &Replica, status: &Status, samples: &Samples) {
    if !samples.is_due(wall_ms()) {
        return;
    }
    let heartbeats = match replica.leader_status.leader() {
        Some(leader) => status.ask(leader).await,
        None => None,
    };
    let heartbeats = heartbeats.and_then(|response| response.heartbeats_per_second);
    samples.add(wall_ms(), &replica.published.load().catalog, heartbeats);
}

#[cfg(test)]
mod tests {
    use super::Growth;

    #[test]
    fn a_purge_does_not_reduce_the_measured_growth() {
        let mut growth = Growth::default();
        growth.measure(100);
        assert_eq!(growth.bytes, 100);
        growth.bytes = 0;
        growth.measure(150);
        // A purge shrinks the log from 150 to 50 bytes; then it grows by another 20.
        growth.measure(50);
        growth.measure(70);
        assert_eq!(growth.bytes, 70);
    }
}
