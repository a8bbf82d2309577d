//! Timing of Raft: elections, the leader's lease, and heartbeats between the nodes.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config as RaftConfig, SnapshotPolicy};
use roster_probes::limit;

use super::candidacy::SILENT_TIMEOUTS;
use crate::config::{Config, ConfigError};

/// Timeout for sending a whole snapshot to a slow node.
const SNAPSHOT_TRANSFER: Duration = Duration::from_secs(600);

/// Returns the openraft configuration for a cluster with the given number of members. All timings
/// are derived from the election timeout. That timeout is also the duration of the leader lease:
/// after hearing from a leader, a node does not vote for another candidate for that long.
pub fn raft_config(config: &Config, members: usize) -> Result<Arc<RaftConfig>, ConfigError> {
    let ms = |d: Duration| d.as_millis() as u64;
    let election = config.election_timeout;
    let raft = RaftConfig {
        cluster_name: "roster".into(),
        // openraft uses this value both as the interval of its heartbeats and as the timeout for
        // their responses. Roster needs a long timeout but a short interval, so openraft's
        // heartbeat timer is disabled and `send_heartbeats` triggers the heartbeats.
        heartbeat_interval: ms(election * 3 / 4),
        enable_heartbeat: false,
        election_timeout_min: ms(election * 4 / 5),
        election_timeout_max: ms(election),
        // A leader that has lost its majority pauses its heartbeats for this long, so that the
        // followers that it still reaches can vote for a new leader. The pause covers their wait of
        // `SILENT_TIMEOUTS` election timeouts plus two election attempts. With up to three nodes no
        // pause is needed: a leader that reaches any follower has a majority.
        quorum_loss_probe_interval: (members > 3).then(|| ms(election * (SILENT_TIMEOUTS + 4))),
        install_snapshot_timeout: ms(SNAPSHOT_TRANSFER),
        // The maintenance loop triggers the snapshots, staggered by node, and all purges.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: limit!(RaftConfig::default().max_payload_entries),
        enable_pre_vote: Some(true),
        // `Candidacy` enables openraft's election timer once this node may stand for election.
        enable_elect: false,
        // A restarted leader must win an election first: its state machine may be missing committed
        // entries.
        enable_leader_restore: Some(false),
        ..RaftConfig::default()
    };
    raft.validate()
        .map(Arc::new)
        .map_err(|e| ConfigError { setting: "--election-timeout".into(), problem: e.to_string() })
}
