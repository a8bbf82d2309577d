//! This node's identity as seen by its peers, available whether or not Raft is running.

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
        "node {node} was started with {setting} {given}, but the cluster has recorded its address \
         as {known}. The node will not contact other nodes or serve requests. Restart it with \
         {setting} {known}. To change the node's address, start it with an empty data directory \
         and --replace-disk. To make a copy of the cluster, restore a backup instead"
    )]
    Moved { setting: &'static str, node: NodeId, given: String, known: String },
    #[error("this node's disk was replaced while the cluster was being created")]
    DiskChanged,
    #[error(transparent)]
    NotStored(#[from] std::io::Error),
}

/// The node's state outside of Raft: its identity, the context that it needs to call other nodes,
/// and the information that it has collected from them while looking for its cluster.
pub struct LocalNode {
    pub config: Config,
    pub data: Arc<DataDir>,
    identity: watch::Sender<Identity>,
    /// Held while the identity is read, changed and written to disk.
    changing_identity: Mutex<()>,
    /// The reason why this node is waiting to start Raft or to learn the cluster's members.
    waiting: Mutex<String>,
    /// A probe from another new node whose `--cluster` list differs from this node's. The bootstrap
    /// loop checks this field and stops the node with an error that shows both lists.
    other_list: Mutex<Option<Probe>>,
    /// The member list of the cluster that this node is joining, or `None` until another node has
    /// reported the members.
    learned_list: Mutex<Option<ClusterList>>,
    /// The first peer whose request showed that this node used to belong to the peer's cluster.
    /// Such a request is addressed to the id of a data directory that this node no longer has.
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

    /// Returns the list of nodes to use before Raft has started. This is normally the `--cluster`
    /// list. If this node is joining an existing cluster, it is the member list received from
    /// another node.
    pub fn cluster_list(&self) -> ClusterList {
        let joined = if self.config.join.is_empty() {
            None
        } else {
            self.identity.borrow().cluster.as_ref().map(|cluster| cluster.made_from.clone())
        };
        let former = self.identity.borrow().returns_to.clone().map(|former| former.members);
        let list = joined.or_else(|| self.learned_list.lock().clone()).or(former);
        list.unwrap_or_else(|| self.config.cluster.clone())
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

    /// Checks that this node's configured addresses match the addresses recorded for its disk in
    /// the Raft membership. A mismatch may mean that the data directory was copied, and a copy must
    /// not take the place of the original node.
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

    /// Returns whether this node is rejoining an existing cluster with a new disk in place of its
    /// old one.
    pub fn replaces_disk(&self) -> bool {
        self.config.replace_disk || self.identity.borrow().returns_to.is_some()
    }

    pub fn record_called_by(&self, caller: CalledBy) {
        self.called_by.get_or_init(|| caller);
    }

    pub fn called_by(&self) -> Option<&CalledBy> {
        self.called_by.get()
    }

    /// Returns the reason last passed to [`Self::report_waiting`] or [`Self::report_rejected`].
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

    /// Builds the `identity.json` record that describes the cluster this node is creating or
    /// joining.
    pub fn new_cluster(&self, id: String, made_here: bool) -> ClusterIdentity {
        let made_from = self.cluster_list();
        let restore = self.config.restore.clone();
        ClusterIdentity { id, member: self.member(), made_from, restore, made_here, joined_at: 0 }
    }

    /// Permanently stores the cluster that this disk belongs to. Fails if the disk belongs to
    /// another one.
    pub fn store_cluster(&self, cluster: ClusterIdentity) -> std::io::Result<()> {
        self.change_identity(|identity| match &identity.cluster {
            Some(stored) if stored.id == cluster.id => Ok(()),
            Some(stored) => Err(std::io::Error::other(format!(
                "this disk already belongs to cluster {}",
                stored.id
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

    /// Persists how long this node must wait after a restart before it votes. `lease` must be at
    /// least as long as any leader lease that the node has recently granted.
    pub fn record_lease(&self, lease: Duration) -> std::io::Result<()> {
        self.change_identity(|identity| {
            identity.lease_ms = lease.as_millis() as u64;
            Ok(())
        })
    }

    /// Stores this binary's version in the data directory. If a newer version is already stored
    /// there, the newer version is kept.
    pub fn record_binary(&self) -> std::io::Result<()> {
        self.change_identity(|identity| {
            let newer = identity.written_by.take().filter(|it| it.is_newer_than(&Binary::this()));
            identity.written_by = Some(newer.unwrap_or_else(Binary::this));
            Ok(())
        })
    }

    /// Records the current members on disk, so that the node can find them even if it cannot load
    /// its state.
    pub fn record_members(&self, members: ClusterList) -> std::io::Result<()> {
        self.change_identity(|identity| {
            identity.later_members = Some(members);
            Ok(())
        })
    }

    /// Marks this node's data directory as unusable, and saves the reason in the identity file.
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
        let before = self.identity();
        let mut identity = before.clone();
        change(&mut identity)?;
        if identity != before {
            self.data.save(&identity)?;
            self.identity.send_replace(identity);
        }
        Ok(())
    }

    /// Responds to another node's probe with this node's identity. The fields that come from Raft
    /// are left empty.
    ///
    /// If neither node belongs to a cluster yet and their `--cluster` lists differ, both nodes must
    /// stop with an error. The probing node detects the mismatch when it reads the response. This
    /// node saves the probe, so that its own bootstrap loop detects the mismatch too.
    pub fn handle_probe(&self, probe: Probe) -> ProbeResponse {
        let both_are_new = self.identity.borrow().cluster.is_none()
            && self.identity.borrow().returns_to.is_none()
            && !probe.member;
        if both_are_new && probe.list != self.config.cluster {
            *self.other_list.lock() = Some(probe);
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

    /// Joins a new cluster at the request of the node that is creating it. Fails if the request
    /// does not contain this node's current disk id. That happens if the disk was replaced after
    /// this node was probed.
    pub fn join_new_cluster(&self, form: FormCluster) -> Result<(), CannotJoin> {
        let me = form.members.get(&self.config.node_id);
        let Some(me) = me.filter(|member| member.disk_id == self.identity.borrow().disk_id) else {
            return Err(CannotJoin::DiskChanged);
        };
        Ok(self.store_joined_cluster(form.cluster_id, me, 0)?)
    }

    /// Records on disk that this node has joined a cluster created by another node. `joined_at` is
    /// the log index of a membership entry that includes this node; see
    /// `ClusterIdentity::joined_at`.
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
