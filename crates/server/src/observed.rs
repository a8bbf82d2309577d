//! What a node shows to the checks of a simulation, with `observe!`. Applied entries are shown by
//! [`roster_storage::disk::Applied`].

use roster_registry::command::EncodedCommand;
use roster_registry::names::NodeId;
use roster_storage::raft_types::{LogId, Vote};

/// A step of this node on which other nodes or clients rely.
#[derive(Debug)]
pub enum Observed {
    /// It tells the leader with this vote that it has stored the log up to an entry.
    Acknowledges { vote: Vote, upto: Option<LogId> },
    /// It tells a candidate that it has its vote.
    Grants(Vote),
    /// It takes a node for the leader of a term.
    KnowsLeader { leader: NodeId, term: u64 },
    /// It starts Raft on the disk with this id.
    UsesDisk(String),
    /// It stands for election, or would once the leader is silent.
    Stands,
    /// It gets a response from this member.
    Hears(NodeId),
    /// It leads, and begins to count the TTLs of all sessions.
    OpensLeases { term: u64 },
    /// It sends the writes of its clients to the leader, which may be itself.
    PassesOn(Vec<EncodedCommand>),
    /// It leads, and takes such writes for its log.
    Appends(Vec<EncodedCommand>),
    /// It learns that it was removed, or that its disk is outdated.
    IsDismissed { is_outdated: bool },
}
