//! Unreachable members, and the expired sessions that are attributed to them.

use std::collections::BTreeMap;

use roster_registry::eviction::Scope;
use roster_registry::names::NodeId;

use super::{EXAMINED_PER_TURN, EvictionPolicy, ExpiredSession, LastSignOfLife, PendingEviction};

/// Number of milliseconds, in addition to one self-preservation window, for which a member is
/// remembered after it became reachable again. Sessions that expire up to one TTL after its return
/// are still attributed to the member, so this is longer than any likely TTL.
const BACK_REMEMBERED_MS: u64 = 120_000;

/// Outage of a member: the leader cannot reach it, or could not until recently.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fault {
    /// Time at which the member was reached again; `None` while it is unreachable.
    pub back: Option<u64>,
    /// Number of sessions that missed a heartbeat and sent their last one to this member.
    pub late: u64,
    /// Numbers of expired sessions attributed to this member, and of their instances.
    pub sessions: u64,
    pub instances: u64,
}

impl EvictionPolicy {
    /// Updates the unreachable members. `down` has, for each of them, the number of sessions that
    /// missed a heartbeat and sent their last one to this member, or have sent none to this leader.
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

    /// Returns the member whose outage may have prevented a session's heartbeats from reaching the
    /// leader.
    pub(super) fn fault_in(&self, expired: &ExpiredSession, now: u64) -> Option<NodeId> {
        let by = |node: NodeId| match expired.by {
            LastSignOfLife::Node(by) => by == node,
            LastSignOfLife::Registration => false,
            LastSignOfLife::NoneYet => true,
        };
        let may_be = |node: NodeId, fault: &Fault| {
            by(node)
                && fault
                    .back
                    .is_none_or(|back| expired.heard <= back && now < back + expired.ttl_ms)
        };
        self.faults.iter().find(|(node, fault)| may_be(**node, fault)).map(|(node, _)| *node)
    }

    /// Gives each expired session of a member that is reachable again one TTL to send a heartbeat,
    /// counted from the member's return. [`Self::add_expired`] does the same for sessions that
    /// expire later.
    fn schedule_fault_ends(&mut self) {
        use std::ops::Bound::{Excluded, Unbounded};
        for (node, after) in std::mem::take(&mut self.returned_nodes) {
            let Some(back) = self.faults.get(&node).and_then(|fault| fault.back) else { continue };
            let from = after.map_or(Unbounded, Excluded);
            let mut piece =
                self.pending.range((from, Unbounded)).take(EXAMINED_PER_TURN).peekable();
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
        for _ in 0..EXAMINED_PER_TURN {
            let Some((when, session)) = self.fault_ends.first().copied() else { return };
            if when > now {
                return;
            }
            self.fault_ends.pop_first();
            // The entry may be outdated: the member may have failed again since, and even come back
            // a second time. So check its latest return.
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

    /// Returns whether `scope` is a node that is reachable again, and whose outage is no longer
    /// blamed for any expired session.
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
