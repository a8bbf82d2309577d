//! Queue of the sessions that are waiting for eviction. Sessions are grouped by app. Sessions that
//! may have expired because of a node outage are also grouped by node. The groups are served
//! round-robin, so that a large group cannot delay a small one.

use std::collections::BTreeMap;

use fastrand::Rng;
use roster_registry::names::{AppName, NodeId, SessionId};

/// Identifies a group of expired sessions that are subject to the same eviction rate limits.
///
/// Sessions are grouped by app and by the cause of their expiry. If a session has instances in
/// several apps, `app` is the first of those apps. If it has no instances, `app` is `None`.
/// `fault_of` identifies the node, if any, whose outage may have kept the heartbeats from reaching
/// the leader.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    pub app: Option<AppName>,
    pub fault_of: Option<NodeId>,
    /// False if self-preservation is off for these sessions.
    pub may_preserve: bool,
}

#[derive(Debug, Default)]
pub struct EvictionQueue {
    queues: BTreeMap<Group, Vec<SessionId>>,
    /// Group of each session, and the session's index in that group.
    positions: BTreeMap<SessionId, (Group, usize)>,
}

impl EvictionQueue {
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.positions.len()
    }

    pub fn add(&mut self, session: SessionId, group: Group) {
        self.remove(session);
        let sessions = self.queues.entry(group.clone()).or_default();
        self.positions.insert(session, (group, sessions.len()));
        sessions.push(session);
    }

    pub fn remove(&mut self, session: SessionId) {
        let Some((group, position)) = self.positions.remove(&session) else { return };
        let Some(sessions) = self.queues.get_mut(&group) else { return };
        sessions.swap_remove(position);
        if let Some(moved) = sessions.get(position)
            && let Some(entry) = self.positions.get_mut(moved)
        {
            entry.1 = position;
        }
        if sessions.is_empty() {
            self.queues.remove(&group);
        }
    }

    /// Examines up to `limit` groups, starting at a random position. Returns the groups that pass
    /// the `may_evict` predicate, in random order.
    pub fn random_groups(
        &self,
        rng: &mut Rng,
        limit: usize,
        may_evict: impl Fn(&Group) -> bool,
    ) -> Vec<Group> {
        let groups = || self.queues.keys();
        let start = rng.usize(..=groups().len());
        let looked_at = groups().skip(start).chain(groups().take(start)).take(limit);
        let mut groups: Vec<_> = looked_at.filter(|group| may_evict(group)).cloned().collect();
        rng.shuffle(&mut groups);
        groups
    }

    /// Returns a randomly chosen session from `group`.
    pub fn random_session(&self, group: &Group, rng: &mut Rng) -> Option<SessionId> {
        let sessions = self.queues.get(group)?;
        sessions.get(rng.usize(..sessions.len())).copied()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop, prop_assert_eq, proptest};

    use super::*;

    fn group(app: u64) -> Group {
        let app = Some(AppName::new(format!("app-{app}")).expect("a name"));
        Group { app, fault_of: None, may_preserve: true }
    }

    proptest! {
        #[test]
        fn every_session_is_in_one_group_and_every_group_can_be_drawn(
            actions in prop::collection::vec((0..40_u64, 0..6_u64, prop::bool::ANY), 1..200),
            seed in 0..u64::MAX,
        ) {
            let mut waiting = EvictionQueue::default();
            let mut model = BTreeMap::new();
            let mut rng = Rng::with_seed(seed);
            for (session, app, is_add) in actions {
                if is_add {
                    waiting.add(SessionId(session), group(app));
                    model.insert(SessionId(session), group(app));
                } else {
                    waiting.remove(SessionId(session));
                    model.remove(&SessionId(session));
                }
                let mut groups = waiting.random_groups(&mut rng, 100, |_| true);
                groups.sort();
                let mut wanted: Vec<_> = model.values().cloned().collect();
                wanted.sort();
                wanted.dedup();
                prop_assert_eq!(&groups, &wanted);
                for group in groups {
                    let drawn = waiting.random_session(&group, &mut rng).expect("the group is empty");
                    prop_assert_eq!(model.get(&drawn), Some(&group));
                }
                prop_assert_eq!(waiting.len(), model.len());
            }
        }
    }
}
