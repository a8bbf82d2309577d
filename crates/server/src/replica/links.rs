//! The leader's view of its links to the other members (rule 11 in ARCHITECTURE.md).
//!
//! Raft's heartbeats only show that small messages get through on connections that the leader has
//! opened. To be of use, a leader also needs the members to reach it, and its log entries to reach
//! them. [`Links`] finds out which of these fail. It does no I/O, and the time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_api::registry::Alarm;
use roster_registry::names::NodeId;
use roster_world::wall_ms;
use tokio::time::Instant;

use crate::leader::named;
use crate::raft::link::CallError;
use crate::raft::peers::AppendFailure;

/// Code of the alarm for a link that fails in one direction, or for large messages.
pub const LINK_FAILING: &str = "link-failing";

/// Code of the alarm for a member that is connected, but does not keep up.
pub const FOLLOWER_BEHIND: &str = "follower-behind";

/// Maximum time between a member's periodic checks of the leader, which it makes twice a second.
const CALLS_WITHIN: Duration = Duration::from_millis(750);

/// Maximum time between the status requests of a member that has no leader.
const ASKS_WITHIN: Duration = Duration::from_secs(5);

/// Maximum time that a member may take to store the entries that the leader has.
const STORES_WITHIN: Duration = Duration::from_secs(10);

/// A transfer that makes no progress fails within this time. So if the last failure is older, the
/// current transfer is making progress.
const FAILS_AGAIN_WITHIN: Duration = Duration::from_secs(15);

/// What the leader knows about another member at one moment.
#[derive(Clone, Debug)]
pub struct Observation {
    /// The member's peer address.
    pub address: String,
    /// Whether the member responds to Raft's heartbeats or to status requests.
    pub responds: bool,
    /// The index of the last entry that the member has stored.
    pub stored: u64,
    pub last_failure: Option<AppendFailure>,
}

/// What is wrong with a member, or with its link to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The member neither responds nor calls.
    Down,
    /// The member calls the leader, but does not respond to it.
    Unreachable,
    /// The member responds to the leader, but its own calls do not arrive.
    CannotCall,
    /// The member responds, but the leader's entries do not arrive.
    LosesEntries,
    /// The member receives the entries, but its disk does not store them in time.
    SlowDisk,
    /// The member stores entries, but is far behind.
    Lagging,
}

impl Fault {
    /// Returns whether the member cannot help to commit entries.
    pub fn blocks_commits(self) -> bool {
        !matches!(self, Self::CannotCall | Self::Lagging)
    }

    /// Returns whether the member is, at least in one direction, cut off from the leader. Unlike a
    /// slow member, it might work with another leader.
    pub fn is_disconnection(self) -> bool {
        !matches!(self, Self::SlowDisk | Self::Lagging)
    }
}

/// The state of the leader's links in one term.
#[derive(Debug)]
pub struct Links {
    leader: NodeId,
    /// How long a fault must last before it is reported.
    report_after: Duration,
    links: BTreeMap<NodeId, LinkState>,
}

#[derive(Debug)]
struct LinkState {
    seen: Observation,
    /// When the member's periodic check last reached this node.
    called_at: Instant,
    /// When the member last asked for this node's status, if it has since it last responded.
    asked_at: Option<Instant>,
    /// When the member last did not respond. A transfer that began earlier was bound to fail.
    silent_at: Instant,
    /// When the member last stored an entry, or had none left to store.
    progressed_at: Instant,
    /// The leader's last index at some time, which the member has yet to store, and that time.
    target: (u64, Instant),
    fault: Option<Ongoing>,
}

#[derive(Clone, Copy, Debug)]
struct Ongoing {
    fault: Fault,
    since: Instant,
    since_ms: u64,
    is_reported: bool,
}

impl Links {
    pub fn new(leader: NodeId, report_after: Duration) -> Self {
        Self { leader, report_after, links: BTreeMap::new() }
    }

    /// Forgets all links. Call this when the node stops being the leader.
    pub fn clear(&mut self) {
        self.links.clear();
    }

    /// Records that a member's periodic check of the leader has arrived.
    pub fn record_call(&mut self, from: NodeId, now: Instant) {
        self.links.entry(from).and_modify(|link| link.called_at = now);
    }

    /// Records that a member has asked for this node's status.
    pub fn record_status_request(&mut self, from: NodeId, now: Instant) {
        self.links.entry(from).and_modify(|link| link.asked_at = Some(now));
    }

    /// Updates the faults of the other members, and logs those that have lasted or ended. `last` is
    /// the index of the leader's last entry.
    pub fn observe(&mut self, members: BTreeMap<NodeId, Observation>, last: u64, now: Instant) {
        self.links.retain(|id, _| members.contains_key(id));
        for (id, seen) in members {
            let link =
                self.links.entry(id).or_insert_with(|| LinkState::new(seen.clone(), last, now));
            let fault = link.observe(seen, last, now);
            if fault != link.fault.map(|ongoing| ongoing.fault) {
                if link.alarm(self.leader, id).is_some() && fault.is_none() {
                    tracing::info!(node = id, "a node works with the leader again");
                }
                let begin =
                    |fault| Ongoing { fault, since: now, since_ms: wall_ms(), is_reported: false };
                link.fault = fault.map(begin);
            }
            if let Some(ongoing) = &mut link.fault
                && !ongoing.is_reported
                && now - ongoing.since >= self.report_after
            {
                ongoing.is_reported = true;
                if let Some(alarm) = link.alarm(self.leader, id) {
                    tracing::warn!(node = id, "{}", alarm.detail);
                }
            }
        }
    }

    /// Returns the leader, and the members that have no fault for which `counts` is true.
    pub fn without(&self, counts: impl Fn(Fault) -> bool) -> BTreeSet<NodeId> {
        let links = self.links.iter();
        let good = links.filter(|(_, link)| !link.fault.is_some_and(|it| counts(it.fault)));
        good.map(|(id, _)| *id).chain([self.leader]).collect()
    }

    /// Returns an alarm for each member that is running, but has a lasting fault.
    pub fn alarms(&self) -> BTreeMap<NodeId, Alarm> {
        let links = self.links.iter();
        links.filter_map(|(id, link)| Some((*id, link.alarm(self.leader, *id)?))).collect()
    }

    /// Returns whether the `link-failing` alarm is raised for a member.
    pub fn is_failing(&self, id: NodeId) -> bool {
        self.alarms().get(&id).is_some_and(|alarm| alarm.code == LINK_FAILING)
    }

    /// Says in a few words which members are cut off from the leader, and how.
    pub fn disconnections(&self) -> String {
        let with = |faults: &[Fault]| {
            let has_one =
                |link: &LinkState| link.fault.is_some_and(|it| faults.contains(&it.fault));
            let ids = self.links.iter().filter(|(_, link)| has_one(link)).map(|(id, _)| *id);
            Some(BTreeSet::from_iter(ids)).filter(|ids| !ids.is_empty()).map(|ids| named(&ids))
        };
        let parts = [
            with(&[Fault::Down, Fault::Unreachable])
                .map(|nodes| format!("{nodes} did not respond")),
            with(&[Fault::CannotCall]).map(|nodes| format!("{nodes} could not reach it")),
            with(&[Fault::LosesEntries])
                .map(|nodes| format!("its log entries did not reach {nodes}")),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(", and ")
    }
}

impl LinkState {
    fn new(seen: Observation, last: u64, now: Instant) -> Self {
        Self {
            seen,
            called_at: now,
            asked_at: None,
            silent_at: now,
            progressed_at: now,
            target: (last, now),
            fault: None,
        }
    }

    /// Takes in an observation, and returns the current fault.
    fn observe(&mut self, seen: Observation, last: u64, now: Instant) -> Option<Fault> {
        if seen.stored >= last || seen.stored != self.seen.stored {
            self.progressed_at = now;
        }
        self.seen = seen;
        let calls = now - self.called_at <= CALLS_WITHIN;
        if !self.seen.responds {
            self.silent_at = now;
            self.target = (last, now);
            let asks = self.asked_at.is_some_and(|at| now - at <= ASKS_WITHIN);
            return Some(if calls || asks { Fault::Unreachable } else { Fault::Down });
        }
        self.asked_at = None;
        let failure = self.seen.last_failure.as_ref().filter(|it| {
            it.began > self.silent_at
                && it.ended > self.progressed_at
                && now - it.ended < FAILS_AGAIN_WITHIN
        });
        let error = failure.map(|it| &it.error);
        // A member that rejects entries, as it does with a full disk, raises its own alarm.
        if self.seen.stored >= self.target.0 || matches!(error, Some(CallError::Rejected(_))) {
            self.target = (last, now);
        }
        match error {
            Some(CallError::NotSent(_) | CallError::NoResponse(_)) => Some(Fault::LosesEntries),
            _ if !calls => Some(Fault::CannotCall),
            Some(CallError::Unfinished(_)) => Some(Fault::SlowDisk),
            _ if now - self.target.1 > STORES_WITHIN => Some(Fault::Lagging),
            Some(CallError::Rejected(_)) | None => None,
        }
    }

    fn alarm(&self, leader: NodeId, id: NodeId) -> Option<Alarm> {
        let Ongoing { fault, since_ms, .. } = self.fault.filter(|it| it.is_reported)?;
        let member = format!("node {id} at {}", self.seen.address);
        let detail = match fault {
            // The alarms about the quorum report this.
            Fault::Down => return None,
            Fault::Unreachable => format!(
                "the leader, node {leader}, cannot reach {member}, although node {id} reaches the \
                 leader. Check that address, and the firewalls and the bandwidth between them"
            ),
            Fault::CannotCall => format!(
                "node {id} cannot reach the leader, node {leader}, although the leader reaches it. \
                 Check the firewalls and the MTU between them"
            ),
            Fault::LosesEntries => format!(
                "log entries from the leader, node {leader}, do not reach {member}, although small \
                 messages on open connections do. Check the MTU, the firewalls and the bandwidth \
                 between them"
            ),
            Fault::SlowDisk => {
                format!("{member} receives log entries, but does not store them. Check its disk")
            }
            Fault::Lagging => format!(
                "{member} is more than {STORES_WITHIN:?} behind the leader, node {leader}. If it \
                 does not catch up, check its disk and the bandwidth between them"
            ),
        };
        let code = if fault.is_disconnection() { LINK_FAILING } else { FOLLOWER_BEHIND };
        Some(Alarm::new(code, since_ms, detail))
    }
}
