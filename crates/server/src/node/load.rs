//! Loads a node's state from disk, or writes the initial state, and then starts Raft.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use openraft::storage::RaftLogStorage;
use roster_api::traffic::Traffic;
use roster_registry::access::SessionKey;
use roster_registry::binary::OtherVersion;
use roster_registry::catalog::{Catalog, Restore};
use roster_registry::events::Change;
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_storage::disk::{Backup, Disk, DiskError, FirstState, LOG_DIR, LogOptions};
use roster_storage::version::{AppliedState, LoadProgress, Observer};
use roster_storage::volume::Volume;
use roster_world as world;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::backup;
use super::start_error::StartError;
use super::startup_progress::StartupProgress;
use crate::disk::space::DiskGuard;
use crate::leader::Leader;
use crate::leader::forward::Forward;
use crate::leader::heartbeat_queue::HeartbeatQueue;
use crate::leases::Leases;
use crate::logging::eviction_log::EvictionLog;
use crate::raft::Raft;
use crate::raft::bootstrap::{BootstrapError, NewCluster, form_cluster};
use crate::raft::local_node::LocalNode;
use crate::raft::network::{Network, ReportedCommit};
use crate::raft::peers::Peers;
use crate::raft::removal::{Dismissal, Removal};
use crate::raft::resignation::Resignation;
use crate::raft::steering::candidacy::Candidacy;
use crate::raft::steering::timing::raft_config;
use crate::replica::Replica;
use crate::replica::members::MemberChanges;
use crate::replica::raft_node::{RaftNode, Storage};
use crate::replica::status::Status;
use crate::watch::Watches;

/// Writes the cluster's initial state to disk and returns it, if this node is creating the cluster.
/// An interrupted creation is safe to retry, because the other nodes receive the state only after
/// this node has become leader.
pub async fn create_state_if_new(
    node: &Arc<LocalNode>,
    backup: Option<Backup>,
) -> Result<Option<FirstState>, StartError> {
    let identity = node.identity();
    if identity.log_begun || !identity.cluster.is_some_and(|cluster| cluster.made_here) {
        return Ok(None);
    }
    let summary = backup.as_ref().map(|backup| backup.summary).unwrap_or_default();
    let NewCluster { members, began_after, cluster_version } = form_cluster(node, summary).await?;
    let session_key = SessionKey::new(world::random_bytes()?);
    let node = node.clone();
    let keeps_tokens = node.config.restore_tokens;
    let grace_ms = node.config.restore_grace.map(|grace| grace.as_millis() as u64);
    let restore = Restore { began_after, session_key, keeps_tokens, grace_ms };
    let create = move || {
        let catalog = match &backup {
            None => Catalog::of_new_cluster(began_after, cluster_version, session_key),
            Some(backup) => {
                node.report_waiting("restoring the backup".into());
                backup::restore_catalog(backup, restore)?
            }
        };
        let state = AppliedState::of_new_cluster(catalog, members);
        let source = backup.as_ref().map(|backup| (backup, restore));
        Ok::<_, StartError>(Disk::create(node.data.path(), state, source)?)
    };
    let created = world::blocking(create);
    created.await.map_err(|e| StartError::Raft(e.to_string()))?.map(Some)
}

/// Passes the changes of applied log entries to the watchers, then to the session leases, and then
/// to the logger that reports removed instances.
struct ApplyObservers {
    leases: Arc<Leases>,
    eviction_log: Arc<EvictionLog>,
    watches: Arc<Watches>,
    loading: Arc<StartupProgress>,
    removal: Arc<Removal>,
}

impl Observer for ApplyObservers {
    fn loading(&self, loaded: LoadProgress) {
        self.loading.snapshot(loaded);
    }

    fn applied(&self, version: &Arc<Version>, changes: &[Arc<Change>]) {
        self.loading.applied(version.revision());
        // `watches` must get the changes before `leases`. `leases` wakes the tasks that wait for
        // this revision, and they expect its changes in the in-memory cache of `watches`.
        self.watches.applied(version, changes);
        Observer::applied(&*self.leases, version, changes);
        self.eviction_log.report(changes);
    }

    fn replaced(&self, version: &Arc<Version>) {
        self.watches.replaced(version);
        self.leases.replaced(version);
    }

    fn cannot_read(&self, data: &OtherVersion) {
        self.removal.report(Dismissal::OtherVersion(data.clone()));
    }

    fn before_snapshot(&self, upto: Revision) -> BoxFuture<'_, ()> {
        self.watches.before_snapshot(upto)
    }
}

/// A node's opened on-disk storage, together with the observers that are notified of state changes.
pub struct OpenedDisk {
    disk: Disk,
    leases: Arc<Leases>,
    watches: Arc<Watches>,
    volume: Arc<dyn Volume>,
}

/// Reads the snapshot and opens the log, and reports the progress to `loading`.
pub async fn open_disk(
    node: &LocalNode,
    volume: Arc<dyn Volume>,
    loading: Arc<StartupProgress>,
    watches: Arc<Watches>,
    first: Option<FirstState>,
) -> Result<OpenedDisk, StartError> {
    let dir = node.data.path().to_owned();
    let log_dir = dir.join(LOG_DIR);
    if node.identity().log_begun && is_empty(&log_dir)? {
        return Err(StartError::Unfit(format!(
            "{} is missing: it contained the Raft log",
            log_dir.display()
        )));
    }
    let leases = Arc::new(Leases::new());
    let eviction_log = Arc::new(EvictionLog::default());
    let observer = Arc::new(ApplyObservers {
        leases: leases.clone(),
        eviction_log: eviction_log.clone(),
        watches: watches.clone(),
        loading: loading.clone(),
        removal: node.removal.clone(),
    });
    let files = volume.clone();
    let open = move || Disk::open(&*files, &dir, LogOptions::default(), observer, first);
    let opened = world::blocking(open);
    let mut disk = opened.await.map_err(|e| StartError::Raft(e.to_string()))??;
    // Records that the Raft log exists, so that later starts treat a missing log as an error. A
    // crash just before this line is harmless: a new log holds no vote yet, so nothing could be
    // lost with it. A crash just after it is harmless too: the log's first file is already durable,
    // so the next start finds it.
    node.mark_log_created()?;
    let end = disk.log.get_log_state().await?.last_log_id;
    let end = Revision(end.map_or(0, |id| id.index));
    eviction_log.replayed_to(end);
    for repair in &disk.repairs {
        tracing::warn!(
            file = %repair.file.display(),
            at = repair.offset,
            bytes = repair.bytes,
            saved_as = %repair.saved_as.display(),
            "the end of the Raft log was unreadable and has been moved aside; this is typical of \
             a power failure"
        );
    }
    let state = disk.state_machine.published().load();
    let begins_at = state.revision();
    loading.log(begins_at, end);
    leases.begin(begins_at);
    watches.begin(begins_at);
    if let Some(limits) = node.config.history {
        let expects_changes = begins_at > state.catalog.clock().began_after;
        watches.keep_history(
            &volume,
            node.data.path(),
            limits,
            expects_changes,
            node.removal.clone(),
        );
    }
    Ok(OpenedDisk { disk, leases, watches, volume })
}

/// Returns whether a directory is empty or missing. If it cannot be listed, returns an I/O error
/// instead of treating it as damaged.
fn is_empty(dir: &Path) -> Result<bool, DiskError> {
    match std::fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(true),
        Err(source) => Err(DiskError::Io { doing: "list", path: dir.into(), source }),
    }
}

/// Starts Raft, which then applies the log. Also creates the node's components that depend on Raft,
/// such as the [`Leader`] and the [`Replica`].
pub async fn start_raft(
    node: &LocalNode,
    traffic: Traffic,
    opened: OpenedDisk,
    peers: Arc<Peers>,
    clients: &Handle,
    abstains_until: Instant,
) -> Result<Arc<RaftNode>, StartError> {
    let config = &node.config;
    let OpenedDisk { disk, leases, watches, volume } = opened;
    let published = disk.state_machine.published();
    let storage = Storage {
        log: disk.log.clone(),
        snapshots: disk.state_machine.snapshots(),
        apply_measures: disk.state_machine.applying(),
    };
    let raft_config = raft_config(config)?;
    let resignation = Arc::new(Resignation::default());
    let reported_commit = ReportedCommit::default();
    let network = Network::new(peers.clone(), reported_commit.clone(), resignation.clone());
    let quorum_acks = network.quorum_acks();
    let stopped = |e: &dyn std::fmt::Display| StartError::Raft(e.to_string());
    let raft =
        openraft::Raft::new(config.node_id, raft_config, network, disk.log, disk.state_machine);
    let raft = Raft::new(raft.await.map_err(|e| stopped(&e))?);
    quorum_acks.follow(&raft);
    // This call also waits until Raft's core runs. Only then do Raft's metrics show the members
    // stored on this disk.
    let has_state = raft.is_initialized().await.map_err(|e| stopped(&e))?;
    if let Some(cluster) = node.identity().cluster.filter(|cluster| cluster.made_here && !has_state)
    {
        return Err(BootstrapError::LogLost(cluster.id).into());
    }
    let dir = config.data_dir.clone();
    let reserve = config.disk_reserve_bytes;
    let guard = Arc::new(DiskGuard::new(config.node_id, volume, dir, reserve));
    let leader = Arc::new(Leader::new(
        raft.clone(),
        published.clone(),
        leases.clone(),
        guard.clone(),
        reported_commit,
        node.timing.clone(),
        config.lease_reads,
    ));
    let forward = Forward::new(
        config.node_id,
        raft.clone(),
        leader.clone(),
        peers.clone(),
        config.request_timeout,
    );
    let heartbeats =
        HeartbeatQueue::start(&forward, node.timing.clone(), config.request_timeout, clients);
    let identity = node.identity();
    let forward = Arc::new(forward);
    let candidacy = Arc::new(Candidacy::new(
        raft.clone(),
        identity.disk_id.clone(),
        abstains_until,
        resignation,
    ));
    let replica = Arc::new(Replica::new(
        raft,
        published,
        leader,
        guard,
        leases.applied(),
        config.request_timeout,
    ));
    let status = Arc::new(Status::new(
        node,
        traffic,
        replica.clone(),
        peers.clone(),
        candidacy.clone(),
        leases.clone(),
    ));
    let member_changes = Arc::new(MemberChanges::new(
        config,
        &identity,
        replica.clone(),
        peers,
        status.clone(),
        candidacy.clone(),
    ));
    let samples = Arc::default();
    Ok(Arc::new(RaftNode {
        identity,
        replica,
        storage,
        candidacy,
        status,
        member_changes,
        forward,
        leases,
        watches,
        heartbeats,
        samples,
    }))
}
