//! Implements the network layer for openraft.
//!
//! Each peer has separate clients for log entries, heartbeats and snapshots. Each client has its
//! own connection, so that a snapshot or a backlog of log entries never delays a heartbeat.
//!
//! Snapshots for different peers are sent concurrently. One that waited for a slow or frozen peer
//! could be too old to continue from the log, and so could each of its successors.
//!
//! Pre-vote and vote requests to a peer share another connection. The pre-vote request opens this
//! connection, so the vote request that follows takes only one round trip.

use std::collections::BTreeMap;
use std::io;
use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::{BoxFuture, Either, select};
use futures::stream::{BoxStream, Stream, StreamExt as _, TryStreamExt as _, once, try_unfold};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use openraft::OptionalSend;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{
    Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use roster_probes::observe;
use roster_registry::names::{NodeId, Revision};
use roster_storage::disk::SnapshotFile;
use roster_storage::raft_types::{LogId, PeerNode, TypeConfig, Vote, alias};
use roster_util::log_limiter::LogLimiter;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::link::{CallError, Link};
use super::pacing::{Pacer, QuorumAcks};
use super::peers::{Peers, Purpose};
use super::resignation::Resignation;
use super::rpc::{Append, LogEnd, SnapshotHead, path};
use super::steering::candidacy::{Abstention, SILENT_TIMEOUTS};
use crate::listen::UNSENT_BYTES_MAX;
use crate::listen::frames::Frames;
use crate::observed::Observed;

/// Minimum time without progress after which sending entries to a peer fails. openraft suggests its
/// much shorter heartbeat interval, but timing out and sending the batch again does not help a peer
/// with a slow disk. The long timeout does not delay heartbeats, since they have their own
/// connection.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a node responds that it has received entries, but not stored them yet. It is
/// shorter than [`APPEND_TIMEOUT`], so that the leader can tell a slow disk from a failing link.
pub const STORE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Interval between attempts to send log entries to an unreachable peer. The interval is short
/// because, once the peer is back, its reads are blocked until the next attempt delivers the
/// missing entries. It is not zero because openraft can purge these entries from the log only
/// between attempts.
const RETRY_EVERY: Duration = Duration::from_millis(100);

/// Size of the chunks in which a snapshot is read from the disk.
const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;

/// Maximum time without progress while a snapshot is sent.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(10);

type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// The highest log index that this node has reported as committed while it was the leader, either
/// to other nodes or to clients in heartbeat responses. Clones share the same value.
#[derive(Clone, Debug, Default)]
pub struct ReportedCommit(Arc<AtomicU64>);

impl ReportedCommit {
    /// Records a commit index. Must be called before the index is sent to a follower. A client may
    /// see that revision on the follower, and must not receive a lower revision from this node
    /// afterwards (invariant S2).
    pub fn record(&self, Revision(index): Revision) {
        // Reads first: most calls change nothing, and a read, unlike `fetch_max`, does not
        // invalidate the other threads' cache lines.
        if index > self.0.load(Ordering::Acquire) {
            self.0.fetch_max(index, Ordering::AcqRel);
        }
    }

    pub fn highest(&self) -> Revision {
        Revision(self.0.load(Ordering::Acquire))
    }
}

/// Maps each follower's disk id to the last log entry that the follower has acknowledged. Clones
/// share the same map.
///
/// An acknowledgement is valid only within one term, because a later leader may overwrite the log
/// entry. The map therefore also records the leader's `Vote`, which identifies the term.
#[derive(Clone, Debug, Default)]
struct Acknowledged(Arc<Mutex<BTreeMap<String, LogEnd>>>);

impl Acknowledged {
    fn by(&self, node: &PeerNode, vote: Vote) -> Option<LogId> {
        self.0.lock().get(&node.disk_id).filter(|end| end.vote == vote)?.last
    }

    fn record(&self, node: &PeerNode, vote: Vote, entry: Option<LogId>) {
        if entry > self.by(node, vote) {
            self.0.lock().insert(node.disk_id.clone(), LogEnd { vote, last: entry });
        }
    }
}

/// Creates openraft's network clients.
#[derive(Clone, Debug)]
pub struct Network {
    peers: Arc<Peers>,
    reported: ReportedCommit,
    acknowledged: Acknowledged,
    resignation: Arc<Resignation>,
    acks: QuorumAcks,
}

impl Network {
    pub fn new(peers: Arc<Peers>, reported: ReportedCommit, resignation: Arc<Resignation>) -> Self {
        let acknowledged = Acknowledged::default();
        Self { peers, reported, acknowledged, resignation, acks: QuorumAcks::default() }
    }

    /// Returns the signal by which transfers are paced, so that the caller can connect it to Raft.
    pub fn quorum_acks(&self) -> QuorumAcks {
        self.acks.clone()
    }

    fn client(&self, target: NodeId, node: &PeerNode, lane: Lane) -> Client {
        Client {
            link: Arc::new(self.peers.own_link(target, node.clone())),
            snapshots: self.peers.own_link(target, node.clone()),
            elections: self.peers.link_to(target, node.clone(), Purpose::Elections),
            reported: self.reported.clone(),
            acknowledged: self.acknowledged.clone(),
            peers: self.peers.clone(),
            resignation: self.resignation.clone(),
            acks: self.acks.clone(),
            lane,
            is_retry: false,
            warnings: LogLimiter::default(),
        }
    }
}

/// Kind of traffic on a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    Log,
    Heartbeat,
    Snapshot,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &PeerNode) -> Client {
        self.client(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &PeerNode) -> Client {
        self.client(target, node, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &PeerNode) -> Client {
        self.client(target, node, Lane::Snapshot)
    }
}

/// Client for one peer and one kind of traffic (log entries, heartbeats or snapshots), with its own
/// connection.
#[derive(Debug)]
pub struct Client {
    link: Arc<Link<Frames>>,
    snapshots: Link,
    /// The connection for vote requests and leadership transfers. openraft creates a new `Client`
    /// for each such request, so all `Client`s for the same peer share this connection.
    elections: Arc<Link>,
    reported: ReportedCommit,
    acknowledged: Acknowledged,
    peers: Arc<Peers>,
    resignation: Arc<Resignation>,
    acks: QuorumAcks,
    lane: Lane,
    /// True if the last snapshot transfer failed. Used to avoid logging the start of the transfer
    /// again on each retry.
    is_retry: bool,
    warnings: LogLimiter,
}

impl Client {
    fn rpc_error(&self, action: RPCTypes, e: &CallError) -> RPCError<TypeConfig> {
        tracing::debug!(peer = %self.link, ?action, "{e}");
        match e {
            CallError::NotSent(_) | CallError::Rejected(_) => Unreachable::new(e).into(),
            CallError::NoResponse(_) | CallError::Unfinished(_) => NetworkError::new(e).into(),
        }
    }

    fn pacer(&self) -> Pacer {
        Pacer::new(self.acks.clone(), self.peers.timing())
    }

    /// Fails if this node has resigned as the leader that `vote` names.
    fn ensure_in_office(&self, vote: Vote) -> Result<(), Unreachable<TypeConfig>> {
        if self.resignation.is_silent(vote.leader_id.term) {
            let why = format!("{} while this node is resigning", self.link);
            return Err(Unreachable::new(&CallError::NotSent(why)));
        }
        Ok(())
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let vote = rpc.vote;
        self.ensure_in_office(vote)?;
        let append =
            Append { request: rpc, acknowledged: self.acknowledged.by(self.link.node(), vote) };
        let response = match self.lane {
            Lane::Log => {
                let began = Instant::now();
                let record = |e: &_| self.peers.record_append_failure(self.link.target, began, e);
                let stall_limit = option.soft_ttl().max(APPEND_TIMEOUT);
                let sent = self.link.transfer(path::APPEND, &append, stall_limit, self.pacer());
                sent.await.inspect_err(record)
            }
            // A timeout closes the connection. With openraft's shorter one, a congested link would
            // be filled with the handshakes of new connections.
            Lane::Heartbeat | Lane::Snapshot => {
                let limit = self.peers.timing().own_lease() * SILENT_TIMEOUTS;
                self.link.call(path::APPEND, &append, limit).await
            }
        };
        let response: StreamAppendResult<TypeConfig> =
            response.map_err(|e| self.rpc_error(RPCTypes::AppendEntries, &e))?;
        if let Ok(last) = response {
            self.acknowledged.record(self.link.node(), vote, last);
        }
        Ok(response.map_err(Into::into))
    }

    /// Sends append requests to the peer, waiting for each response before sending the next
    /// request.
    ///
    /// A request without entries only updates the commit index, so it is sent without waiting for a
    /// response. If such a request is lost, the next heartbeat delivers the same index. The
    /// response to the first request in the stream is always awaited.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let link = self.link.clone();
        let reported = self.reported.clone();
        let resignation = self.resignation.clone();
        let needing_response = input.enumerate().filter_map(move |(number, request)| {
            reported.record(Revision(request.leader_commit.map_or(0, |id| id.index)));
            let link = link.clone();
            // While this node is resigning, `append_entries` gets each request and rejects it.
            let is_silent = resignation.is_silent(request.vote.leader_id.term);
            async move {
                if number == 0 || !request.entries.is_empty() || is_silent {
                    return Some(request);
                }
                let commit = Append { request, acknowledged: None };
                if let Err(e) = link.notify(path::COMMIT, &commit, APPEND_TIMEOUT).await {
                    tracing::debug!("a commit index was not sent: {e}");
                }
                None
            }
        });
        stream_append_sequential(self, needing_response.boxed(), option)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        let response = self.elections.call(path::VOTE, &rpc, option.soft_ttl()).await;
        response.map_err(|e| self.rpc_error(RPCTypes::Vote, &e))
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        if self.peers.timing().is_congested() {
            return Err(Unreachable::new(&Abstention::Congested).into());
        }
        observe!(Observed::Stands);
        let response = self.elections.call(path::PRE_VOTE, &rpc, option.soft_ttl()).await;
        response.map_err(|e| self.rpc_error(RPCTypes::Vote, &e))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: alias::SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.ensure_in_office(vote)?;
        let transfer = Box::pin(self.send_snapshot(vote, snapshot.snapshot, option.hard_ttl()));
        match select(transfer, Box::pin(cancel)).await {
            Either::Left((done, _)) => done,
            Either::Right((closed, _)) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let limit = option.soft_ttl();
        let response = self.elections.call(path::TRANSFER, &req, limit).await;
        response.map_err(|e| self.rpc_error(RPCTypes::TransferLeader, &e))
    }

    /// Returns a constant retry interval. This replaces openraft's default backoff, whose delay
    /// increases to as much as one second.
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(iter::repeat(RETRY_EVERY)))
    }
}

impl Client {
    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotFile,
        install_limit: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let unreachable = |e: &CallError| StreamingError::Unreachable(Unreachable::new(e));
        if snapshot.is_damaged() {
            return Err(unreachable(&CallError::NotSent("the snapshot is damaged".into())));
        }
        let bytes = snapshot.bytes;
        let index = snapshot.index();
        if !self.is_retry {
            tracing::info!(
                peer = self.link.to_string(),
                bytes,
                revision = index,
                "sending snapshot"
            );
        }
        let head = SnapshotHead {
            vote,
            meta: snapshot.meta.clone(),
            bytes: snapshot.bytes,
            checksum: snapshot.checksum,
        };
        let began = Instant::now();
        let (progress, taken) = watch::channel(());
        let body = snapshot_body(&head, snapshot, self.pacer(), progress)
            .map_err(|e| unreachable(&CallError::NotSent(e.to_string())))?;
        let response = tokio::select! {
            response = self.snapshots.send(path::SNAPSHOT.route, body, Duration::MAX) => response,
            () = stalls(taken, SNAPSHOT_STALL_TIMEOUT, install_limit) => {
                self.snapshots.disconnect().await;
                let what = format!("{}, which makes no progress with the snapshot", self.link);
                Err(CallError::NoResponse(what))
            }
        };
        self.is_retry = response.is_err();
        let response = response.map_err(|e| {
            self.peers.record_append_failure(self.link.target, began, &e);
            self.warnings.warn(format!("cannot send a snapshot, trying again: {e}"));
            match e {
                CallError::NotSent(_) | CallError::Rejected(_) => unreachable(&e),
                CallError::NoResponse(_) | CallError::Unfinished(_) => {
                    StreamingError::Timeout(Timeout {
                        action: RPCTypes::InstallSnapshot,
                        id: 0,
                        target: self.link.target,
                        timeout: install_limit,
                    })
                }
            }
        })?;
        let response: SnapshotResponse<_> = rmp_serde::from_slice(&response)
            .map_err(|e| StreamingError::Network(NetworkError::new(&e)))?;
        if response.vote == vote {
            self.acknowledged.record(self.link.node(), vote, head.meta.last_log_id);
        }
        Ok(response)
    }
}

/// Completes when a snapshot transfer stalls, meaning that data remains to be sent but the peer has
/// read nothing for the `limit` duration.
///
/// Once the peer has read the whole snapshot, it has `install_limit` to install it.
async fn stalls(mut taken: watch::Receiver<()>, limit: Duration, install_limit: Duration) {
    while let Ok(changed) = timeout(limit, taken.changed()).await {
        if changed.is_err() {
            return sleep(install_limit).await;
        }
    }
}

/// Builds the request body for sending a snapshot. The body consists of the length of the encoded
/// header (`head`), the header itself, and the snapshot file. The `progress` sender is notified for
/// each piece of the file, and is dropped after the last piece.
fn snapshot_body(
    head: &SnapshotHead,
    snapshot: SnapshotFile,
    pacer: Pacer,
    progress: watch::Sender<()>,
) -> Result<super::link::Body, rmp_serde::encode::Error> {
    let head = rmp_serde::to_vec_named(head)?;
    let mut first = BytesMut::with_capacity(4 + head.len());
    first.put_u32(head.len() as u32);
    first.put_slice(&head);
    let chunks = try_unfold(snapshot.outgoing(), |mut file| async {
        let read = roster_world::blocking(move || (file.read(SNAPSHOT_CHUNK_BYTES), file));
        let (chunk, file) = read.await?;
        let chunk = chunk.inspect_err(|e| {
            tracing::error!("{e}. This node will write a new snapshot; check its disk");
        })?;
        io::Result::Ok(chunk.map(|chunk| (Bytes::from(chunk), file)))
    });
    let state = (Box::pin(chunks), Bytes::new(), pacer, progress);
    let pieces = try_unfold(state, |(mut chunks, mut rest, mut pacer, progress)| async {
        if rest.is_empty() {
            let Some(chunk) = chunks.try_next().await? else { return Ok(None) };
            rest = chunk;
        }
        pacer.wait_for_next_piece().await;
        progress.send_replace(());
        let piece = rest.split_to(rest.len().min(UNSENT_BYTES_MAX));
        Ok(Some((piece, (chunks, rest, pacer, progress))))
    });
    let frames = once(async { Ok(first.freeze()) }).chain(pieces).map_ok(Frame::data);
    Ok(BodyExt::boxed(StreamBody::new(frames)))
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use futures::FutureExt;
    use futures::stream::iter;
    use tokio::runtime::Handle;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::listen::frames::{self, Frame};
    use crate::listen::http_server::{PortRole, bind, serve};
    use crate::raft::rpc::{CallHead, Times};
    use crate::tls::Encryption;

    const LIMIT: Duration = Duration::from_millis(200);

    #[tokio::test(start_paused = true)]
    async fn a_stalled_snapshot_transfer_is_aborted_and_a_slow_one_is_not() {
        let (progress, taken) = watch::channel(());
        let slow = async {
            for _ in 0..4 {
                sleep(LIMIT / 2).await;
                progress.send_replace(());
            }
        };
        let begun = Instant::now();
        tokio::join!(slow, stalls(taken, LIMIT, LIMIT * 4));
        assert_eq!(begun.elapsed(), LIMIT * 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_has_read_the_whole_snapshot_gets_time_to_install_it() {
        let (progress, taken) = watch::channel(());
        drop(progress);
        let begun = Instant::now();
        stalls(taken, LIMIT, LIMIT * 4).await;
        assert_eq!(begun.elapsed(), LIMIT * 4);
    }

    /// The leader must record a commit index before followers can show it to clients, so that its
    /// heartbeat responses never have a lower revision (invariant S2).
    #[tokio::test]
    async fn a_commit_index_is_recorded_before_it_is_sent_and_alone_gets_no_response() {
        let any_port = ([127, 0, 0, 1], 0).into();
        let listener = bind("--peer-listen", any_port, &Handle::current()).expect("a port");
        let peer = listener.local_addr().expect("its address").to_string();
        let reported = ReportedCommit::default();
        let (hears, mut heard) = tokio::sync::mpsc::unbounded_channel();
        let recorded = reported.clone();
        let handler = move |call: Vec<u8>| {
            let ((path, _), body) = frames::split::<CallHead<'_>>(&call).expect("a call");
            let Append { request, .. } = rmp_serde::from_slice(body).expect("one");
            let committed = request.leader_commit.map_or(0, |id| id.index);
            drop(hears.send((path.to_owned(), committed, recorded.highest().0 >= committed)));
            let success = rmp_serde::to_vec(&StreamAppendResult::<TypeConfig>::Ok(None));
            let response = Frame::new(&(200, None::<Times>), &success.expect("it is small"));
            std::future::ready((path == path::APPEND.route).then_some(response)).boxed()
        };
        let stop = CancellationToken::new();
        let _stopped = stop.clone().drop_guard();
        tokio::spawn(serve(
            listener,
            Router::new(),
            PortRole::Nodes(Arc::default(), Arc::new(handler)),
            Encryption::Off,
            stop,
        ));
        let node = PeerNode { peer, ..PeerNode::default() };
        let mut network = Network::new(Peers::of_new_disk(), reported.clone(), Arc::default());
        let mut client = network.new_client(2, &node).await;
        let leader = alias::CommittedLeaderIdOf::<TypeConfig>::new(1);
        let requests = [7, 9, 8].map(|committed| AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: Some(LogId::new(leader, committed)),
        });
        let responses = client.stream_append(iter(requests), RPCOption::new(APPEND_TIMEOUT)).await;
        assert_eq!(responses.expect("it begins").count().await, 1);
        for (path, committed) in
            [(path::APPEND.route, 7), (path::COMMIT.route, 9), (path::COMMIT.route, 8)]
        {
            assert_eq!(heard.recv().await, Some((path.into(), committed, true)));
        }
        assert_eq!(reported.highest(), Revision(9));
    }
}
