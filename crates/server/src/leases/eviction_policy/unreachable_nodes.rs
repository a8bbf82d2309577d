//! Tracks the cluster members that the leader cannot reach. Members forward client heartbeats to
//! the leader, so a healthy client's session can expire if the client sends its heartbeats to an
//! unreachable member. The expiry is then attributed to that member's outage.

use std::collections::BTreeMap;

use roster_probes::limit;
use roster_registry::eviction::Scope;
use roster_registry::names::NodeId;

use super::{EvictionPolicy, ExpiredSession, LastContact, PendingEviction, SCANNED_PER_ITERATION};

/// After a member recovers from an outage, the leader remembers the outage for
/// `--self-preservation-window` plus this many milliseconds.
///
/// The value is longer than any likely TTL, because the outage can still cause sessions to expire
/// up to one TTL after the recovery.
const BACK_REMEMBERED_MS: u64 = 120_000;

/// A current or recent outage, during which the leader cannot reach a cluster member.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fault {
    /// Time at which the member was reached again; `None` while it is unreachable.
    pub back: Option<u64>,
    /// Number of sessions that have missed a heartbeat, possibly because of this member's outage.
    /// Their clients may still be sending heartbeats to the member, which cannot forward them to
    /// the leader.
    pub late: u64,
    /// Number of sessions that are assumed to have expired because this member was unreachable. The
    /// `instances` field is the number of instances that belong to those sessions.
    pub sessions: u64,
    pub instances: u64,
}

impl EvictionPolicy {
    /// Records which nodes the leader cannot reach. `down` maps each of these nodes to the number
    /// of sessions that its outage may affect. These are the sessions that have missed a heartbeat
    /// and may be connected to that node.
    pub fn set_unreachable(&mut self, down: &BTreeMap<NodeId, u64>, now: u64) {
        for (node, late) in down {
            let fault = self.faults.entry(*node).or_default();
            fault.back = None;
            fault.late = *late;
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

    /// Schedules the end of the grace period for sessions that expired while a node was
    /// unreachable. The grace period ends one TTL after the node has recovered. If a session
    /// expires after the recovery, [`Self::add_expired`] schedules the end of its grace period
    /// instead.
    fn schedule_fault_ends(&mut self) {
        use std::ops::Bound::{Excluded, Unbounded};
        for (node, after) in std::mem::take(&mut self.returned_nodes) {
            let Some(back) = self.faults.get(&node).and_then(|fault| fault.back) else { continue };
            let from = after.map_or(Unbounded, Excluded);
            let mut batch = self
                .pending
                .range((from, Unbounded))
                .take(limit!(SCANNED_PER_ITERATION))
                .peekable();
            while let Some((session, pending)) = batch.next() {
                if pending.fault_of == Some(node) {
                    self.fault_ends.insert((back + pending.expired.ttl_ms, *session));
                }
                if batch.peek().is_none() {
                    self.returned_nodes.insert(node, Some(*session));
                }
            }
        }
    }

    fn end_faults(&mut self, now: u64) {
        for _ in 0..limit!(SCANNED_PER_ITERATION) {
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

    /// Returns true if `scope` is a [`Scope::Node`] and that node's outage is over. The node must
    /// be reachable again, and the count of sessions that expired because of the outage must have
    /// dropped to zero.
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
