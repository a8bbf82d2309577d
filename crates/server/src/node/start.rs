//! Starts and runs a node, given its parsed settings. A startup error identifies the setting or
//! file that caused it. If a port is already in use, startup fails early, before anything but the
//! data directory and its identity file has been created.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use roster_api::Authentication;
use roster_probes::{may_stall, observe, sometimes};
use roster_storage::disk::Backup;
use roster_storage::volume::Volume;
use roster_world as world;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use super::load::{create_state_if_new, open_disk, start_raft};
use super::start_error::StartError;
use super::startup_progress::StartupProgress;
use super::stop::{self, Ports};
use super::{Node, Phase, backup, healing, peer_routes};
use crate::config::{ClusterList, Config, Security};
use crate::disk::identity::{DataDir, Identity};
use crate::disk::{slow_writes, stored_access};
use crate::leader::{expiry_loop, rebalance};
use crate::listen::admin_socket::AdminSocket;
use crate::listen::http_server::{ConnectionLimit, PortRole, bind, serve};
use crate::observed::Observed;
use crate::raft::Raft;
use crate::raft::bootstrap::find_cluster;
use crate::raft::local_node::LocalNode;
use crate::raft::peers::Peers;
use crate::raft::removal::Dismissal;
use crate::raft::steering::fast_election::watch_leader;
use crate::raft::steering::heartbeats::send_heartbeats;
use crate::replica::Replica;
use crate::replica::leader_health::LeaderHealth;
use crate::replica::limits::LimitSources;
use crate::replica::maintenance::{Maintenance, check_leader};
use crate::replica::raft_node::RaftNode;
use crate::replica::subscribers::renew_node_lease;
use crate::runtime::RuntimeHandles;
use crate::tls::Encryption;
use crate::watch::{Watches, close_watchers, dispatch};

/// Time to wait for Raft to report a fatal error after one of the node's long-running tasks has
/// ended unexpectedly. Raft's error is then reported as the cause.
const RAFT_REASON_TIMEOUT: Duration = Duration::from_millis(500);

/// How a node exited, if it did so without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Stopped,
    /// The node found its data damaged or outdated, and has moved the files out of the way so that
    /// it can start with empty storage. The node must be restarted in a new process, because
    /// threads of this process may still be using the old files.
    ToReturnAsNewDisk,
}

/// Runs a node until `asked_to_stop` is cancelled or a fatal error occurs. Call it on the `core`
/// tokio runtime, which runs Raft.
pub fn run(
    config: Config,
    volume: Arc<dyn Volume>,
    runtimes: RuntimeHandles,
    asked_to_stop: CancellationToken,
) -> BoxFuture<'static, Result<Ended, StartError>> {
    // Without the box, the node's tasks would be compiled in the caller's crate, with second copies
    // of the generic code that they share with this one.
    Box::pin(run_to_end(config, volume, runtimes, asked_to_stop))
}

async fn run_to_end(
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
    let data = DataDir::open(&config.data_dir)?;
    let identity = data.identity(config.node_id)?;
    let api = bind("--listen", config.listen, &runtimes.clients);
    let api = api.map_err(StartError::Listen)?;
    let peer = bind("--peer-listen", config.peer_listen, &Handle::current());
    let peer = peer.map_err(StartError::Listen)?;
    let plain_api = match config.listen_plain {
        Some(address) => {
            if !address.ip().to_canonical().is_loopback() {
                tracing::warn!(
                    "--listen-plain {address}: anyone who can observe this port's traffic can read \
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
        // Start without the socket if it cannot be created in the data directory, its default place:
        // that directory's file system may not support Unix sockets.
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
    let local = Arc::new(LocalNode::new(config, encryption.clone(), data, identity));
    let node = Arc::new(Node::new(local.clone(), runtimes.clone()));
    let limit = connection_limit(&node);
    let clients = PortRole::Clients(limit.clone());
    let tls = encryption.clone();
    let is_overloaded = move || limit.is_reached() || tls.is_overloaded();
    runtimes.clients.spawn(local.timing.clone().pulse(is_overloaded));
    let tasks = TaskTracker::new();
    let peers_stop = CancellationToken::new();
    let service = roster_compat::service(
        node.clone(),
        api_options(&node),
        local.config.protocols,
        node.protocols.clone(),
    );
    let connections = node.connections.clone();
    if let Some(admin) = admin {
        tasks.spawn_on(admin.serve(service.clone(), connections, stop.clone()), &runtimes.clients);
    }
    let nodes = PortRole::Nodes(local.rejections.clone(), peer_routes::frames(node.clone()));
    if let Some(listener) = plain_api {
        let plain =
            serve(listener, service.clone(), clients.clone(), Encryption::Off, stop.clone());
        tasks.spawn_on(plain, &runtimes.clients);
    }
    let api = serve(api, service, clients, encryption.clone(), stop.clone());
    tasks.spawn_on(api, &runtimes.clients);
    let routes = peer_routes::router(node.clone());
    let peer_port =
        tokio::spawn(serve(peer, routes, nodes, encryption.clone(), peers_stop.clone()));
    let certificates = encryption.certificates().cloned();
    let _reloader =
        certificates.map(|certs| AbortOnDropHandle::new(tokio::spawn(certs.reload_on_change())));
    let watches =
        Arc::new(Watches::new(local.config.watch, runtimes.background.clone(), stop.clone()));
    let ended = tokio::select! {
        Err(error) = join_cluster(&node, backup, volume, &runtimes, watches.clone()) => {
            // Data from another version also makes Raft fail, but with a less helpful error.
            let why = local.removal.reported().now_or_never();
            Err(why.map_or(error, |why| dismissed(&local, why)))
        }
        why = local.removal.reported() => Err(dismissed(&local, why)),
        () = stop.cancelled() => Ok(()),
    };
    let ended = ended.map_err(|error| with_writer(&local, error));
    stop.cancel();
    let running = node.running();
    let ports = Ports { clients: tasks, peers: peer_port, peers_stop };
    stop::stop(running.as_deref(), &watches, ports, ended.as_ref().err()).await;
    let Err(StartError::Unfit(problem)) = ended else { return ended.map(|()| Ended::Stopped) };
    let members = running.map(|running| running.replica.members()).unwrap_or_default();
    match asked_to_stop.run_until_cancelled(healing::heal(&local, members, problem)).await {
        Some(healed) => healed.map(|()| Ended::ToReturnAsNewDisk),
        None => Ok(Ended::Stopped),
    }
}

/// Returns the error with which this node exits when it can no longer be a cluster member.
///
/// If the node's disk was rolled back to an earlier state, also marks the disk as unusable in the
/// identity file. The node must remember this itself, because a future leader may not know about
/// the rollback.
fn dismissed(node: &LocalNode, why: Dismissal) -> StartError {
    observe!(Observed::IsDismissed { is_outdated: matches!(why, Dismissal::Outdated(_)) });
    match why {
        Dismissal::Removed(why) => StartError::Removed { why, joins: !node.config.join.is_empty() },
        Dismissal::OtherVersion(data) => StartError::OtherVersion(data),
        Dismissal::Outdated(problem) => match node.record_unfit(&problem) {
            Ok(()) => StartError::Unfit(problem),
            Err(e) => e.into(),
        },
    }
}

/// Adds a detail to a version mismatch error: the newest Roster version that has used the data
/// directory. The error may otherwise name no version, because some files do not record which
/// version wrote them.
fn with_writer(node: &LocalNode, error: StartError) -> StartError {
    let StartError::OtherVersion(data) = error else { return error };
    sometimes!("a node stopped at data of another version");
    StartError::OtherVersion(data.written_by(node.identity().written_by))
}

/// Creates the limit on client connections. Connections that exceed the limit receive an error
/// response.
fn connection_limit(node: &Arc<Node>) -> ConnectionLimit {
    let connections = node.local.config.connections_max;
    let open = node.connections.clone();
    let rejection = roster_api::too_many_connections(node.clone(), connections);
    ConnectionLimit::new(connections, open, rejection)
}

fn api_options(node: &Node) -> roster_api::ApiOptions {
    let config = &node.local.config;
    let authentication = match config.security {
        Security::Open => Authentication::Off,
        Security::Transition { .. } => Authentication::Optional,
        Security::Secured { .. } => Authentication::Required,
    };
    roster_api::ApiOptions {
        traffic: node.traffic.clone(),
        subscribers: node.subscribers.clone(),
        accounts: node.accounts.clone(),
        version: crate::VERSION.into(),
        datacenter: config.datacenter.clone(),
        authentication,
        host_names: config.host_names.clone(),
        settings: config.settings.clone(),
        log: crate::logging::recent::lines,
        ..roster_api::ApiOptions::default()
    }
}

/// Finds the cluster, starts Raft and runs until Raft fails.
async fn join_cluster(
    node: &Node,
    backup: Option<Backup>,
    volume: Arc<dyn Volume>,
    runtimes: &RuntimeHandles,
    watches: Arc<Watches>,
) -> Result<std::convert::Infallible, StartError> {
    let local = &node.local;
    find_cluster(local).await?;
    if let Err(why) = local.check_addresses() {
        local.report_rejected(why.to_string());
        return std::future::pending().await;
    }
    if let Some(problem) = local.identity().unfit {
        return Err(StartError::Unfit(problem));
    }
    let first = create_state_if_new(local, backup).await?;
    let is_creator = first.is_some();
    let loading = Arc::<StartupProgress>::default();
    node.enter(Phase::Loading(loading.clone()));
    let opened = open_disk(local, volume, loading, watches, first).await?;
    let earlier_lease = Duration::from_millis(local.identity().lease_ms);
    let abstains_until = local.timing.started() + earlier_lease;
    local.record_lease(earlier_lease.max(local.config.election_timeout))?;
    let peers = Arc::new(Peers::new(Arc::new(local.link_context()), runtimes.clients.clone()));
    let running = start_raft(
        local,
        node.traffic.clone(),
        opened,
        peers.clone(),
        &runtimes.clients,
        abstains_until,
    )
    .await?;
    local.record_binary()?;
    let replica = &running.replica;
    if running.storage.log.is_unverified() {
        node.enter(Phase::Unverified(replica.raft.clone()));
        healing::verify_log(local, replica, &running.candidacy).await?;
    }
    // Spawned outside of `tasks` below: that set is dropped at shutdown, which would abort this
    // task before it has closed the watchers.
    runtimes.clients.spawn(close_watchers(running.watches.clone()));
    node.subscribers.set_holds_lease(false);
    node.enter(Phase::Running(running.clone()));
    tracing::info!(
        term = replica.term(),
        revision = replica.applied(),
        "state loaded, Raft started"
    );
    warn_of_changed_list(&local.config, &running.identity, replica);
    // Dropping the set at shutdown ends its tasks.
    let mut tasks = spawn_tasks(local, &running, peers, runtimes);
    let forward = running.forward.clone();
    let subscribers = node.subscribers.clone();
    tasks.spawn(renew_node_lease(replica.clone(), forward, subscribers.clone()).boxed());
    let limits = LimitSources {
        node: running.clone(),
        accounts: node.accounts.clone(),
        subscribers: subscribers.clone(),
        connections: node.connections.clone(),
    };
    tasks.spawn_on(limits.track().boxed(), &runtimes.background);
    let unavailable_apps = running.status.unavailable_apps.clone();
    tasks.spawn_on(unavailable_apps.track(replica.clone(), subscribers).boxed(), &runtimes.clients);
    if is_creator {
        running.candidacy.stand_as_creator().await.map_err(|e| StartError::Raft(e.to_string()))?;
    }
    tokio::select! {
        Err(e) = forget_earlier_lease(local, abstains_until) => Err(e.into()),
        why = wait_for_raft_error(&replica.raft) => Err(StartError::Raft(why)),
        ended = tasks.join_next() => {
            // The tasks run as long as Raft does, so Raft's own error is probably the cause.
            let why = timeout(RAFT_REASON_TIMEOUT, wait_for_raft_error(&replica.raft)).await;
            Err(StartError::Raft(why.unwrap_or_else(|_| format!("a task ended: {ended:?}"))))
        }
    }
}

/// Spawns the background tasks that run for as long as Raft does. The futures are boxed, so that
/// tokio's generic task code is compiled only once.
fn spawn_tasks(
    node: &Arc<LocalNode>,
    running: &RaftNode,
    peers: Arc<Peers>,
    runtimes: &RuntimeHandles,
) -> JoinSet<()> {
    let RaftNode { replica, storage, candidacy, status, member_changes, watches, .. } = running;
    let config = &node.config;
    let raft = &replica.raft;
    let leader = &replica.leader;
    let log = &storage.log;
    let election_timeout = config.election_timeout;
    let election_min = Duration::from_millis(raft.config().election_timeout_min);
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
    let leader_health = LeaderHealth {
        replica: replica.clone(),
        status: status.clone(),
        peers: peers.clone(),
        resignation: candidacy.resignation.clone(),
        election_timeout,
    };
    let forward = running.forward.clone();
    let samples = running.samples.clone();
    let resignation = candidacy.resignation.clone();
    let mut tasks = JoinSet::new();
    tasks.spawn_on(dispatch(watches.clone()).boxed(), &runtimes.clients);
    for task in [
        send_heartbeats(raft.clone(), node.timing.clone()).boxed(),
        expiry_loop::run(leader.clone(), config.self_preservation).boxed(),
        rebalance::run(leader.clone()).boxed(),
        candidacy.clone().follow_membership().boxed(),
        candidacy.clone().control_election_timer(election_timeout).boxed(),
        watch_leader(raft.clone(), peers, candidacy.clone(), election_timeout).boxed(),
        maintenance.run().boxed(),
        leader_health.run().boxed(),
        stored_access::keep(replica.published.clone(), node.data.clone()).boxed(),
        member_changes.clone().adjust_voters().boxed(),
        check_leader(
            replica.clone(),
            forward,
            status.clone(),
            samples,
            resignation,
            election_timeout,
        )
        .boxed(),
        healing::watch_disk(node.clone(), replica.clone(), candidacy.clone(), log.clone()).boxed(),
        replica.leader_status.clone().track_changes().boxed(),
        slow_writes::report(log.clone(), config.data_dir.clone(), election_min).boxed(),
    ] {
        tasks.spawn(task);
    }
    tasks
}

/// Waits until any leader lease that this node granted before its restart has expired. Then
/// replaces the lease duration stored on disk with the current election timeout. After its next
/// restart, the node must wait for the stored duration before voting.
async fn forget_earlier_lease(node: &LocalNode, ends_at: Instant) -> std::io::Result<()> {
    sleep_until(ends_at).await;
    node.record_lease(node.config.election_timeout)
}

/// Warns if this node's `--cluster` list has changed. Such a change has no effect, because the
/// members are stored in the Raft log once the cluster is created.
fn warn_of_changed_list(config: &Config, identity: &Identity, replica: &Replica) {
    let configured = &config.cluster;
    let joined = identity.cluster.as_ref().filter(|_| config.join.is_empty());
    let members = replica.members().into_iter().map(|(id, member)| (id, member.peer));
    let is_up_to_date = *configured == ClusterList(members.collect());
    if let Some(cluster) =
        joined.filter(|cluster| cluster.made_from != *configured && !is_up_to_date)
    {
        tracing::warn!(
            "--cluster is {configured}, but was {} when this node joined. The change has no effect, because \
             the members are stored in the Raft log. `roster cluster show` lists them",
            cluster.made_from
        );
    }
}

/// Waits until Raft has failed, then returns the reason.
async fn wait_for_raft_error(raft: &Raft) -> String {
    // The reason is in the channel `metrics`, but waiting on that one is costly: it changes hundreds of
    // times a second and would wake this task each time.
    let mut until_closed = raft.role_changes();
    while until_closed.changed().await.is_ok() {}
    may_stall!("a node stalled after Raft had stopped");
    match &raft.metrics().borrow_watched().running_state {
        Err(fatal) => fatal.to_string(),
        Ok(()) => "its core ended".into(),
    }
}
