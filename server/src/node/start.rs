//! Starts, runs and stops a node, given its parsed settings. Startup errors name the setting or
//! file that caused them. A port that is in use stops the start early, when only the data folder
//! and its identity file have been written.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::storage::RaftLogStorage;
use roster_api::Authentication;
use roster_registry::access::SessionKey;
use roster_registry::catalog::{Catalog, Restore};
use roster_registry::events::Change;
use roster_registry::names::Revision;
use roster_registry::version::Version;
use roster_storage::disk::{Backup, Disk, DiskError, FirstState, LOG_DIR, LogOptions};
use roster_storage::version::{AppliedState, LoadProgress, Observer};
use roster_storage::volume::Volume;
use roster_world as world;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tokio_util::task::TaskTracker;

use crate::config::{ClusterList, Config, Security};
use crate::disk::identity::{DataDir, HISTORY_DIR, Identity};
use crate::disk::slow_writes;
use crate::disk::space::DiskGuard;
use crate::disk::stored_access;
use crate::leader::forward::Forward;
use crate::leader::heartbeat_queue::HeartbeatQueue;
use crate::leader::{Leader, expiry_loop, rebalance};
use crate::leases::Leases;
use crate::listen::admin_socket::AdminSocket;
use crate::listen::http_server::{Callers, ConnectionLimit, bind, serve};
use crate::logging::eviction_log::EvictionLog;
use crate::node::start_error::StartError;
use crate::node::startup_progress::StartupProgress;
use crate::node::{Node, backup, healing, peer_routes};
use crate::raft::Raft;
use crate::raft::bootstrap::{BootstrapError, NewCluster, find_cluster, form_cluster};
use crate::raft::candidacy::Candidacy;
use crate::raft::fast_election::watch_leader;
use crate::raft::network::{Network, ReportedCommit};
use crate::raft::peers::Peers;
use crate::raft::removal::Dismissal;
use crate::raft::timing::{raft_config, send_heartbeats};
use crate::replica::Replica;
use crate::replica::maintenance::{Maintenance, check_leader};
use crate::replica::members::MemberChanges;
use crate::replica::raft_node::{RaftNode, Storage};
use crate::replica::status::Status;
use crate::runtime::RuntimeHandles;
use crate::runtime::background::TASKS_PER_THREAD;
use crate::tls::Encryption;
use crate::watch::{Watches, close_watchers, dispatch};

/// Time to wait for Raft to report a fatal error after one of the node's long-running tasks has
/// ended unexpectedly. Raft's error is then reported as the cause.
const RAFT_REASON_TIMEOUT: Duration = Duration::from_millis(500);

/// Time limit for a stopping node to write the committed index to its Raft log.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The way in which a node has ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Stopped,
    /// The node has set the files of a damaged or outdated disk aside. It must be started again, in
    /// a new process: threads of this one may still use the old files.
    ToReturnAsNewDisk,
}

/// Runs a node until `asked_to_stop` is cancelled or an error ends it. Call it on the `core` tokio
/// runtime, the one that runs Raft.
pub async fn run(
    config: Config,
    volume: Arc<dyn Volume>,
    runtimes: RuntimeHandles,
    asked_to_stop: CancellationToken,
) -> Result<Ended, StartError> {
    let stop = asked_to_stop.child_token();
    let loaded = stop.run_until_cancelled(Encryption::load(&config.security)).await;
    let Some(encryption) = loaded.transpose().map_err(StartError::File)? else {
        return Ok(Ended::Stopped);
    };
    let read = move || backup::read(&config).map(|backup| (config, backup));
    let read = world::blocking(read).await;
    let (config, backup) = read.map_err(|e| StartError::Raft(e.to_string()))??;
    let data = Arc::new(DataDir::open(&config.data_dir)?);
    let identity = data.identity(config.node_id)?;
    let api = bind("--listen", config.listen, &runtimes.clients);
    let api = api.map_err(StartError::Listen)?;
    let peer = bind("--peer-listen", config.peer_listen, &Handle::current());
    let peer = peer.map_err(StartError::Listen)?;
    let plain_api = match config.listen_plain {
        Some(address) => {
            if !address.ip().to_canonical().is_loopback() {
                tracing::warn!(
                    "--listen-plain {address}: whoever can read the traffic of this port can read \
                     the tokens in it"
                );
            }
            let bound = bind("--listen-plain", address, &runtimes.clients);
            Some(bound.map_err(StartError::Listen)?)
        }
        None => None,
    };
    let admin = match AdminSocket::bind(config.admin_socket.clone(), &runtimes.clients) {
        Ok(admin) => Some(admin),
        // Start without the socket if it cannot be created in the data folder, its default place:
        // that folder's file system may not support Unix sockets.
        Err(why) if config.admin_socket.starts_with(&config.data_dir) => {
            tracing::warn!(
                "this node has no admin socket, so the first token cannot be created on it: {why}"
            );
            None
        }
        Err(why) => return Err(StartError::Listen(why)),
    };
    tracing::info!(
        node = config.node_id,
        version = crate::VERSION,
        disk_id = identity.disk_id,
        api = %config.listen,
        peer = %config.peer_listen,
        "starting node"
    );
    let background = runtimes.background.clone();
    let node = Arc::new(Node::new(config, encryption.clone(), data, volume, identity, background));
    runtimes.clients.spawn(node.timing.clone().pulse());
    let tasks = TaskTracker::new();
    let peers_stop = CancellationToken::new();
    let answers = roster_compat::service(
        node.clone(),
        api_options(&node),
        node.config.protocols,
        node.protocols.clone(),
    );
    let connections = node.connections.clone();
    if let Some(admin) = admin {
        tasks.spawn_on(admin.serve(answers.clone(), connections, stop.clone()), &runtimes.clients);
    }
    let clients = Callers::Clients(connection_limit(&node));
    let nodes = Callers::Nodes(node.refusals.clone());
    if let Some(listener) = plain_api {
        let plain =
            serve(listener, answers.clone(), clients.clone(), Encryption::Off, stop.clone());
        tasks.spawn_on(plain, &runtimes.clients);
    }
    let api = serve(api, answers, clients, encryption.clone(), stop.clone());
    tasks.spawn_on(api, &runtimes.clients);
    let routes = peer_routes::router(node.clone());
    let peer_port =
        tokio::spawn(serve(peer, routes, nodes, encryption.clone(), peers_stop.clone()));
    let certificates = encryption.certificates().cloned();
    let _reloader =
        certificates.map(|certs| AbortOnDropHandle::new(tokio::spawn(certs.reload_on_change())));
    let ended = tokio::select! {
        ended = join_cluster(&node, backup, &runtimes, &stop) => ended.map(drop),
        why = node.removal.reported() => Err(dismissed(&node, why)),
        () = stop.cancelled() => Ok(()),
    };
    stop.cancel();
    let running = node.running().ok();
    if let Some(running) = running {
        let (term, applied) = (running.replica.term(), running.replica.applied());
        match &ended {
            Ok(()) => tracing::info!(term, revision = applied, "stopping"),
            Err(StartError::Unfit(problem)) => {
                tracing::error!(term, revision = applied, "stopping: {problem}");
            }
            Err(why) => {
                tracing::error!(term, revision = applied, "stopping because of an error: {why}");
            }
        }
        running.member_changes.hand_over_before_stop().await;
    }
    // A follower closes its peer port last, since unfinished reads may need more entries from the
    // leader. A node that still leads closes it at once, which makes the others elect a new leader.
    if running.is_some_and(|running| running.replica.leader.term().is_some()) {
        peers_stop.cancel();
    }
    tasks.close();
    tasks.wait().await;
    peers_stop.cancel();
    drop(peer_port.await);
    if let Some(running) = running
        && let Err(e) = running.replica.raft.shutdown().await
    {
        tracing::warn!("Raft did not stop cleanly: {e}");
    }
    if let Some(running) = running {
        // Errors are ignored: the next start checks the history's files, and learns the committed
        // index from the leader.
        let log = running.storage.log.clone();
        let write = move || log.write_committed().and_then(|()| log.wait_until_written());
        drop(timeout(LAST_WRITE_TIMEOUT, world::blocking(write)).await);
        running.watches.stop().await;
    }
    let applied = running.map(|running| running.replica.applied());
    tracing::info!(revision = applied, "stopped");
    let Err(StartError::Unfit(problem)) = ended else { return ended.map(|()| Ended::Stopped) };
    match asked_to_stop.run_until_cancelled(healing::heal(&node, problem)).await {
        Some(healed) => healed.map(|()| Ended::ToReturnAsNewDisk),
        None => Ok(Ended::Stopped),
    }
}

/// Returns the error with which a dismissed node ends. Records an outdated disk as unfit, since the
/// next leader may not know what the node has lost.
fn dismissed(node: &Node, why: Dismissal) -> StartError {
    match why {
        Dismissal::Removed(why) => StartError::Removed(why),
        Dismissal::Outdated(problem) => match node.record_unfit(&problem) {
            Ok(()) => StartError::Unfit(problem),
            Err(e) => e.into(),
        },
    }
}

/// Returns the maximum number of client connections, and the response to further ones.
fn connection_limit(node: &Arc<Node>) -> ConnectionLimit {
    let (connections, open) = (node.config.connections_max, node.connections.clone());
    let refusal = roster_api::too_many_connections(node.clone(), connections);
    ConnectionLimit::new(connections, open, refusal)
}

fn api_options(node: &Node) -> roster_api::ApiOptions {
    let config = &node.config;
    let authentication = match config.security {
        Security::Open => Authentication::Off,
        Security::Transition { .. } => Authentication::Optional,
        Security::Secured { .. } => Authentication::Required,
    };
    roster_api::ApiOptions {
        traffic: node.traffic.clone(),
        subscribers: node.subscribers.clone(),
        limits: roster_api::NodeLimits {
            connections: config.connections_max as u64,
            watches: config.watch.watchers_max as u64,
            bytes_in_flight: config.in_flight_bytes_max,
            state_bytes: config.state_bytes_max,
            background_tasks: (config.threads.background * TASKS_PER_THREAD) as u64,
        },
        version: crate::VERSION.into(),
        authentication,
        host_names: config.host_names.clone(),
        settings: config.settings.clone(),
        log: crate::logging::recent::lines,
        ..roster_api::ApiOptions::default()
    }
}

/// Finds the cluster, starts Raft and runs until Raft fails.
async fn join_cluster(
    node: &Arc<Node>,
    backup: Option<Backup>,
    runtimes: &RuntimeHandles,
    stop: &CancellationToken,
) -> Result<std::convert::Infallible, StartError> {
    find_cluster(node).await?;
    if let Err(why) = node.check_addresses() {
        node.report_refused(why);
        return std::future::pending().await;
    }
    if let Some(problem) = node.identity().unfit {
        return Err(StartError::Unfit(problem));
    }
    let first = create_state_if_new(node, backup).await?;
    let is_creator = first.is_some();
    let opened = open_disk(node, runtimes, stop, first).await?;
    let earlier_lease = Duration::from_millis(node.identity().lease_ms);
    let abstains_until = node.timing.started() + earlier_lease;
    node.record_lease(earlier_lease.max(node.config.election_timeout))?;
    let peers = Arc::new(Peers::new(Arc::new(node.link_context()), runtimes.clients.clone()));
    let running =
        start_raft(node, opened, peers.clone(), &runtimes.clients, abstains_until).await?;
    let replica = &running.replica;
    node.set_opened(&replica.raft);
    if running.storage.log.is_in_doubt() {
        healing::resolve_doubt(node, replica, &running.candidacy).await?;
    }
    // Spawned outside of `tasks` below: that set is dropped at shutdown, which would abort this
    // task before it has closed the watchers.
    runtimes.clients.spawn(close_watchers(running.watches.clone()));
    node.set_running(running.clone());
    tracing::info!(
        term = replica.term(),
        revision = replica.applied(),
        "state loaded, Raft started"
    );
    warn_of_changed_list(&node.config, &running.identity, replica);
    // Dropping the set at shutdown ends its tasks.
    let mut tasks = spawn_tasks(node, &running, peers, runtimes);
    if is_creator {
        // The node that created the cluster starts an election immediately instead of waiting for a
        // timeout, since no other node can lead yet.
        replica.raft.trigger().elect(false).await.map_err(|e| StartError::Raft(e.to_string()))?;
    }
    tokio::select! {
        Err(e) = forget_earlier_lease(node, abstains_until) => Err(e.into()),
        why = wait_for_raft_error(&replica.raft) => Err(StartError::Raft(why)),
        ended = tasks.join_next() => {
            // The tasks run as long as Raft does, so Raft's own error is probably the cause.
            let why = timeout(RAFT_REASON_TIMEOUT, wait_for_raft_error(&replica.raft)).await;
            Err(StartError::Raft(why.unwrap_or_else(|_| format!("a task ended: {ended:?}"))))
        }
    }
}

/// Starts the tasks that run as long as Raft does.
fn spawn_tasks(
    node: &Arc<Node>,
    running: &RaftNode,
    peers: Arc<Peers>,
    runtimes: &RuntimeHandles,
) -> JoinSet<()> {
    let RaftNode { replica, storage, candidacy, status, member_changes, watches, .. } = running;
    let (config, raft, leader) = (&node.config, &replica.raft, &replica.leader);
    let (log, election_timeout) = (&storage.log, config.election_timeout);
    let election_min = Duration::from_millis(raft.config().election_timeout_min);
    let mut tasks = JoinSet::new();
    tasks.spawn_on(dispatch(watches.clone()), &runtimes.clients);
    tasks.spawn(send_heartbeats(leader.clone(), raft.clone(), node.timing.clone()));
    tasks.spawn(expiry_loop::run(leader.clone(), config.self_preservation));
    tasks.spawn(rebalance::run(leader.clone()));
    tasks.spawn(candidacy.clone().follow_membership());
    tasks.spawn(candidacy.clone().control_election_timer(election_timeout));
    tasks.spawn(watch_leader(raft.clone(), peers, candidacy.clone(), election_timeout));
    let maintenance = Maintenance {
        replica: replica.clone(),
        storage: storage.clone(),
        candidacy: candidacy.clone(),
        status: status.clone(),
        member_changes: member_changes.clone(),
        watches: watches.clone(),
        snapshot_every: config.snapshot_every,
        snapshot_every_bytes: config.snapshot_every_bytes,
    };
    tasks.spawn(maintenance.run());
    tasks.spawn(stored_access::keep(replica.published.clone(), node.data.clone()));
    tasks.spawn(member_changes.clone().adjust_voters());
    let (forward, samples) = (running.forward.clone(), running.samples.clone());
    tasks.spawn(check_leader(replica.clone(), forward, status.clone(), samples, election_timeout));
    tasks.spawn(healing::watch_disk(node.clone(), replica.clone(), candidacy.clone(), log.clone()));
    tasks.spawn(replica.leader_status.clone().follow());
    tasks.spawn(slow_writes::report(log.clone(), config.data_dir.clone(), election_min));
    tasks
}

/// Once the leader lease of this node's last process has ended, records that only the present
/// election timeout counts for the next start.
async fn forget_earlier_lease(node: &Node, ends_at: Instant) -> std::io::Result<()> {
    sleep_until(ends_at).await;
    node.record_lease(node.config.election_timeout)
}

/// Writes the cluster's first state to disk and returns it, if this node is creating the cluster.
/// An interrupted creation is safe to repeat, because the other nodes receive the state only after
/// this node has become leader.
async fn create_state_if_new(
    node: &Arc<Node>,
    backup: Option<Backup>,
) -> Result<Option<FirstState>, StartError> {
    let identity = node.identity();
    if identity.log_begun || !identity.cluster.is_some_and(|cluster| cluster.made_here) {
        return Ok(None);
    }
    let summary = backup.as_ref().map(|backup| backup.summary).unwrap_or_default();
    let NewCluster { members, began_after, level } = form_cluster(node, summary).await?;
    let session_key = SessionKey::new(world::random_bytes()?);
    let node = node.clone();
    let keeps_tokens = node.config.restore_tokens;
    let grace_ms = node.config.restore_grace.map(|grace| grace.as_millis() as u64);
    let restore = Restore { began_after, session_key, keeps_tokens, grace_ms };
    let create = move || {
        let catalog = match &backup {
            None => Catalog::of_new_cluster(began_after, level, session_key),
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

/// Warns if this node's `--cluster` list has changed. Such a change has no effect, because the
/// members are stored in the Raft log once the cluster is created.
fn warn_of_changed_list(config: &Config, identity: &Identity, replica: &Replica) {
    let ours = &config.cluster;
    let known = identity.cluster.as_ref().filter(|_| config.join.is_empty());
    let members = replica.members().into_iter().map(|(id, member)| (id, member.peer));
    let is_up_to_date = *ours == ClusterList(members.collect());
    if let Some(cluster) = known.filter(|cluster| cluster.made_from != *ours && !is_up_to_date) {
        tracing::warn!(
            "--cluster is {ours}, but was {} when this node joined. The change has no effect, because \
             the members are stored in the Raft log. `roster cluster show` lists them",
            cluster.made_from
        );
    }
}

/// Waits until Raft has failed, then returns the reason.
async fn wait_for_raft_error(raft: &Raft) -> String {
    // Wait for the channel `server_metrics` to close, which happens when Raft's core ends. The
    // reason is in the channel `metrics`, but waiting on that one is costly: it changes hundreds of
    // times a second and would wake this task each time.
    let mut until_closed = raft.server_metrics();
    while until_closed.changed().await.is_ok() {}
    match &raft.metrics().borrow_watched().running_state {
        Err(fatal) => fatal.to_string(),
        Ok(()) => "its core ended".into(),
    }
}

/// Passes the changes of applied log entries to the watchers, then to the session leases, and then
/// to the logger that reports removed instances.
struct ApplyObservers {
    leases: Arc<Leases>,
    eviction_log: Arc<EvictionLog>,
    watches: Arc<Watches>,
    loading: Arc<StartupProgress>,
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

    fn before_snapshot(&self, upto: Revision) -> BoxFuture<'_, ()> {
        self.watches.before_snapshot(upto)
    }
}

/// The opened disk and the observers of its state.
struct OpenedDisk {
    disk: Disk,
    leases: Arc<Leases>,
    watches: Arc<Watches>,
}

async fn open_disk(
    node: &Arc<Node>,
    runtimes: &RuntimeHandles,
    stop: &CancellationToken,
    first: Option<FirstState>,
) -> Result<OpenedDisk, StartError> {
    let folder = node.data.path().to_owned();
    let log_dir = folder.join(LOG_DIR);
    if node.identity().log_begun && is_empty(&log_dir)? {
        return Err(StartError::Unfit(format!(
            "{} is missing: it had the Raft log",
            log_dir.display()
        )));
    }
    let leases = Arc::new(Leases::new());
    let eviction_log = Arc::new(EvictionLog::default());
    let watches =
        Arc::new(Watches::new(node.config.watch, runtimes.background.clone(), stop.clone()));
    let observer = Arc::new(ApplyObservers {
        leases: leases.clone(),
        eviction_log: eviction_log.clone(),
        watches: watches.clone(),
        loading: node.loading.clone(),
    });
    let volume = node.volume.clone();
    let open = move || Disk::open(&*volume, &folder, LogOptions::default(), observer, first);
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
            "moved away an unreadable end of the Raft log, as a power failure leaves it"
        );
    }
    let state = disk.state_machine.published().load();
    let begins_at = state.revision();
    node.loading.log(begins_at, end);
    leases.begin(begins_at);
    watches.begin(begins_at);
    if let Some(limits) = node.config.history {
        let folder = node.data.path().join(HISTORY_DIR);
        if begins_at > state.catalog.clock().began_after && !folder.exists() {
            tracing::warn!(
                "no event history found in {}; starting a new one after revision {begins_at}. \
                 `roster events` on this node shows no earlier changes; the state is not affected",
                folder.display()
            );
        }
        watches.keep_history(&node.volume, node.data.path(), limits);
    }
    Ok(OpenedDisk { disk, leases, watches })
}

/// Returns whether a folder is empty or missing. Fails if it cannot be listed, which is no damage.
fn is_empty(dir: &Path) -> Result<bool, DiskError> {
    match std::fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(true),
        Err(source) => Err(DiskError::Io { doing: "list", path: dir.into(), source }),
    }
}

async fn start_raft(
    node: &Arc<Node>,
    opened: OpenedDisk,
    peers: Arc<Peers>,
    clients: &Handle,
    abstains_until: Instant,
) -> Result<Arc<RaftNode>, StartError> {
    let config = &node.config;
    let OpenedDisk { disk, leases, watches } = opened;
    let published = disk.state_machine.published();
    let storage = Storage {
        log: disk.log.clone(),
        snapshots: disk.state_machine.snapshots(),
        apply_measures: disk.state_machine.applying(),
    };
    let members = published.state().membership.membership().nodes().count();
    let raft_config = raft_config(config, members.max(node.cluster_list().0.len()))?;
    let reported_commit = ReportedCommit::default();
    let network = Network::new(peers.clone(), reported_commit.clone());
    let stopped = |e: &dyn std::fmt::Display| StartError::Raft(e.to_string());
    let raft = Raft::new(config.node_id, raft_config, network, disk.log, disk.state_machine)
        .await
        .map_err(|e| stopped(&e))?;
    // This call also waits until Raft's core runs. Only then do Raft's metrics show the members
    // stored on this disk.
    let has_state = raft.is_initialized().await.map_err(|e| stopped(&e))?;
    if let Some(cluster) = node.identity().cluster.filter(|cluster| cluster.made_here && !has_state)
    {
        return Err(BootstrapError::LogLost(cluster.id).into());
    }
    let (folder, reserve) = (config.data_dir.clone(), config.disk_reserve_bytes);
    let guard = Arc::new(DiskGuard::new(config.node_id, node.volume.clone(), folder, reserve));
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
    let candidacy =
        Arc::new(Candidacy::new(raft.clone(), identity.disk_id.clone(), abstains_until));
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
