//! The routes of the peer port. A node without a cluster serves only probes and requests to create
//! a cluster. It rejects Raft calls and forwarded requests, and says why.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, BodyDataStream};
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header::ORIGIN;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::{Buf, Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use http_body_util::{BodyExt, Limited};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::StreamAppendError;
use openraft::storage::Snapshot;
use roster_api::registry::Heartbeat;
use roster_probes::{observe, sometimes};
use roster_registry::binary::OtherVersion;
use roster_registry::names::NodeId;
use roster_storage::disk::{DiskError, Incoming, SNAPSHOTS_DIR};
use roster_storage::raft_types::{LogId, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Node;
use crate::config::Config;
use crate::disk::space::VOTES_BYTES;
use crate::listen::CALL_BYTES_MAX;
use crate::listen::frames::{self, Frame};
use crate::observed::Observed;
use crate::raft::Raft;
use crate::raft::local_node::LocalNode;
use crate::raft::network::STORE_TIMEOUT;
use crate::raft::removal::Dismissal;
use crate::raft::rpc::{
    Append, CallHead, CalledBy, CallerIdentity, LastHeard, LogEnd, Propose, RelayQuery,
    SnapshotHead, Times, path,
};
use crate::raft::steering::candidacy::Abstention;
use crate::replica::raft_node::RaftNode;
use crate::replica::subscribers::respond_about_subscribers;

/// Maximum time between two chunks of a received snapshot.
const SNAPSHOT_PIECE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time for reading the body of a rejected request. A snapshot on a slow link would otherwise
/// be sent twice to a node that was still starting when its transfer began.
const REJECTED_BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum size of the [`SnapshotHead`] that precedes a snapshot's bytes. The head includes the
/// membership, so it grows with the cluster.
const SNAPSHOT_HEAD_BYTES_MAX: usize = 1 << 20;

#[derive(Clone)]
struct Peer {
    node: Arc<Node>,
    /// Allows one snapshot to be received at a time.
    receiving: Arc<Semaphore>,
}

pub(super) fn frames(node: Arc<Node>) -> Arc<dyn frames::Handler> {
    Arc::new(FrameRoutes(node))
}

struct FrameRoutes(Arc<Node>);

impl frames::Handler for FrameRoutes {
    fn call(&self, frame: Vec<u8>) -> BoxFuture<'static, Option<Frame>> {
        handle_frame(self.0.clone(), frame).boxed()
    }

    fn on_progress(&self, began: Instant) {
        self.0.local.timing.record_transfer_progress(began);
    }
}

async fn handle_frame(node: Arc<Node>, call: Vec<u8>) -> Option<Frame> {
    let frame = |response: PeerResult, times: Option<Times>| match response {
        Ok(body) => Frame::new(&(StatusCode::OK.as_u16(), times), &body),
        Err(Rejected(status, why)) => Frame::new(&(status.as_u16(), times), why.as_bytes()),
    };
    let Some(((path, caller), body)) = frames::split::<CallHead<'_>>(&call) else {
        return Some(frame(Err(not_the_api(&node.local.config)), None));
    };
    caller.notice_former_cluster(&node);
    let is_commit = path == path::COMMIT.route;
    let (response, times) = match caller.admit(&node) {
        Ok(running) => {
            let response = match path {
                _ if path == path::APPEND.route || is_commit => append(&node, &running, body).await,
                _ if path == path::PROPOSE.route => propose(&node, &running, caller, body).await,
                _ if path == path::READ_INDEX.route => read_index(&running).await,
                _ if path == path::HEARTBEATS.route => heartbeats(&running, caller, body).await,
                _ if path == path::CHECK_IN.route => check_in(&running, caller).await,
                _ => Err(Rejected(StatusCode::NOT_FOUND, format!("unknown frame path {path}"))),
            };
            (response, Some(node.local.timing.report()))
        }
        Err(rejected) => (Err(rejected), None),
    };
    if is_commit && let Err(Rejected(_, why)) = &response {
        tracing::debug!(from = caller.from, "a commit index was rejected: {why}");
    }
    (!is_commit).then(|| frame(response, times))
}

pub(super) fn router(node: Arc<Node>) -> Router {
    let peer = Peer { node, receiving: Arc::new(Semaphore::new(1)) };
    let members = Router::new()
        .route(path::VOTE.route, post(vote))
        .route(path::PRE_VOTE.route, post(pre_vote))
        .route(path::SNAPSHOT.route, post(snapshot))
        .route(path::TRANSFER.route, post(transfer))
        .route(path::STATUS.route, post(status))
        .route(path::SUBSCRIBERS.route, post(subscribers))
        .route(path::RELAY.route, post(relay))
        .route(path::READ_INDEX.route, post(read_index_over_http))
        .route(path::LAST_HEARD.route, post(last_heard))
        .route(path::COSTS.route, post(report_costs))
        .route(path::CHANGE_NODE.route, post(change_node))
        .route(path::DRAIN.route, post(drain))
        .layer(middleware::from_fn_with_state(peer.clone(), members_only));
    Router::new()
        .route(path::PROBE.route, post(probe))
        .route(path::FORM.route, post(form))
        .route(path::ADD.route, post(add))
        .layer(middleware::from_fn_with_state(peer.clone(), no_browsers))
        .merge(members)
        .layer(middleware::from_fn_with_state(peer.clone(), notice_former_cluster))
        .layer(DefaultBodyLimit::max(CALL_BYTES_MAX))
        .with_state(peer)
}

/// An error response to a peer's call. A status of 4xx, 503 or 507 guarantees that the call had no
/// effect. The calling node logs the message.
struct Rejected(StatusCode, String);

impl IntoResponse for Rejected {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}

fn not_serving(why: impl ToString) -> Rejected {
    Rejected(StatusCode::SERVICE_UNAVAILABLE, why.to_string())
}

type PeerResult = Result<Bytes, Rejected>;

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Rejected> {
    rmp_serde::from_slice(body).map_err(|e| Rejected(StatusCode::BAD_REQUEST, e.to_string()))
}

fn render<T: Serialize>(response: &T) -> PeerResult {
    rmp_serde::to_vec_named(response)
        .map(Bytes::from)
        .map_err(|e| Rejected(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

impl Peer {
    fn running(&self) -> Result<Arc<RaftNode>, Rejected> {
        self.node.running().ok_or_else(|| not_serving(self.node.why_down()))
    }
}

async fn notice_former_cluster(State(peer): State<Peer>, request: Request, next: Next) -> Response {
    CallerIdentity::of(request.headers()).notice_former_cluster(&peer.node);
    next.run(request).await
}

/// Rejects requests that come from web pages. These requests are recognized by the `Origin` header,
/// which browsers always add. Without this check, any page could call the peer port of a node that
/// runs without TLS on the user's machine.
async fn no_browsers(State(peer): State<Peer>, request: Request, next: Next) -> Response {
    if request.headers().contains_key(ORIGIN) {
        not_the_api(&peer.node.local.config).into_response()
    } else {
        next.run(request).await
    }
}

async fn members_only(State(peer): State<Peer>, request: Request, next: Next) -> Response {
    let caller = CallerIdentity::of(request.headers());
    if caller.is_anonymous() || request.headers().contains_key(ORIGIN) {
        return not_the_api(&peer.node.local.config).into_response();
    }
    match caller.admit(&peer.node) {
        Ok(_) => {
            let mut response = next.run(request).await;
            peer.node.local.timing.report().add_to(response.headers_mut());
            response
        }
        Err(rejected) => {
            // The rest of the request is read first: closing a socket with unread data resets the
            // connection, and the caller might lose the reason.
            let mut rest = Limited::new(request.into_body(), CALL_BYTES_MAX);
            let read = async { while let Some(Ok(_)) = rest.frame().await {} };
            drop(timeout(REJECTED_BODY_TIMEOUT, read).await);
            rejected.into_response()
        }
    }
}

/// Returns the rejection for a client that uses the peer port instead of the API port.
fn not_the_api(config: &Config) -> Rejected {
    let Config { node_id, advertise_api, .. } = config;
    let why = format!(
        "this port of node {node_id} is only for the other nodes of its cluster; its API is at \
         {advertise_api}\n"
    );
    Rejected(StatusCode::MISDIRECTED_REQUEST, why)
}

/// Whether the calling node is a member of this node's cluster or has been removed from it.
enum CallerStatus {
    Member,
    Removed,
}

impl CallerIdentity<'_> {
    /// Returns whether all identity headers are missing. A node always sends at least some of them.
    fn is_anonymous(&self) -> bool {
        *self == Self::default()
    }

    /// Detects whether this node's disk was wiped while its cluster still exists. This is the case
    /// if a cluster member calls this node with a disk id that does not match the current disk.
    ///
    /// The node then remembers the call, and will not create a new cluster (invariant S14).
    fn notice_former_cluster(&self, node: &Node) {
        if node.running().is_none()
            && !self.cluster.is_empty()
            && !self.to_disk.is_empty()
            && self.to_disk != node.local.identity().disk_id
            && let Some(from) = self.from
        {
            sometimes!("a node was called as its earlier disk");
            node.local.record_called_by(CalledBy { node: from, cluster_id: self.cluster.into() });
        }
    }

    /// Checks the caller's identity against this node's membership (invariant S14).
    fn admit(&self, node: &Node) -> Result<Arc<RaftNode>, Rejected> {
        let running = node.running().ok_or_else(|| not_serving(node.why_down()))?;
        let from = || self.from.map_or("an unidentified node".into(), |id| format!("node {id}"));
        match self.check(&running) {
            Ok(CallerStatus::Member) => Ok(running),
            Ok(CallerStatus::Removed) => {
                sometimes!("a removed node called a member");
                Err(Rejected(StatusCode::GONE, format!("{} was removed from the cluster", from())))
            }
            Err(why) => {
                node.local.rejections.record(format!("this node rejects {}: {why}", from()));
                Err(Rejected(StatusCode::FORBIDDEN, why))
            }
        }
    }

    /// Rejects a write that was delayed too long between the caller and this node (invariant S19).
    fn ensure_in_time(&self, node: &Node, body: &[u8]) -> Result<(), Rejected> {
        if node.local.timing.is_in_time(self.date_ms, body.len()) {
            return Ok(());
        }
        sometimes!("a write took too long between the nodes");
        Err(not_serving("the call took too long to arrive, so nothing was done"))
    }

    /// Checks the caller's cluster id and disk ids. Rejects the call if the caller belongs to
    /// another cluster. Also rejects it if either node has an unexpected disk id, which means that
    /// the node's disk was replaced.
    fn check(&self, running: &RaftNode) -> Result<CallerStatus, String> {
        let cluster_id = running.identity.cluster_id();
        if self.cluster != cluster_id {
            sometimes!("a node of another cluster called");
            return Err(format!(
                "this node belongs to cluster {cluster_id:?}, but the caller belongs to cluster \
                 {:?}",
                self.cluster
            ));
        }
        if self.to_disk != running.identity.disk_id {
            sometimes!("a node rejected a call for its earlier disk");
            return Err(format!(
                "this node has disk {}, but the caller expects disk {}: the disk was replaced or \
                 emptied",
                running.identity.disk_id, self.to_disk
            ));
        }
        let from = self.node()?;
        let metrics = running.replica.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = &metrics.membership_config;
        match members.membership().get_node(&from) {
            // A membership from before the caller joined says nothing about the caller. A node that
            // is catching up sees such memberships, and they may list an earlier disk of its
            // leader.
            _ if self.joined_after(*members.log_id()) => Ok(CallerStatus::Member),
            Some(member) if member.disk_id != self.from_disk => Err(format!(
                "the cluster expects node {from} to have disk {}, but that node is using disk {}, \
                 so its disk was replaced. Start node {from} with an empty data directory and \
                 --replace-disk",
                member.disk_id, self.from_disk
            )),
            None if self.was_removed(running, from) => Ok(CallerStatus::Removed),
            // An unknown caller with the right cluster id is accepted: it may be a new member that
            // this node has not heard of yet.
            Some(_) | None => Ok(CallerStatus::Member),
        }
    }

    fn joined_after(&self, entry: Option<LogId>) -> bool {
        self.joined_at.is_some_and(|joined_at| entry.is_none_or(|id| id.index < joined_at))
    }

    /// Returns whether the caller was removed from the cluster. That is the case if the committed
    /// membership excludes the caller, and was written after the caller joined.
    fn was_removed(&self, running: &RaftNode, from: NodeId) -> bool {
        let metrics = running.replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        committed.membership().get_node(&from).is_none()
            && self
                .joined_at
                .is_some_and(|joined_at| committed.log_id().is_some_and(|id| id.index > joined_at))
    }

    /// Returns the caller's node id, or an error if it sent none.
    fn node(&self) -> Result<NodeId, String> {
        self.from.ok_or_else(|| "the caller has no node id".into())
    }
}

async fn append(node: &Node, running: &RaftNode, body: &[u8]) -> PeerResult {
    let Append { request: rpc, acknowledged } = parse(body)?;
    if let Some(problem) = lost_entries(&running.replica.raft, rpc.vote, acknowledged).await? {
        sometimes!("a node learned that it had lost acknowledged entries");
        node.local.removal.report(Dismissal::Outdated(problem.clone()));
        return Err(not_serving(problem));
    }
    if !rpc.entries.is_empty() {
        running
            .replica
            .disk
            .writable()
            .map_err(|full| Rejected(StatusCode::INSUFFICIENT_STORAGE, full.why))?;
    }
    let vote = rpc.vote;
    let response = timeout(STORE_TIMEOUT, running.replica.raft.append_entries(rpc)).await;
    let response = response.map_err(|_| {
        let why = format!("its disk has not stored the entries within {STORE_TIMEOUT:?}");
        Rejected(StatusCode::GATEWAY_TIMEOUT, why)
    })?;
    let response = response.map_err(fatal)?;
    let response = response.map_err(StreamAppendError::from);
    if let Ok(upto) = response {
        observe!(Observed::Acknowledges { vote, upto });
    }
    render(&response)
}

/// Returns an error message if this node's log is missing an entry that the node has already
/// acknowledged to the leader (invariant S18). The `vote` argument identifies that leader.
async fn lost_entries(
    raft: &Raft,
    vote: Vote,
    acknowledged: Option<LogId>,
) -> Result<Option<String>, Rejected> {
    let Some(entry) = acknowledged.filter(|_| LogEnd::of(raft).last < acknowledged) else {
        return Ok(None);
    };
    // The metrics may be stale, so confirm with Raft's core.
    let state = raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied()));
    let (own_vote, last) = state.await.map_err(fatal)?;
    // A later leader may have removed the entry.
    Ok((last < acknowledged && own_vote.leader_id.term <= vote.leader_id.term).then(|| {
        format!(
            "this node's disk is outdated: its log ends at revision {}, but it has acknowledged \
             revision {} to the leader",
            last.map_or(0, |id| id.index),
            entry.index
        )
    }))
}

async fn vote(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    let running = peer.running()?;
    let request = parse(&body)?;
    running.candidacy.may_vote(&request).map_err(not_serving)?;
    running.candidacy.notice_candidate(&request);
    let response = running.replica.raft.vote(request).await.map_err(fatal)?;
    if response.vote_granted {
        observe!(Observed::Grants(response.vote));
    }
    render(&response)
}

async fn pre_vote(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    let running = peer.running()?;
    let request = parse(&body)?;
    running.candidacy.may_vote(&request).map_err(not_serving)?;
    if peer.node.local.timing.is_congested() {
        return Err(not_serving(Abstention::Congested));
    }
    render(&running.replica.raft.pre_vote(request).await.map_err(fatal)?)
}

async fn transfer(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    let response = peer.running()?.replica.raft.handle_transfer_leader(parse(&body)?).await;
    render(&response.map_err(fatal)?)
}

fn fatal(e: impl std::fmt::Display) -> Rejected {
    Rejected(StatusCode::INTERNAL_SERVER_ERROR, format!("this node's Raft stopped: {e}"))
}

async fn snapshot(State(peer): State<Peer>, request: Request) -> PeerResult {
    let running = peer.running()?;
    running
        .replica
        .disk
        .writable()
        .map_err(|full| Rejected(StatusCode::INSUFFICIENT_STORAGE, full.why))?;
    let Ok(_one_at_a_time) = peer.receiving.try_acquire() else {
        sometimes!("a snapshot came during another one");
        return Err(not_serving("another snapshot is being received"));
    };
    let free_bytes = running.replica.disk.free_bytes().unwrap_or(u64::MAX);
    let (head, incoming) = receive(&peer.node.local, free_bytes, request.into_body()).await?;
    let snapshot = roster_world::blocking(move || incoming.finish(head.bytes, head.checksum))
        .await
        .map_err(fatal)?;
    if let Err(DiskError::OtherVersion(it)) = &snapshot {
        let data = "the leader's snapshot".into();
        peer.node
            .local
            .removal
            .report(Dismissal::OtherVersion(OtherVersion { data, ..it.clone() }));
    }
    let snapshot = snapshot.map_err(|e| Rejected(StatusCode::BAD_REQUEST, e.to_string()))?;
    let index = head.meta.last_log_id.map_or(0, |id| id.index);
    let term = running.replica.term();
    let applied = running.replica.applied();
    tracing::info!(
        bytes = head.bytes,
        revision = index,
        term,
        own_revision = applied,
        "snapshot received"
    );
    sometimes!(applied > 0, "a snapshot replaced a node's state");
    let snapshot = Snapshot { meta: head.meta, snapshot };
    render(&running.replica.raft.install_full_snapshot(head.vote, snapshot).await.map_err(fatal)?)
}

async fn receive(
    node: &LocalNode,
    free_bytes: u64,
    body: Body,
) -> Result<(SnapshotHead, Incoming), Rejected> {
    let broken = |e: &dyn std::fmt::Display| Rejected(StatusCode::BAD_REQUEST, e.to_string());
    let mut incoming =
        Incoming::create(&node.data.path().join(SNAPSHOTS_DIR)).map_err(|e| broken(&e))?;
    let mut stream = body.into_data_stream();
    let mut start = BytesMut::new();
    let head: SnapshotHead = loop {
        if start.len() >= 4 {
            let length = (&start[..4]).get_u32() as usize;
            if length > SNAPSHOT_HEAD_BYTES_MAX {
                return Err(broken(&"the snapshot header is too long"));
            }
            if start.len() >= 4 + length {
                let head = parse(&start[4..4 + length])?;
                start.advance(4 + length);
                break head;
            }
        }
        match next_piece(&mut stream).await? {
            Some(piece) => start.extend_from_slice(&piece),
            None => return Err(broken(&"the snapshot header is truncated")),
        }
    };
    if head.bytes.saturating_add(VOTES_BYTES) > free_bytes {
        let why = format!(
            "node {} has {} MiB of free disk space, and a snapshot of {} MiB does not fit",
            node.config.node_id,
            free_bytes >> 20,
            head.bytes >> 20
        );
        return Err(Rejected(StatusCode::INSUFFICIENT_STORAGE, why));
    }
    incoming.write(&start).map_err(|e| broken(&e))?;
    let began = Instant::now();
    while let Some(piece) = next_piece(&mut stream).await? {
        node.timing.record_transfer_progress(began);
        let written = roster_world::blocking(move || incoming.write(&piece).map(|()| incoming));
        incoming = written.await.map_err(fatal)?.map_err(|e| broken(&e))?;
    }
    Ok((head, incoming))
}

/// Reads the next chunk of a snapshot, with a timeout. Only one snapshot is received at a time, so
/// without the timeout, a sender that died without closing its connection would block all later
/// transfers.
async fn next_piece(stream: &mut BodyDataStream) -> Result<Option<Bytes>, Rejected> {
    match timeout(SNAPSHOT_PIECE_TIMEOUT, stream.next()).await {
        Ok(None) => Ok(None),
        Ok(Some(Ok(piece))) => Ok(Some(piece)),
        Ok(Some(Err(e))) => Err(Rejected(StatusCode::BAD_REQUEST, e.to_string())),
        Err(_) => {
            let why = format!("no snapshot data received within {SNAPSHOT_PIECE_TIMEOUT:?}");
            tracing::warn!("{why}");
            Err(Rejected(StatusCode::REQUEST_TIMEOUT, why))
        }
    }
}

async fn probe(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    render(&peer.node.handle_probe(parse(&body)?))
}

async fn form(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    let joined = peer.node.local.join_new_cluster(parse(&body)?);
    render(&joined.map_err(|why| Rejected(StatusCode::CONFLICT, why.to_string()))?)
}

async fn add(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    // The response omits the reason why Raft is not running. That reason may quote an error that
    // this node got from the caller, so two waiting nodes would keep nesting each other's messages.
    let running = peer.running().map_err(|_| not_serving("it is not running Raft yet"))?;
    let added = running.member_changes.add_member(parse(&body)?).await;
    render(&added.map_err(|why| Rejected(StatusCode::CONFLICT, why.to_string()))?)
}

async fn status(State(peer): State<Peer>, headers: HeaderMap) -> PeerResult {
    let running = peer.running()?;
    let from = CallerIdentity::of(&headers).node().map_err(not_serving)?;
    running.status.links.lock().record_status_request(from, Instant::now());
    render(&running.status.respond())
}

/// Reports this node's subscribers. The cost grows with their number, so this runs on the threads
/// that serve client requests, where it cannot delay Raft.
async fn subscribers(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    let running = peer.running()?;
    let subscribers = peer.node.subscribers.clone();
    let response = async move {
        render(&respond_about_subscribers(&running.replica, &subscribers, &parse(&body)?).await)
    };
    AbortOnDropHandle::new(peer.node.clients.spawn(response)).await.map_err(not_serving)?
}

/// Passes a query about subscribers on to another node. Runs on the same threads as [`subscribers`].
async fn relay(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    let running = peer.running()?;
    let response = async move {
        let RelayQuery { node, query } = parse(&body)?;
        render(&running.status.ask_subscribers_directly(node, &query).await)
    };
    AbortOnDropHandle::new(peer.node.clients.spawn(response)).await.map_err(not_serving)?
}

async fn check_in(running: &RaftNode, caller: CallerIdentity<'_>) -> PeerResult {
    render(&running.replica.leader.check_in(caller.node().map_err(not_serving)?).await)
}

async fn propose(
    node: &Node,
    running: &RaftNode,
    caller: CallerIdentity<'_>,
    body: &[u8],
) -> PeerResult {
    caller.ensure_in_time(node, body)?;
    let request: Propose = parse(body)?;
    let proposed = running.replica.leader.propose_forwarded(request.commands).await;
    render(&proposed.map_err(|why| {
        let message = format!(
            "a forwarded command was rejected, and nothing was done: {why}. Check which version of \
             Roster the sending node runs"
        );
        Rejected(StatusCode::BAD_REQUEST, message)
    })?)
}

async fn read_index(running: &RaftNode) -> PeerResult {
    render(&running.replica.leader.read_index().await)
}

/// Serves the followers of a cluster whose version is below `FRAMED_READS_SINCE`.
async fn read_index_over_http(State(peer): State<Peer>) -> PeerResult {
    read_index(&*peer.running()?).await
}

async fn heartbeats(running: &RaftNode, caller: CallerIdentity<'_>, body: &[u8]) -> PeerResult {
    let via = caller.node().map_err(not_serving)?;
    let batch: Vec<Heartbeat> = parse(body)?;
    if batch.is_empty() {
        running.status.links.lock().record_call(via, Instant::now());
    }
    let response = running.replica.leader.heartbeats(&batch, via).await;
    rmp_serde::to_vec(&response).map(Bytes::from).map_err(fatal)
}

async fn change_node(State(peer): State<Peer>, headers: HeaderMap, body: Bytes) -> PeerResult {
    CallerIdentity::of(&headers).ensure_in_time(&peer.node, &body)?;
    render(&peer.running()?.member_changes.change_node_as_leader(&parse(&body)?).await)
}

async fn drain(State(peer): State<Peer>, headers: HeaderMap, body: Bytes) -> PeerResult {
    CallerIdentity::of(&headers).ensure_in_time(&peer.node, &body)?;
    render(&peer.running()?.member_changes.set_drained(parse(&body)?).await)
}

async fn report_costs(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    render(&peer.running()?.replica.leader.report_costs(&parse(&body)?))
}

async fn last_heard(State(peer): State<Peer>, body: Bytes) -> PeerResult {
    let request: LastHeard = parse(&body)?;
    render(&peer.running()?.replica.leader.last_heard(&request.sessions))
}
