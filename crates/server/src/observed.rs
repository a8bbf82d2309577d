//! Events that a node reports to the simulation's invariant checks with `observe!`. Applied entries
//! are reported separately, as [`roster_storage::disk::Applied`].

use roster_registry::command::EncodedCommand;
use roster_registry::names::NodeId;
use roster_storage::raft_types::{LogId, Vote};

/// An action of this node that other nodes or clients rely on, reported to the simulation's
/// invariant checks.
#[derive(Debug)]
pub enum Observed {
    /// The node acknowledges that it has stored the log up to the entry `upto`. The `vote` field
    /// identifies the leader that receives the acknowledgement.
    Acknowledges { vote: Vote, upto: Option<LogId> },
    /// The node grants its vote to a candidate.
    Grants(Vote),
    /// The node recognises `leader` as the leader of `term`.
    KnowsLeader { leader: NodeId, term: u64 },
    /// The node starts Raft. The string is the unique id of the node's data directory.
    UsesDisk(String),
    /// The node is either campaigning to become the leader, or is allowed to campaign if the
    /// current leader stops responding.
    Stands,
    /// The node receives a response from this member.
    Hears(NodeId),
    /// The node has become the leader, and starts the expiry timers for all sessions.
    OpensLeases { term: u64 },
    /// The node submits these client writes to the leader. This is also reported if the node is the
    /// leader.
    PassesOn(Vec<EncodedCommand>),
    /// The node is the leader, and is about to append these client writes to its log.
    Appends(Vec<EncodedCommand>),
    /// The node learns that it was removed from the cluster, or that its disk was rolled back to an
    /// earlier state (`is_outdated`).
    IsDismissed { is_outdated: bool },
}
