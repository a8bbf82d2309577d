//! Tracks the members that the leader cannot reach. Members forward heartbeats to the leader, so a
//! session may expire only because it sent its heartbeats to such a member. Its expiry is then
//! blamed on that member's outage.

use std::collections::BTreeMap;

use roster_probes::limit;
use roster_registry::eviction::Scope;
use roster_registry::names::NodeId;

use super::{EXAMINED_PER_TURN, EvictionPolicy, ExpiredSession, LastContact, PendingEviction};

/// Time, added to `--self-preservation-window`, for which an outage is remembered after the member
/// is reachable again. The value exceeds any likely TTL, because sessions that expire up to one TTL
/// after the member's return can still be blamed on the outage.
const BACK_REMEMBERED_MS: u64 = 120_000;

/// Outage of a member: the leader cannot reach it, or could not until recently.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fault {
    /// Time at which the member was reached again; `None` while it is unreachable.
    pub back: Option<u64>,
    /// Number of sessions that have missed a heartbeat and may be sending their heartbeats to this
    /// member, which cannot forward them to the leader.
    pub late: u64,
    /// Number of expired sessions whose silence is blamed on this member's outage. `instances`
    /// counts their instances.
    pub sessions: u64,
    pub instances: u64,
}

impl EvictionPolicy {
    /// Records which members the leader cannot reach. `down` maps each such member to the number of
    /// sessions that missed a heartbeat and may be sending their heartbeats to it.
    pub fn set_unreachable(&mut self, down: &BTreeMap<NodeId, u64>, now: u64) {
        for (node, late) in down {
            let fault = self.faults.entry(*node).or_default();
            (fault.back, fault.late) = (None, *late);
        }
        let back: Vec<_> = self
            .faults
            .iter_mut()
            .filter(|(node, fault)| !down.contains_key(node) && fault.back.is_none())
            .map(|(node, fault)| {
                fault.back = Some(now);
                *node
            })
            .collect();
        for node in back {
            self.returned_nodes.insert(node, None);
        }
        self.schedule_fault_ends();
        self.end_faults(now);
        let remembered = BACK_REMEMBERED_MS + self.settings.window_ms;
        self.faults.retain(|_, fault| {
            fault.sessions > 0 || fault.back.is_none_or(|back| now < back + remembered)
        });
    }

    /// Returns the member whose outage may explain why a session expired. Members forward
    /// heartbeats to the leader, so the heartbeats sent to an unreachable member are lost.
    pub(super) fn fault_in(&self, expired: &ExpiredSession, now: u64) -> Option<NodeId> {
        if !expired.may_preserve {
            return None;
        }
        let by = |node: NodeId| match expired.by {
            LastContact::Node(by) => by == node,
            LastContact::Registration => false,
            LastContact::NoneYet => true,
        };
        let may_be = |node: NodeId, fault: &Fault| {
            by(node)
                && fault
                    .back
                    .is_none_or(|back| expired.heard <= back && now < back + expired.ttl_ms)
        };
        self.faults.iter().find(|(node, fault)| may_be(**node, fault)).map(|(node, _)| *node)
    }

    /// Schedules when expired sessions stop being blamed on the outage of a member that is
    /// reachable again: one TTL after the member's return. [`Self::add_expired`] does the same for
    /// sessions that expire after that return.
    fn schedule_fault_ends(&mut self) {
        use std::ops::Bound::{Excluded, Unbounded};
        for (node, after) in std::mem::take(&mut self.returned_nodes) {
            let Some(back) = self.faults.get(&node).and_then(|fault| fault.back) else { continue };
            let from = after.map_or(Unbounded, Excluded);
            let mut piece =
                self.pending.range((from, Unbounded)).take(limit!(EXAMINED_PER_TURN)).peekable();
            while let Some((session, pending)) = piece.next() {
                if pending.fault_of == Some(node) {
                    self.fault_ends.insert((back + pending.expired.ttl_ms, *session));
                }
                if piece.peek().is_none() {
                    self.returned_nodes.insert(node, Some(*session));
                }
            }
        }
    }

    fn end_faults(&mut self, now: u64) {
        for _ in 0..limit!(EXAMINED_PER_TURN) {
            let Some((when, session)) = self.fault_ends.first().copied() else { return };
            if when > now {
                return;
            }
            self.fault_ends.pop_first();
            // A session is blamed on a member's outage until one TTL after the member's return.
            // `when` may be outdated if the member has failed again since, so check the time
            // against its latest return.
            let is_over = |pending: &PendingEviction| {
                let fault = pending.fault_of.and_then(|node| self.faults.get(&node));
                let back = fault.and_then(|fault| fault.back);
                back.is_some_and(|back| back + pending.expired.ttl_ms <= now)
            };
            if self.pending.get(&session).is_some_and(is_over)
                && let Some(pending) = self.remove_pending(session)
            {
                self.add_pending(PendingEviction { fault_of: None, ..pending });
            }
        }
    }

    /// Returns true if `scope` is a [`Scope::Node`] whose outage is over: the node is reachable
    /// again, and no expired session is still blamed on the outage.
    pub(super) fn is_back_and_empty(&self, scope: &Scope) -> bool {
        match scope {
            Scope::All | Scope::App(_) => false,
            Scope::Node(node) => self
                .faults
                .get(node)
                .is_none_or(|fault| fault.back.is_some() && fault.sessions == 0),
        }
    }
}
