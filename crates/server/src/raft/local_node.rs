//! This node as its peers know it, whether or not Raft runs.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use roster_registry::binary::Binary;
use roster_registry::names::NodeId;
use roster_storage::raft_types::PeerNode;
use roster_world::wall_ms;
use tokio::sync::watch;

use super::dns::Lookups;
use super::link::LinkContext;
use super::peer_timing::PeerTiming;
use super::removal::Removal;
use super::rpc::{CalledBy, FormCluster, Probe, ProbeResponse};
use crate::config::{ClusterList, Config};
use crate::disk::identity::{ClusterIdentity, DataDir, Identity};
use crate::listen::rejections::Rejections;
use crate::tls::Encryption;

/// The reason why this node cannot be a member.
#[derive(Debug, thiserror::Error)]
pub enum CannotJoin {
    #[error(
        "{setting} of node {node} is {given}, but the cluster knows the node as {known}, so it calls \
         no other node and serves nothing. Start it with {known}. To move the node, start it with an \
         empty data directory and --replace-disk; to make a copy of the cluster, restore a backup"
    )]
    Moved { setting: &'static str, node: NodeId, given: String, known: String },
    #[error("this node's disk changed while the cluster was being created")]
    DiskChanged,
    #[error(transparent)]
    NotStored(#[from] std::io::Error),
}

/// This node's identity, its means to call other nodes, and what it has heard from them while it
/// looked for its cluster.
pub struct LocalNode {
    pub config: Config,
    pub data: Arc<DataDir>,
    identity: watch::Sender<Identity>,
    /// Held while the identity is read, changed and written to disk.
    changing_identity: Mutex<()>,
    /// Reason why Raft does not run yet, or why there are no members yet.
    waiting: Mutex<String>,
    /// A probe from another new node whose `--cluster` list differs from this node's. The bootstrap
    /// loop checks this field and stops the node with an error that shows both lists.
    other_list: Mutex<Option<Probe>>,
    /// The members of the cluster that this node joins, once another node has reported them.
    learned_list: Mutex<Option<ClusterList>>,
    /// The first member of a cluster that called this node and expected an earlier disk.
    called_by: OnceLock<CalledBy>,
    pub timing: Arc<PeerTiming>,
    pub rejections: Arc<Rejections>,
    pub removal: Arc<Removal>,
    pub encryption: Encryption,
    lookups: Arc<Lookups>,
}

impl LocalNode {
    pub fn new(config: Config, encryption: Encryption, data: DataDir, identity: Identity) -> Self {
        Self {
            timing: Arc::new(PeerTiming::new(config.election_timeout)),
            config,
            data: Arc::new(data),
            identity: watch::Sender::new(identity),
            changing_identity: Mutex::default(),
            waiting: Mutex::new("the node is starting".into()),
            other_list: Mutex::default(),
            learned_list: Mutex::default(),
            called_by: OnceLock::new(),
            rejections: Arc::default(),
            removal: Arc::default(),
            encryption,
            lookups: Arc::default(),
        }
    }

    /// Returns the id of the cluster that this disk belongs to.
    pub fn cluster_id(&self) -> Option<String> {
        self.identity.borrow().cluster.as_ref().map(|cluster| cluster.id.clone())
    }

    pub fn identity(&self) -> Identity {
        self.identity.borrow().clone()
    }

    /// Returns the state that all of this node's links to peers share.
    pub fn link_context(&self) -> LinkContext {
        LinkContext::new(
            self.identity.subscribe(),
            self.encryption.clone(),
            self.rejections.clone(),
            self.removal.clone(),
            self.lookups.clone(),
            self.timing.clone(),
        )
    }

    /// Returns the nodes known before Raft runs: the `--cluster` list or, if this node joins an
    /// existing cluster, the members that another node reported.
    pub fn cluster_list(&self) -> ClusterList {
        let joined = if self.config.join.is_empty() {
            None
        } else {
            self.identity.borrow().cluster.as_ref().map(|cluster| cluster.made_from.clone())
        };
        let former = self.identity.borrow().returns_to.clone().map(|former| former.members);
        let known = joined.or_else(|| self.learned_list.lock().clone()).or(former);
        known.unwrap_or_else(|| self.config.cluster.clone())
    }

    /// Stores the members of the cluster that this node joins.
    pub fn learn_members(&self, members: &BTreeMap<NodeId, PeerNode>) {
        let mut list = self.config.cluster.clone();
        list.0.extend(members.iter().map(|(id, member)| (*id, member.peer.clone())));
        *self.learned_list.lock() = Some(list);
    }

    /// Returns this node's membership record.
    pub fn member(&self) -> PeerNode {
        PeerNode {
            peer: self.config.advertise_peer.clone(),
            api: self.config.advertise_api.clone(),
            disk_id: self.identity.borrow().disk_id.clone(),
        }
    }

    /// Checks that this node was started with the addresses that the membership has for its disk.
    /// Otherwise the disk may be a copy, whose node must not take the original's place.
    pub fn check_addresses(&self) -> Result<(), CannotJoin> {
        let Some(ClusterIdentity { member: known, .. }) = self.identity().cluster else {
            return Ok(());
        };
        let Config { node_id, advertise_peer, advertise_api, .. } = &self.config;
        let addresses = [
            ("--advertise-peer", advertise_peer, known.peer),
            ("--advertise-api", advertise_api, known.api),
        ];
        let moved = addresses.into_iter().find(|(_, given, known)| *given != known);
        moved.map_or(Ok(()), |(setting, given, known)| {
            Err(CannotJoin::Moved { setting, node: *node_id, given: given.clone(), known })
        })
    }

    /// Returns whether this node is to replace an earlier disk of its own in an existing cluster.
    pub fn replaces_disk(&self) -> bool {
        self.config.replace_disk || self.identity.borrow().returns_to.is_some()
    }

    pub fn record_called_by(&self, caller: CalledBy) {
        self.called_by.get_or_init(|| caller);
    }

    pub fn called_by(&self) -> Option<&CalledBy> {
        self.called_by.get()
    }

    /// Returns the reason that was reported last, by one of the next two functions.
    pub fn waits_for(&self) -> String {
        self.waiting.lock().clone()
    }

    /// Logs and stores the reason why this node is waiting. Each new reason is logged once.
    pub fn report_waiting(&self, why: String) {
        let mut waiting = self.waiting.lock();
        if *waiting != why {
            tracing::info!("{why}");
            *waiting = why;
        }
    }

    /// Logs and stores the reason why this node cannot join the cluster. Each new reason is logged
    /// once.
    pub fn report_rejected(&self, why: String) {
        let mut waiting = self.waiting.lock();
        if *waiting != why {
            tracing::error!("{why}");
            *waiting = why;
        }
    }

    /// Builds the record for `identity.json` of the cluster that this node is creating or joining.
    pub fn new_cluster(&self, id: String, made_here: bool) -> ClusterIdentity {
        let made_from = self.cluster_list();
        let restore = self.config.restore.clone();
        ClusterIdentity { id, member: self.member(), made_from, restore, made_here, joined_at: 0 }
    }

    /// Permanently stores the cluster that this disk belongs to. Fails if the disk belongs to
    /// another one.
    pub fn store_cluster(&self, cluster: ClusterIdentity) -> std::io::Result<()> {
        self.change_identity(|identity| match &identity.cluster {
            Some(known) if known.id == cluster.id => Ok(()),
            Some(known) => Err(std::io::Error::other(format!(
                "this disk already belongs to cluster {}",
                known.id
            ))),
            None => {
                identity.cluster = Some(cluster);
                Ok(())
            }
        })
    }

    /// Records on disk that the Raft log exists, so that a missing log is an error at later starts.
    pub fn mark_log_created(&self) -> std::io::Result<()> {
        self.change_identity(|identity| {
            identity.log_begun = true;
            Ok(())
        })
    }

    /// Records on disk the longest leader lease that this node may have granted lately.
    pub fn record_lease(&self, lease: Duration) -> std::io::Result<()> {
        self.change_identity(|identity| {
            identity.lease_ms = lease.as_millis() as u64;
            Ok(())
        })
    }

    /// Records on disk that this binary uses the directory, unless a newer one has.
    pub fn record_binary(&self) -> std::io::Result<()> {
        self.change_identity(|identity| {
            let newer = identity.written_by.take().filter(|it| it.is_newer_than(&Binary::this()));
            identity.written_by = Some(newer.unwrap_or_else(Binary::this));
            Ok(())
        })
    }

    /// Records on disk the present members, for a start without the state.
    pub fn record_members(&self, members: ClusterList) -> std::io::Result<()> {
        self.change_identity(|identity| {
            identity.later_members = Some(members);
            Ok(())
        })
    }

    /// Records on disk that this disk must not be used any more, and why.
    pub fn record_unfit(&self, problem: &str) -> std::io::Result<()> {
        self.change_identity(|identity| {
            identity.unfit = Some(problem.into());
            Ok(())
        })
    }

    fn change_identity(
        &self,
        change: impl FnOnce(&mut Identity) -> std::io::Result<()>,
    ) -> std::io::Result<()> {
        let _one_at_a_time = self.changing_identity.lock();
        let known = self.identity();
        let mut identity = known.clone();
        change(&mut identity)?;
        if identity != known {
            self.data.save(&identity)?;
            self.identity.send_replace(identity);
        }
        Ok(())
    }

    /// Answers another node's probe with this node's identity, and without what only Raft knows. If
    /// neither node belongs to a cluster yet and their `--cluster` lists differ, both must stop with
    /// an error: the caller sees the difference in the response, and this node stores the probe for
    /// its bootstrap loop.
    pub fn handle_probe(&self, question: Probe) -> ProbeResponse {
        let both_are_new = self.identity.borrow().cluster.is_none()
            && self.identity.borrow().returns_to.is_none()
            && !question.member;
        if both_are_new && question.list != self.config.cluster {
            *self.other_list.lock() = Some(question);
        }
        ProbeResponse {
            node: self.config.node_id,
            member: self.member(),
            list: self.config.cluster.clone(),
            cluster_id: self.cluster_id(),
            running: false,
            members: BTreeMap::new(),
            voters: Vec::new(),
            members_at: 0,
            are_members_committed: false,
            leader: None,
            wall_ms: wall_ms(),
            cluster_version: Binary::this().cluster_version,
            restores: self.config.restore.is_some(),
            log_end: None,
            acked_ago: None,
            called_by: self.called_by().cloned(),
        }
    }

    pub fn probe_with_another_list(&self) -> Option<Probe> {
        self.other_list.lock().clone()
    }

    /// Joins a new cluster at the request of the node that creates it. Fails if the request does
    /// not list this node's current disk id, as when the disk was replaced after it was probed.
    pub fn join_new_cluster(&self, form: FormCluster) -> Result<(), CannotJoin> {
        let me = form.members.get(&self.config.node_id);
        let Some(me) = me.filter(|member| member.disk_id == self.identity.borrow().disk_id) else {
            return Err(CannotJoin::DiskChanged);
        };
        Ok(self.store_joined_cluster(form.cluster_id, me, 0)?)
    }

    /// Records on disk that this node joined a cluster created by another node. `joined_at` is a
    /// log index, see `ClusterIdentity::joined_at`.
    pub fn store_joined_cluster(
        &self,
        id: String,
        member: &PeerNode,
        joined_at: u64,
    ) -> std::io::Result<()> {
        self.store_cluster(ClusterIdentity {
            member: member.clone(),
            joined_at,
            ..self.new_cluster(id, false)
        })
    }
}
