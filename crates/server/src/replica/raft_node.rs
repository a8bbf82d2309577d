//! The parts of a node on which Raft runs. The API and the peer port reach them from here; each
//! task gets only those that it uses.

use std::sync::Arc;

use roster_storage::disk::{ApplyMeasures, LogStore, SnapshotStore};

use super::Replica;
use super::members::MemberChanges;
use super::samples::Samples;
use super::status::Status;
use crate::disk::identity::Identity;
use crate::leader::forward::Forward;
use crate::leader::heartbeat_queue::HeartbeatQueue;
use crate::leases::Leases;
use crate::raft::steering::candidacy::Candidacy;
use crate::watch::Watches;

/// A node on which Raft runs.
pub struct RaftNode {
    pub identity: Identity,
    pub replica: Arc<Replica>,
    pub storage: Storage,
    pub candidacy: Arc<Candidacy>,
    pub status: Arc<Status>,
    pub member_changes: Arc<MemberChanges>,
    pub forward: Arc<Forward>,
    pub heartbeats: HeartbeatQueue,
    pub leases: Arc<Leases>,
    pub watches: Arc<Watches>,
    pub samples: Arc<Samples>,
}

/// Handles to the log and the state machine, which Raft owns.
#[derive(Clone)]
pub struct Storage {
    pub log: LogStore,
    pub snapshots: SnapshotStore,
    pub apply_measures: Arc<ApplyMeasures>,
}
