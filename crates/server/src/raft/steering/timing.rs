//! Timing of Raft: elections, the leader's lease, and heartbeats between the nodes.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config as RaftConfig, SnapshotPolicy};
use roster_probes::limit;

use super::candidacy::SILENT_TIMEOUTS;
use crate::config::{Config, ConfigError};

/// Timeout for a node to install a snapshot that it has received.
const SNAPSHOT_INSTALL: Duration = Duration::from_secs(600);

/// Returns how long a leader that resigns sends nothing. This covers the followers' wait of
/// [`SILENT_TIMEOUTS`] election timeouts, and two attempts at an election.
pub fn resignation_silence(election_timeout: Duration) -> Duration {
    election_timeout * (SILENT_TIMEOUTS + 4)
}

/// Returns the time after which a fault of the leader's links counts as lasting. Only then is it
/// reported, or does the leader resign. Waiting for a shorter fault to end costs less than that.
pub fn fault_lasts_after(election_timeout: Duration) -> Duration {
    resignation_silence(election_timeout).max(Duration::from_secs(2))
}

/// Returns the openraft configuration. All timings are derived from the election timeout. That
/// timeout is also the duration of the leader lease: after hearing from a leader, a node does not
/// vote for another candidate for that long.
pub fn raft_config(config: &Config) -> Result<Arc<RaftConfig>, ConfigError> {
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
        // This setting would silence a leader that has lost its majority, but cannot change with the
        // membership. A `Resignation` does that instead.
        quorum_loss_probe_interval: None,
        install_snapshot_timeout: ms(SNAPSHOT_INSTALL),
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
