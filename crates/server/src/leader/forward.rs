//! Forwards requests to the leader in batches; the leader may be this node itself. A request is
//! retried only if the first attempt definitely had no effect, or if the request is idempotent
//! (reads, heartbeats). A write is sent only while its client is still waiting for it (invariant
//! S19).
//!
//! Heartbeats are batched separately, in [`super::heartbeat_queue`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use roster_api::registry::{Heartbeat, LastHeartbeat, Unavailable};
use roster_probes::{observe, sometimes};
use roster_registry::command::{EncodedCommand, Outcome};
use roster_registry::names::{NodeId, Revision, SessionId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::leader::Leader;
use crate::leader::batcher::{BatchLimits, Batcher};
use crate::listen::frames::Frames;
use crate::observed::Observed;
use crate::raft::link::{CallError, Link};
use crate::raft::peers::{Peers, Purpose, Series};
use crate::raft::rpc::{self, CheckedIn, NotAppended, NotLeader, Proposed, Renewals, path};
use crate::raft::{Raft, known_leader, leader_becomes};

/// Limits for batches of writes. All writes in a batch share one fsync on each node, so larger
/// batches are cheaper. Only one batch runs at a time, and a large batch is followed by a short
/// pause to collect more writes.
///
/// In a benchmark with 64 writers and three nodes, this used a sixth less CPU per write than two
/// concurrent batches without a pause, at the same throughput.
const WRITES: BatchLimits = BatchLimits {
    max_in_flight: 1,
    bytes: 1 << 20,
    pause: Duration::from_millis(1),
    gather: Duration::ZERO,
    waiting_max: usize::MAX,
};

/// Limits for batches of linearizable reads. All reads in a batch share one read index, and a large
/// batch is followed by a short pause to collect more reads. Only one batch runs at a time, because a
/// framed connection carries one call.
///
/// In a benchmark with 64 clients and three nodes, the pause raised the batch size from 8 to 18
/// reads, and cut the CPU cost of listing 100 instances by a fifth.
const READS: BatchLimits = BatchLimits {
    max_in_flight: 1,
    bytes: 8 << 20,
    pause: Duration::from_millis(1),
    gather: Duration::ZERO,
    waiting_max: usize::MAX,
};

/// Delay between attempts to find a leader that accepts a request.
const RETRY: Duration = Duration::from_millis(10);

/// Minimum time that must remain before a request's deadline to start another attempt to reach the
/// leader. With less time, the response would come too late, and the outcome of a write would be
/// unknown. The value is capped at a tenth of the request timeout.
const ATTEMPT_MIN: Duration = Duration::from_millis(250);

/// How long a node keeps waiting for the old leader's response to a write after a leader change.
/// The response may still arrive, but a former leader that hangs must not block later writes.
const FORMER_LEADER_GRACE: Duration = Duration::from_millis(500);

/// Size of the periodic check of the leader. It exceeds the usual MTU, so that the check fails on a
/// route that loses full-sized packets, as writes and batches of heartbeats would.
const CHECK_BYTES: usize = 2_048;

/// A write command that is queued for forwarding to the leader.
struct Write {
    command: EncodedCommand,
    /// Closed once the caller has given up. Nothing is ever sent on it.
    caller: oneshot::Sender<()>,
    /// The deadline for sending the write to the leader. If the write is still queued at this time,
    /// it is not sent, and the caller is notified.
    stale_at: Instant,
}

/// The result of a [`Write`], or `None` if the write was not appended to the log because it was
/// still queued at its `stale_at` deadline.
type Written = Option<Result<Outcome, Unavailable>>;

/// Forwards requests to the leader.
pub struct Forward {
    pub(super) router: Arc<LeaderRouter>,
    writes: Batcher<Write, Written>,
    read_indexes: Batcher<(), Result<u64, Unavailable>>,
}

/// Routes batches of requests to the current Raft leader.
pub(super) struct LeaderRouter {
    id: NodeId,
    raft: Raft,
    leader: Arc<Leader>,
    peers: Arc<Peers>,
    timeout: Duration,
    forwarded: Forwarded,
    /// True if a connection to the leader could not be opened since the last periodic check.
    has_failed_to_connect: AtomicBool,
}

impl Forward {
    /// Starts batching and forwarding requests on the current runtime.
    pub fn new(
        id: NodeId,
        raft: Raft,
        leader: Arc<Leader>,
        peers: Arc<Peers>,
        timeout: Duration,
    ) -> Self {
        let router = Arc::new(LeaderRouter {
            id,
            raft,
            leader,
            peers,
            timeout,
            forwarded: Forwarded::default(),
            has_failed_to_connect: AtomicBool::new(false),
        });
        let for_writes = router.clone();
        let for_reads = router.clone();
        Self {
            router,
            writes: Batcher::start(WRITES, move |writes, deadline| {
                let router = for_writes.clone();
                async move { router.write(writes, deadline).await }
            }),
            read_indexes: Batcher::start(READS, move |reads: Vec<()>, deadline| {
                let router = for_reads.clone();
                async move { vec![router.read_index(deadline).await; reads.len()] }
            }),
        }
    }

    /// Proposes a command through the leader. Dropping the future cancels the write, unless it has
    /// already been sent.
    pub async fn propose(&self, command: EncodedCommand) -> Result<Outcome, Unavailable> {
        let deadline = self.router.deadline();
        let mut stale_after = self.router.leader.timing.late_after();
        loop {
            let (caller, _waiting) = oneshot::channel();
            let stale_at = Instant::now() + stale_after;
            let write = Write { command: command.clone(), caller, stale_at };
            if let Some(result) = self.writes.ask(write, command.len(), deadline).await? {
                return result;
            }
            sometimes!("a write became stale in the queue for the leader");
            // The whole process may have stalled. Sleeping lets the HTTP server poll its
            // connections and drop this future if the client has disconnected.
            sleep(RETRY).await;
            // The queue may also just be slow. Allow more time, so that the command gets through
            // eventually.
            stale_after *= 2;
        }
    }

    /// Returns the index that this node must have applied before a linearizable read.
    pub async fn read_index(&self) -> Result<u64, Unavailable> {
        self.read_indexes.ask((), 0, self.router.deadline()).await?
    }

    /// Checks that the leader is reachable and has a quorum, and returns the leader's revision. The
    /// check sends an empty batch of heartbeats. That is cheaper than a read index, because the
    /// leader does not need to contact the other nodes while its leader lease is fresh.
    ///
    /// Gives up after `limit`, and then returns the reason why the last attempt failed.
    pub async fn check_leader(&self, limit: Duration) -> Result<Revision, String> {
        let router = &*self.router;
        let mut attempts = router.attempts(router.deadline());
        let ask = |leader, limit| router.check(leader, limit);
        match (timeout(limit, attempts.run(ask)).await, known_leader(&router.raft)) {
            (Ok(Some(renewals)), _) => Ok(renewals.revision),
            (_, Some(leader)) if attempts.failed == 0 => {
                Err(format!("the leader, node {leader}, did not respond within {limit:?}"))
            }
            _ => Err(attempts.why),
        }
    }

    /// Checks in with the leader, which records that this node may be serving subscribers. The
    /// response contains the leader's revision.
    pub async fn check_in(&self) -> Result<CheckedIn, Unavailable> {
        let router = &*self.router;
        let ask = |leader, limit| async move {
            if leader == router.id {
                return Ok(router.leader.check_in(leader).await);
            }
            let link = router.frames(leader, Series::CheckIns)?;
            router.while_leading(&link, Duration::ZERO, link.call(path::CHECK_IN, &(), limit)).await
        };
        router.ask_leader(router.deadline(), ask).await
    }

    pub fn forwarded(&self) -> &Forwarded {
        &self.router.forwarded
    }

    /// Passes a worker's costs on to the leader. If they arrive twice, they count as two reports.
    pub async fn report_costs(&self, report: &rpc::CostReport) -> Result<(), Unavailable> {
        let router = &*self.router;
        let ask = |leader, limit| async move {
            if leader == router.id {
                return Ok(router.leader.report_costs(report));
            }
            router.read(leader, path::COSTS, report, limit).await
        };
        router.ask_leader(router.deadline(), ask).await
    }

    pub async fn last_heard(
        &self,
        sessions: Vec<SessionId>,
    ) -> Result<Vec<Option<LastHeartbeat>>, Unavailable> {
        self.router.last_heard(sessions, self.router.deadline()).await
    }
}

/// Counts the calls that this node has made to the leader since startup. Each call carries a batch
/// of requests.
#[derive(Debug, Default)]
pub struct Forwarded {
    pub writes: ForwardedCalls,
    pub reads: ForwardedCalls,
    pub heartbeats: ForwardedCalls,
}

#[derive(Debug, Default)]
pub struct ForwardedCalls {
    made: AtomicU64,
    failed: AtomicU64,
}

impl ForwardedCalls {
    fn count<A>(&self, response: Result<A, CallError>) -> Result<A, CallError> {
        self.made.fetch_add(1, Ordering::Relaxed);
        self.failed.fetch_add(response.is_err().into(), Ordering::Relaxed);
        response
    }

    /// Returns the total number of calls, and the number of calls that failed.
    pub fn counts(&self) -> (u64, u64) {
        let failed = self.failed.load(Ordering::Relaxed);
        (self.made.load(Ordering::Relaxed), failed)
    }
}

/// Retry state for a request to the leader. The request is retried until its deadline, and each
/// attempt goes to the node that is the leader at that moment.
struct Attempts {
    raft: Raft,
    deadline: Instant,
    /// Minimum time that must remain before the deadline for another attempt to begin.
    needed: Duration,
    begun: bool,
    failed: usize,
    /// The reason for the last failure.
    why: String,
}

impl Attempts {
    /// Returns the leader to try next and the time left, or `None` if there is no time for an
    /// attempt.
    async fn next(&mut self) -> Option<(NodeId, Duration)> {
        loop {
            if std::mem::replace(&mut self.begun, true) {
                sleep(RETRY).await;
            }
            let left = self.deadline.saturating_duration_since(Instant::now());
            if left < self.needed {
                return None;
            }
            if let Some(leader) = known_leader(&self.raft) {
                return Some((leader, left));
            }
        }
    }

    /// Calls `ask` with the leader and a timeout until it succeeds. Returns `None` at the deadline.
    async fn run<A, F>(&mut self, ask: impl Fn(NodeId, Duration) -> F) -> Option<A>
    where
        F: Future<Output = Result<Result<A, NotLeader>, CallError>>,
    {
        while let Some((leader, left)) = self.next().await {
            match ask(leader, left / 2).await {
                Ok(Ok(response)) => return Some(response),
                Ok(Err(why)) => self.failed(why),
                Err(e) => self.failed(e),
            }
        }
        None
    }

    fn failed(&mut self, why: impl ToString) {
        self.failed += 1;
        self.why = why.to_string();
    }

    fn into_error(self) -> Unavailable {
        Unavailable::NoLeader(match self.failed {
            0 if known_leader(&self.raft).is_some() => {
                "the leader did not respond to earlier requests in time, so this one was not sent"
                    .into()
            }
            0 | 1 => self.why,
            count => format!("{count} attempts failed, the last one with: {}", self.why),
        })
    }
}

impl LeaderRouter {
    fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    fn attempts(&self, deadline: Instant) -> Attempts {
        Attempts {
            raft: self.raft.clone(),
            deadline,
            needed: ATTEMPT_MIN.min(self.timeout / 10),
            begun: false,
            failed: 0,
            why: "no leader has been elected".into(),
        }
    }

    fn frames(&self, leader: NodeId, series: Series) -> Result<Arc<Link<Frames>>, CallError> {
        self.peers.frames(&self.raft, leader, series).ok_or_else(|| no_member(leader))
    }

    async fn read<Q: Serialize, A: DeserializeOwned>(
        &self,
        leader: NodeId,
        path: rpc::Path<Q, A>,
        request: &Q,
        left: Duration,
    ) -> Result<A, CallError> {
        let link = self.peers.link(&self.raft, leader, Purpose::Reads);
        let link = link.ok_or_else(|| no_member(leader))?;
        let call = link.call(path, request, left);
        self.forwarded.reads.count(self.while_leading(&link, Duration::ZERO, call).await)
    }

    /// Awaits a call to the leader. If the target node stops being the leader, waits only for the
    /// `grace` period and then gives up.
    async fn while_leading<A, C>(
        &self,
        link: &Link<C>,
        grace: Duration,
        call: impl Future<Output = Result<A, CallError>>,
    ) -> Result<A, CallError> {
        let no_longer_leads = async {
            // An error means that Raft stopped. Keep waiting for the call then, because its result
            // is more informative.
            if leader_becomes(&self.raft, |leader| leader != Some(link.target)).await.is_err() {
                std::future::pending::<()>().await;
            }
            sleep(grace).await;
        };
        tokio::select! {
            response = call => {
                if matches!(response, Err(CallError::NotSent(_))) {
                    self.has_failed_to_connect.store(true, Ordering::Relaxed);
                }
                response
            }
            () = no_longer_leads => {
                sometimes!("a call was given up because the leader had changed");
                Err(CallError::NoResponse(format!("{link}, which is no longer the leader")))
            }
        }
    }

    async fn write(&self, writes: Vec<Write>, deadline: Instant) -> Vec<Written> {
        let mut responses: Vec<Written> = vec![None; writes.len()];
        // Indexes of the commands that have definitely not been appended yet.
        let mut open: Vec<usize> = (0..writes.len()).collect();
        let mut attempts = self.attempts(deadline);
        while !open.is_empty()
            && let Some((leader, left)) = attempts.next().await
        {
            let now = Instant::now();
            sometimes!(
                open.iter().any(|&at| writes[at].caller.is_closed()),
                "a write was dropped because its client had gone"
            );
            open.retain(|&at| !writes[at].caller.is_closed() && now < writes[at].stale_at);
            if open.is_empty() {
                break;
            }
            let batch = open.iter().map(|&at| writes[at].command.clone()).collect();
            match self.propose_at(leader, batch, left).await {
                Ok(proposed) => {
                    for (at, proposed) in std::mem::take(&mut open).into_iter().zip(proposed) {
                        match classify(leader, proposed) {
                            Disposition::Respond(response) => responses[at] = Some(response),
                            Disposition::Retry(why) => {
                                sometimes!(
                                    "a write was rejected by a former leader, and sent again"
                                );
                                open.push(at);
                                attempts.failed(why);
                            }
                        }
                    }
                }
                Err(why) => attempts.failed(why),
            }
        }
        let no_leader = attempts.into_error();
        open.into_iter().for_each(|at| responses[at] = Some(Err(no_leader.clone())));
        responses
    }

    /// Proposes commands to the leader. An error means that nothing was appended.
    async fn propose_at(
        &self,
        leader: NodeId,
        commands: Vec<EncodedCommand>,
        left: Duration,
    ) -> Result<Vec<Proposed>, CallError> {
        observe!(Observed::PassesOn(commands.clone()));
        let count = commands.len();
        if leader == self.id {
            let proposing = self.leader.propose(commands);
            return Ok(timeout(left, proposing).await.unwrap_or_else(|_| {
                vec![Proposed::Unknown("timed out waiting for a majority of nodes".into()); count]
            }));
        }
        let request = rpc::Propose { commands };
        let link = self.frames(leader, Series::Writes)?;
        let call = self.while_leading(
            &link,
            FORMER_LEADER_GRACE,
            link.call(path::PROPOSE, &request, left),
        );
        match self.forwarded.writes.count(call.await) {
            Ok(proposed) => Ok(proposed),
            Err(e @ (CallError::NotSent(_) | CallError::Rejected(_))) => Err(e),
            Err(e @ (CallError::NoResponse(_) | CallError::Unfinished(_))) => {
                Ok(vec![Proposed::Unknown(e.to_string()); count])
            }
        }
    }

    /// Retries a request until it reaches the leader and gets a response. The `ask` callback makes
    /// one attempt, given a target node and a timeout. The request must be safe to retry.
    async fn ask_leader<A, F>(
        &self,
        deadline: Instant,
        ask: impl Fn(NodeId, Duration) -> F,
    ) -> Result<A, Unavailable>
    where
        F: Future<Output = Result<Result<A, NotLeader>, CallError>>,
    {
        let mut attempts = self.attempts(deadline);
        attempts.run(ask).await.ok_or_else(|| attempts.into_error())
    }

    async fn read_index(&self, deadline: Instant) -> Result<u64, Unavailable> {
        let ask = |leader, limit| async move {
            if leader == self.id {
                return Ok(self.leader.read_index().await);
            }
            if self.leader.cluster_version() < rpc::FRAMED_READS_SINCE {
                return self.read(leader, path::READ_INDEX, &(), limit).await;
            }
            let link = self.frames(leader, Series::ReadIndexes)?;
            let call = link.call(path::READ_INDEX, &(), limit);
            self.forwarded.reads.count(self.while_leading(&link, Duration::ZERO, call).await)
        };
        self.ask_leader(deadline, ask).await.map(|log_id| log_id.index)
    }

    /// Sends heartbeats to the leader, which renews their sessions. Sending them twice is harmless.
    pub(super) async fn renew(
        &self,
        heartbeats: &[Heartbeat],
        deadline: Instant,
    ) -> Result<Renewals, Unavailable> {
        let ask = |leader, limit| async move {
            if leader == self.id {
                return Ok(self.leader.heartbeats(heartbeats, self.id).await);
            }
            let link = self.frames(leader, Series::Heartbeats)?;
            let request = encode(heartbeats);
            let call = link.call_encoded(path::HEARTBEATS, &request, limit);
            self.forwarded.heartbeats.count(self.while_leading(&link, Duration::ZERO, call).await)
        };
        self.ask_leader(deadline, ask).await
    }

    /// Makes one attempt of [`Forward::check_leader`].
    async fn check(
        &self,
        leader: NodeId,
        limit: Duration,
    ) -> Result<Result<Renewals, NotLeader>, CallError> {
        if leader == self.id {
            return Ok(self.leader.heartbeats(&[], self.id).await);
        }
        let link = self.frames(leader, Series::LeaderChecks)?;
        // A firewall may block only new connections. An old one must not hide that.
        if self.has_failed_to_connect.swap(false, Ordering::Relaxed) {
            link.disconnect().await;
        }
        let mut request = encode(&[]);
        request.resize(CHECK_BYTES, 0);
        let call = link.call_encoded(path::HEARTBEATS, &request, limit);
        self.forwarded.heartbeats.count(self.while_leading(&link, Duration::ZERO, call).await)
    }

    async fn last_heard(
        &self,
        sessions: Vec<SessionId>,
        deadline: Instant,
    ) -> Result<Vec<Option<LastHeartbeat>>, Unavailable> {
        let request = &rpc::LastHeard { sessions };
        let ask = |leader, limit| async move {
            if leader == self.id {
                return Ok(self.leader.last_heard(&request.sessions));
            }
            self.read(leader, path::LAST_HEARD, request, limit).await
        };
        self.ask_leader(deadline, ask).await
    }
}

fn no_member(leader: NodeId) -> CallError {
    CallError::NotSent(format!("node {leader}, which is not a member"))
}

/// Encodes heartbeats as MessagePack without field names, which would otherwise make up most of the
/// size.
pub(super) fn encode(heartbeats: &[Heartbeat]) -> Vec<u8> {
    // This never fails: numbers and strings can always be encoded into memory.
    rmp_serde::to_vec(heartbeats).unwrap_or_default()
}

/// What to do with a write after the leader has replied.
enum Disposition {
    /// Return this final result to the client.
    Respond(Result<Outcome, Unavailable>),
    /// Send the command again. Nothing was appended, for the given reason.
    Retry(String),
}

/// Classifies the reply of node `target` to a proposed command.
fn classify(target: NodeId, proposed: Proposed) -> Disposition {
    match proposed {
        Proposed::Decided(outcome) => Disposition::Respond(Ok(outcome)),
        Proposed::Unknown(why) => Disposition::Respond(Err(Unavailable::Unknown(why))),
        Proposed::NotAppended(NotAppended::ReadOnly(why)) => {
            Disposition::Respond(Err(Unavailable::ReadOnly(why)))
        }
        Proposed::NotAppended(NotAppended::NotLeader(leader)) => Disposition::Retry(match leader {
            Some(leader) if leader == target => {
                format!("node {leader} is the leader, but has lost contact with a majority")
            }
            Some(leader) => format!("node {leader} may be the leader now"),
            None => format!("node {target} is no longer the leader"),
        }),
    }
}
