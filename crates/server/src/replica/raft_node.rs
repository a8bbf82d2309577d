//! The components of a node that exist once Raft is running. The API and the peer port access them
//! through [`RaftNode`], while each background task receives only the components that it uses.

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

/// The components of a node that exist once Raft is running.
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
