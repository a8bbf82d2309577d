//! Chooses the voters. A majority of the voters elects the leader and stores each write. The other
//! members are standbys: they hold all data and serve all requests, but do not count towards a
//! majority.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::names::NodeId;

/// Replication lag, in log entries, at which a member is no longer considered caught up and cannot
/// become a voter. A busy leader writes this many entries in less than a second.
const LAG_MAX: u64 = 2_000;

/// A member as the leader sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub votes: bool,
    /// Time since the member's last response; zero for the leader.
    pub silent_for: Duration,
    /// Number of log entries by which the member is behind the leader.
    pub lag: u64,
}

/// The timeouts that [`Members::next_voters`] uses to choose the voters.
#[derive(Clone, Copy, Debug)]
pub struct VoterLimits {
    /// A member is considered down if it has not responded for this long.
    pub lease: Duration,
    /// A voter is replaced by a standby (a non-voting member) if it has not responded for this
    /// long.
    pub replace_after: Duration,
}

/// The members of a cluster as its leader sees them.
#[derive(Clone, Debug)]
pub struct Members {
    pub leader: NodeId,
    pub all: BTreeMap<NodeId, MemberStatus>,
}

impl Members {
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.all.iter().filter(|(_, member)| member.votes).map(|(id, _)| *id).collect()
    }

    /// Returns true if a member is running and has caught up.
    pub fn is_up(&self, id: NodeId, limits: VoterLimits) -> bool {
        let member = self.all.get(&id);
        member.is_some_and(|member| member.silent_for < limits.lease && member.lag < LAG_MAX)
    }

    /// Returns the standbys that are running and caught up, so that they can
    /// become voters. The one with the smallest lag comes first.
    fn ready_standbys(&self, limits: VoterLimits) -> Vec<NodeId> {
        let standbys = self.all.iter().filter(|(id, m)| !m.votes && self.is_up(**id, limits));
        let mut standbys: Vec<_> = standbys.map(|(id, member)| (member.lag, *id)).collect();
        standbys.sort_unstable();
        standbys.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns true if a majority of `voters` is running and has caught up.
    pub fn is_majority_up(&self, voters: &BTreeSet<NodeId>, limits: VoterLimits) -> bool {
        voters.iter().filter(|id| self.is_up(**id, limits)).count() * 2 > voters.len()
    }

    /// Returns the set of voters that results from removing the node `removed`. If a standby is
    /// running and has caught up, it replaces the removed voter.
    pub fn voters_without(&self, removed: NodeId, limits: VoterLimits) -> BTreeSet<NodeId> {
        let mut voters = self.voters();
        if voters.remove(&removed) {
            let standbys = self.ready_standbys(limits).into_iter();
            voters.extend(standbys.filter(|id| *id != removed).take(1));
        }
        voters
    }

    /// Returns the new set of voters for the cluster, or `None` if no change is needed or no change
    /// is safe.
    ///
    /// `wanted` is the target number of voters. Losing nodes does not lower this target. Only an
    /// operator can lower it.
    ///
    /// A change is safe only if a majority of the current voters and a majority of the new voters
    /// are up.
    pub fn next_voters(&self, wanted: usize, limits: VoterLimits) -> Option<BTreeSet<NodeId>> {
        let voters = self.voters();
        let mut next = self.voters();
        let silent_for = |id: &NodeId| self.all.get(id).map_or(Duration::MAX, |m| m.silent_for);
        if voters.len() > wanted {
            let mut others: Vec<_> = voters.iter().filter(|id| **id != self.leader).collect();
            // Voters that are down are removed first, then those with the highest ids.
            others.sort_unstable_by_key(|id| (self.is_up(**id, limits), std::cmp::Reverse(**id)));
            for id in others.into_iter().take(voters.len() - wanted) {
                next.remove(id);
            }
        } else {
            let standbys = self.ready_standbys(limits);
            let mut added = standbys.len().min(wanted - voters.len());
            // An even number of voters tolerates no more failures than the odd number below it.
            let is_useless = |count: usize| count.is_multiple_of(2) && count != wanted;
            while added > 0 && is_useless(voters.len() + added) {
                added -= 1;
            }
            next.extend(&standbys[..added]);
            let lost = voters.iter().max_by_key(|id| silent_for(id));
            if added == 0
                && let Some(lost) = lost.filter(|id| silent_for(id) >= limits.replace_after)
                && let Some(standby) = standbys.first()
            {
                sometimes!("a standby replaced a lost voter");
                next.remove(lost);
                next.insert(*standby);
            }
        }
        let is_safe = self.is_majority_up(&voters, limits) && self.is_majority_up(&next, limits);
        (next != voters && is_safe).then_some(next)
    }
}

/// Returns whether `nodes` include a majority of each set of voters. There are two sets during
/// joint consensus, and otherwise one.
pub fn has_majority(voter_sets: &[BTreeSet<NodeId>], nodes: &BTreeSet<NodeId>) -> bool {
    voter_sets.iter().all(|voters| voters.intersection(nodes).count() * 2 > voters.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: VoterLimits =
        VoterLimits { lease: Duration::from_millis(500), replace_after: Duration::from_mins(10) };
    const UP: Duration = Duration::ZERO;
    const DOWN: Duration = Duration::from_secs(5);
    const LOST: Duration = Duration::from_mins(11);

    /// Builds members with ids 1, 2, … from `(votes, silent_for)` pairs. Member 1 is the leader.
    fn members(all: &[(bool, Duration)]) -> Members {
        let status = |&(votes, silent_for)| MemberStatus { votes, silent_for, lag: 0 };
        Members { leader: 1, all: (1..).zip(all.iter().map(status)).collect() }
    }

    fn next(all: &[(bool, Duration)], wanted: usize) -> Option<Vec<NodeId>> {
        Some(members(all).next_voters(wanted, LIMITS)?.into_iter().collect())
    }

    #[test]
    fn standbys_vote_once_they_make_the_number_odd() {
        assert_eq!(next(&[(true, UP), (false, UP)], 3), None);
        assert_eq!(next(&[(true, UP), (false, UP), (false, UP)], 3), Some(vec![1, 2, 3]));
        assert_eq!(next(&[(true, UP), (true, UP), (false, UP)], 3), Some(vec![1, 2, 3]));
        assert_eq!(next(&[(true, UP), (false, UP)], 2), Some(vec![1, 2]), "an operator's choice");
    }

    #[test]
    fn a_standby_takes_the_place_of_a_lost_voter_and_not_of_one_that_restarts() {
        assert_eq!(next(&[(true, UP), (true, UP), (true, DOWN), (false, UP)], 3), None);
        let lost = [(true, UP), (true, UP), (true, LOST), (false, UP)];
        assert_eq!(next(&lost, 3), Some(vec![1, 2, 4]));
        assert_eq!(next(&lost[..3], 3), None, "there is no standby");
    }

    #[test]
    fn a_member_that_has_not_caught_up_gets_no_vote() {
        let mut members = members(&[(true, UP), (true, UP), (false, UP)]);
        members.all.get_mut(&3).expect("a member").lag = LAG_MAX;
        assert_eq!(members.next_voters(3, LIMITS), None);
    }

    #[test]
    fn voters_that_are_down_are_removed_first() {
        let five = [(true, UP), (true, DOWN), (true, UP), (true, UP), (true, UP)];
        assert_eq!(next(&five, 3), Some(vec![1, 3, 4]));
    }

    fn any_members() -> impl Strategy<Value = Members> {
        let silent = prop::sample::select(vec![UP, DOWN, LOST]);
        prop::collection::vec((any::<bool>(), silent), 0..7).prop_map(|others| {
            let leader = (true, UP);
            members(&[&[leader], &*others].concat())
        })
    }

    proptest! {
        #[test]
        fn no_change_costs_the_majority(members in any_members(), wanted in 1_usize..8) {
            let Some(next) = members.next_voters(wanted, LIMITS) else { return Ok(()) };
            let voters = members.voters();
            prop_assert!(next.contains(&members.leader));
            prop_assert!(members.is_majority_up(&next, LIMITS));
            prop_assert!(next.len() >= voters.len().min(wanted), "the loss of nodes shrank it");
            prop_assert!(next.len() <= voters.len().max(wanted));
        }

        #[test]
        fn the_changes_come_to_an_end(mut members in any_members(), wanted in 1_usize..8) {
            for _ in 0..members.all.len() * 2 {
                let Some(next) = members.next_voters(wanted, LIMITS) else { return Ok(()) };
                members.all.iter_mut().for_each(|(id, member)| member.votes = next.contains(id));
            }
            prop_assert!(false, "it goes on: {members:?}");
        }
    }
}
