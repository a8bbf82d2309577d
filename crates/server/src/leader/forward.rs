//! Forwards requests to the leader in batches; the leader may be this node itself. A request is
//! sent a second time only if the first attempt certainly had no effect, or if the request is
//! harmless to repeat (reads, heartbeats). A write is sent only while its client still waits for it
//! (invariant S19).
//!
//! Heartbeats have their batches in [`super::heartbeat_queue`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use roster_api::registry::{Heartbeat, LastHeartbeat, Unavailable};
use roster_probes::{observe, sometimes};
use roster_registry::command::{EncodedCommand, Outcome};
use roster_registry::names::{NodeId, Revision, SessionId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::leader::Leader;
use crate::leader::batcher::{BatchLimits, Batcher};
use crate::listen::frames::Frames;
use crate::observed::Observed;
use crate::raft::link::{CallError, Link};
use crate::raft::peers::{Peers, Purpose, Series};
use crate::raft::rpc::{self, CheckedIn, NotAppended, NotLeader, Proposed, Renewals, path};
use crate::raft::{Raft, known_leader, leader_becomes};

/// Limits for batches of writes. The writes of a batch share an fsync on each node, so larger
/// batches are cheaper. Only one batch runs at a time, and after a large batch the next one waits a
/// moment for more writes. With 64 writers over three nodes, a write costs a sixth less CPU than
/// with two concurrent batches and no pause, at the same throughput.
const WRITES: BatchLimits = BatchLimits {
    max_in_flight: 1,
    bytes: 1 << 20,
    pause: Duration::from_millis(1),
    gather: Duration::ZERO,
    waiting_max: usize::MAX,
};

/// Limits for batches of reads that need a read index. All reads of a batch share one read index,
/// and after a large batch the next one waits a moment for more reads. With 64 clients over three
/// nodes, the pause makes a batch serve 18 reads instead of 8, and listing 100 instances costs a
/// fifth less CPU.
const READS: BatchLimits = BatchLimits {
    max_in_flight: 2,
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

/// Time for which a node still waits for a leader's response to a write after another node became
/// leader. The response may still arrive, but a former leader that hangs must not block later writes.
const FORMER_LEADER_GRACE: Duration = Duration::from_millis(500);

/// A command on its way to the leader.
struct Write {
    command: EncodedCommand,
    /// Can be upgraded until the caller gives up.
    caller: Weak<()>,
    /// Time after which the command goes back to its caller instead of to the leader.
    stale_at: Instant,
}

/// The result of a [`Write`]; `None` if it became stale, and was not appended.
type Written = Option<Result<Outcome, Unavailable>>;

/// Forwards requests to the leader.
pub struct Forward {
    pub(super) router: Arc<LeaderRouter>,
    writes: Batcher<Write, Written>,
    read_indexes: Batcher<(), Result<u64, Unavailable>>,
}

/// Takes a batch to the node that Raft knows as the leader.
pub(super) struct LeaderRouter {
    id: NodeId,
    raft: Raft,
    leader: Arc<Leader>,
    peers: Arc<Peers>,
    timeout: Duration,
    forwarded: Forwarded,
}

impl Forward {
    /// Starts to batch and forward requests on the current runtime.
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
        });
        let for_writes = router.clone();
        let for_reads = router.clone();
        Self {
            router,
            writes: Batcher::start(WRITES, move |writes, deadline| {
                let router = for_writes.clone();
                async move { router.write(writes, deadline).await }
            }),
            read_indexes: Batcher::start(READS, move |asked: Vec<()>, deadline| {
                let router = for_reads.clone();
                async move { vec![router.read_index(deadline).await; asked.len()] }
            }),
        }
    }

    /// Proposes a command. Dropping the future gives it up, unless it was sent already.
    pub async fn propose(&self, command: EncodedCommand) -> Result<Outcome, Unavailable> {
        let deadline = self.router.deadline();
        let waiting = Arc::new(());
        let mut patience = self.router.leader.timing.late_after();
        loop {
            let caller = Arc::downgrade(&waiting);
            let stale_at = Instant::now() + patience;
            let write = Write { command: command.clone(), caller, stale_at };
            if let Some(result) = self.writes.ask(write, command.len(), deadline).await? {
                return result;
            }
            sometimes!("a write became stale in the queue for the leader");
            // This whole process may have stood still. During the pause, the HTTP server looks at
            // its connections, and drops this future if the client has gone.
            sleep(RETRY).await;
            // Or the queue is just slow, and the command must get through it in the end.
            patience *= 2;
        }
    }

    /// Returns the index that this node must have applied before a linearizable read.
    pub async fn read_index(&self) -> Result<u64, Unavailable> {
        self.read_indexes.ask((), 0, self.router.deadline()).await?
    }

    /// Checks that a leader answers and has a majority, by sending it an empty batch of heartbeats.
    /// This is cheaper than a read index: the leader contacts the other nodes only if its leader
    /// lease is not fresh. Returns the leader's revision.
    pub async fn check_leader(&self) -> Result<Revision, Unavailable> {
        self.router.renew(&[], self.router.deadline()).await.map(|response| response.revision)
    }

    /// Tells the leader that this node may serve subscribers, and asks for its revision.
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

    pub async fn last_heard(
        &self,
        sessions: Vec<SessionId>,
    ) -> Result<Vec<Option<LastHeartbeat>>, Unavailable> {
        self.router.last_heard(sessions, self.router.deadline()).await
    }
}

/// Counts of this node's calls to leaders since its start. Each call carries a batch of requests.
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

/// Retry state of a request. Each attempt goes to the node that is the leader at that moment, until
/// the deadline.
struct Attempts {
    raft: Raft,
    deadline: Instant,
    /// Minimum time that must remain before the deadline for another attempt to begin.
    needed: Duration,
    begun: bool,
    failed: usize,
    /// Reason of the last failure.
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

    fn failed(&mut self, why: impl ToString) {
        self.failed += 1;
        self.why = why.to_string();
    }

    fn into_error(self) -> Unavailable {
        Unavailable::NoLeader(match self.failed {
            0 if known_leader(&self.raft).is_some() => {
                "the leader did not answer earlier requests in time, so this one was not sent"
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
        question: &Q,
        left: Duration,
    ) -> Result<A, CallError> {
        let link = self.peers.link(&self.raft, leader, Purpose::Reads);
        let link = link.ok_or_else(|| no_member(leader))?;
        let call = link.call(path, question, left);
        self.forwarded.reads.count(self.while_leading(&link, Duration::ZERO, call).await)
    }

    /// Waits for a call, and gives up `grace` after the called node has ceased to be the leader.
    async fn while_leading<A, C>(
        &self,
        link: &Link<C>,
        grace: Duration,
        call: impl Future<Output = Result<A, CallError>>,
    ) -> Result<A, CallError> {
        let no_longer_leads = async {
            // An error means that Raft stopped. Keep waiting for the call then, because its result
            // is more informative.
            if leader_becomes(&self.raft, |known| known != Some(link.target)).await.is_err() {
                std::future::pending::<()>().await;
            }
            sleep(grace).await;
        };
        tokio::select! {
            response = call => response,
            () = no_longer_leads => {
                sometimes!("a call was given up because the leader had changed");
                Err(CallError::Unanswered(format!("{link}, which is no longer the leader")))
            }
        }
    }

    async fn write(&self, writes: Vec<Write>, deadline: Instant) -> Vec<Written> {
        let mut responses: Vec<Written> = vec![None; writes.len()];
        // Indexes of the commands that are certainly not appended yet.
        let mut open: Vec<usize> = (0..writes.len()).collect();
        let mut attempts = self.attempts(deadline);
        while !open.is_empty()
            && let Some((leader, left)) = attempts.next().await
        {
            let now = Instant::now();
            sometimes!(
                open.iter().any(|&at| writes[at].caller.strong_count() == 0),
                "a write was dropped because its client had gone"
            );
            open.retain(|&at| writes[at].caller.strong_count() > 0 && now < writes[at].stale_at);
            if open.is_empty() {
                break;
            }
            let batch = open.iter().map(|&at| writes[at].command.clone()).collect();
            match self.propose_at(leader, batch, left).await {
                Ok(proposed) => {
                    for (at, proposed) in std::mem::take(&mut open).into_iter().zip(proposed) {
                        match classify(leader, proposed) {
                            Ok(response) => responses[at] = Some(response),
                            Err(why) => {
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
    ) -> Result<Vec<Proposed>, String> {
        observe!(Observed::PassesOn(commands.clone()));
        let count = commands.len();
        if leader == self.id {
            let proposing = self.leader.propose(commands);
            return Ok(timeout(left, proposing).await.unwrap_or_else(|_| {
                vec![Proposed::Unknown("no majority of the nodes answered in time".into()); count]
            }));
        }
        let question = rpc::Propose { commands };
        let link = self.frames(leader, Series::Writes).map_err(|e| e.to_string())?;
        let call = self.while_leading(
            &link,
            FORMER_LEADER_GRACE,
            link.call(path::PROPOSE, &question, left),
        );
        match self.forwarded.writes.count(call.await) {
            Ok(proposed) => Ok(proposed),
            Err(e @ (CallError::NotSent(_) | CallError::Rejected(_))) => Err(e.to_string()),
            Err(e @ CallError::Unanswered(_)) => Ok(vec![Proposed::Unknown(e.to_string()); count]),
        }
    }

    /// Calls `ask` until a node answers as leader. `ask` gets the node to call and a timeout. The
    /// request must be safe to repeat.
    async fn ask_leader<A, F>(
        &self,
        deadline: Instant,
        ask: impl Fn(NodeId, Duration) -> F,
    ) -> Result<A, Unavailable>
    where
        F: Future<Output = Result<Result<A, NotLeader>, CallError>>,
    {
        let mut attempts = self.attempts(deadline);
        while let Some((leader, left)) = attempts.next().await {
            match ask(leader, left / 2).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(why)) => attempts.failed(why),
                Err(e) => attempts.failed(e),
            }
        }
        Err(attempts.into_error())
    }

    async fn read_index(&self, deadline: Instant) -> Result<u64, Unavailable> {
        let ask = |leader, limit| async move {
            if leader == self.id {
                return Ok(self.leader.read_index().await);
            }
            self.read(leader, path::READ_INDEX, &(), limit).await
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
            let question = encode(heartbeats);
            let call = link.call_encoded(path::HEARTBEATS, &question, limit);
            self.forwarded.heartbeats.count(self.while_leading(&link, Duration::ZERO, call).await)
        };
        self.ask_leader(deadline, ask).await
    }

    async fn last_heard(
        &self,
        sessions: Vec<SessionId>,
        deadline: Instant,
    ) -> Result<Vec<Option<LastHeartbeat>>, Unavailable> {
        let question = &rpc::LastHeard { sessions };
        let ask = |leader, limit| async move {
            if leader == self.id {
                return Ok(self.leader.last_heard(&question.sessions));
            }
            self.read(leader, path::LAST_HEARD, question, limit).await
        };
        self.ask_leader(deadline, ask).await
    }
}

fn no_member(leader: NodeId) -> CallError {
    CallError::NotSent(format!("node {leader}, which is not a member"))
}

/// Encodes heartbeats without field names, which would be most of their bytes.
pub(super) fn encode(heartbeats: &[Heartbeat]) -> Vec<u8> {
    // This never fails: numbers and text can always be encoded into memory.
    rmp_serde::to_vec(heartbeats).unwrap_or_default()
}

/// Classifies the reply of node `asked` to a proposed command. `Ok` has the final response for the
/// client. `Err` says why nothing was appended; the command should then be sent again.
fn classify(asked: NodeId, proposed: Proposed) -> Result<Result<Outcome, Unavailable>, String> {
    match proposed {
        Proposed::Decided(outcome) => Ok(Ok(outcome)),
        Proposed::Unknown(why) => Ok(Err(Unavailable::Unknown(why))),
        Proposed::NotAppended(NotAppended::ReadOnly(why)) => Ok(Err(Unavailable::ReadOnly(why))),
        Proposed::NotAppended(NotAppended::NotLeader(leader)) => Err(match leader {
            Some(leader) if leader == asked => {
                format!("node {leader} leads, but a majority of the nodes does not acknowledge it")
            }
            Some(leader) => format!("node {leader} may be the leader now"),
            None => format!("node {asked} is no longer the leader"),
        }),
    }
}
