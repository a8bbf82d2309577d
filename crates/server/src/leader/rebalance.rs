//! Runs on the leader, and proposes a rebalance of a shard set when its workers or shards changed.
//! A rebalance computes a new assignment of the shards to the workers.
//!
//! A rebalance is delayed, so that a thousand registrations cost only one. The delay is shorter
//! if a worker dies and leaves shards unassigned, and longer if workers have only joined.
//!
//! This module only decides *when* to rebalance. The state machine computes the assignment, from
//! the replicated state alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::command::Rebalance;
use roster_registry::names::{ShardSetName, TokenName};
use roster_registry::shards::RebalanceReason;
use tokio::time::{Instant, sleep};

use super::Leader;

/// Delay between the loss of a worker and the rebalance. Workers that leave within it are handled
/// together.
const AFTER_LOSS: Duration = Duration::from_millis(200);

/// Delay between the arrival of a further worker and the rebalance. In a rollout, an old worker
/// leaves within it, and the new one gets exactly its shards instead of some from everybody.
const AFTER_JOIN: Duration = Duration::from_secs(5);

/// Delay between the first change of any other kind, such as a new shard, and the rebalance.
const AFTER_CHANGE: Duration = Duration::from_secs(1);

/// After a rebalance, all sets of its sets' tokens rest for this many times as long as it took, and at most
/// [`AFTER_JOIN`]. All writes wait for a rebalance, so no token may cause one after the other.
const REST_FACTOR: u32 = 3;

/// Maximum number of shards in the sets of one rebalance, unless it has only one set.
const SHARDS_AT_ONCE: usize = 20_000;

/// Delay between a change of the state and the next check for shard sets that need a rebalance.
/// While a set waits for its rebalance, this is also the interval between checks.
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// Proposes rebalances of shard sets whenever this node leads, until the node stops.
pub async fn run(leader: Arc<Leader>) {
    leader.raft.in_each_term(|term| lead(&leader, term)).await;
}

/// Proposes rebalances during one leadership. Waits for the outcome of each before it proposes the
/// next.
async fn lead(leader: &Leader, term: u64) {
    let mut waiting = Waiting::default();
    let mut changes = leader.changes();
    changes.mark_changed();
    while leader.raft.leading_term() == Some(term) {
        if waiting.due_at.is_empty() {
            changes.next().await;
        }
        sleep(CHECK_EVERY).await;
        let version = leader.published.load();
        if version.catalog.grace_left_ms().is_some() {
            continue;
        }
        let pending = version.catalog.shard_sets().filter_map(|(name, set)| {
            let token = set.record.token.clone();
            let shards = set.table.shard_count();
            Some(Pending { name: name.clone(), token, shards, reason: set.table.rebalance_due()? })
        });
        let due = waiting.due(Instant::now(), pending);
        // Or this thread would free all that the rebalance replaces.
        drop(version);
        if !due.is_empty() {
            sometimes!("shards were rebalanced");
            let sets = due.iter().map(|it| it.name.clone()).collect();
            let began = Instant::now();
            leader.submit_and_wait(term, &Rebalance { sets }.into()).await;
            waiting.rest(due, Instant::now(), began.elapsed());
            // Check again in any case. If the command failed, the state has not changed, so nothing
            // else would wake this loop to retry.
            changes.mark_changed();
        }
    }
}

/// A shard set that needs a rebalance.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pending {
    name: ShardSetName,
    token: Option<TokenName>,
    shards: usize,
    reason: RebalanceReason,
}

/// Shard sets that wait for a rebalance.
#[derive(Debug, Default)]
struct Waiting {
    due_at: BTreeMap<ShardSetName, Instant>,
    resting_until: BTreeMap<Option<TokenName>, Instant>,
}

impl Waiting {
    /// Records a rebalance that has just ended. See [`REST_FACTOR`].
    fn rest(&mut self, sets: Vec<Pending>, now: Instant, took: Duration) {
        let until = now + AFTER_JOIN.min(took * REST_FACTOR);
        self.resting_until.retain(|_, until| now < *until);
        self.resting_until.extend(sets.into_iter().map(|set| (set.token, until)));
    }

    /// Returns the shard sets for the next rebalance, whose delay has passed, and forgets them. If such a
    /// set still needs a rebalance at the next check, its delay starts again.
    fn due(&mut self, now: Instant, pending: impl Iterator<Item = Pending>) -> Vec<Pending> {
        let before = std::mem::take(&mut self.due_at);
        let due_at = |set: &Pending| {
            let at = now
                + match set.reason {
                    RebalanceReason::WorkerJoined => AFTER_JOIN,
                    RebalanceReason::PlanInputChanged => AFTER_CHANGE,
                    RebalanceReason::WorkerLost => AFTER_LOSS,
                };
            before.get(&set.name).map_or(at, |known| at.min(*known))
        };
        let mut pending = Vec::from_iter(pending);
        let mut due = Vec::new();
        let mut shards = 0;
        pending.sort_by_key(due_at);
        for set in pending {
            let rests = self.resting_until.get(&set.token).is_some_and(|until| now < *until);
            let fits = due.is_empty() || shards + set.shards <= SHARDS_AT_ONCE;
            if due_at(&set) <= now && !rests && fits {
                shards += set.shards;
                due.push(set);
            } else {
                self.due_at.insert(set.name.clone(), due_at(&set));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, token: &str, reason: RebalanceReason) -> Pending {
        let name = name.parse().expect("a name");
        Pending { name, token: token.parse().ok(), shards: SHARDS_AT_ONCE, reason }
    }

    fn plan_times(at_ms: &[(u64, Option<RebalanceReason>)]) -> Vec<u64> {
        let begin = Instant::now();
        let mut waiting = Waiting::default();
        let mut planned = Vec::new();
        for (ms, rebalance_due) in at_ms {
            let now = begin + Duration::from_millis(*ms);
            let each = rebalance_due.iter().map(|reason| set("poll", "team", *reason));
            if !waiting.due(now, each).is_empty() {
                planned.push(*ms);
            }
        }
        planned
    }

    #[test]
    fn gains_are_batched_for_longer_than_losses() {
        let gains: Vec<_> = (0..1_100)
            .step_by(20)
            .map(|ms| (ms, Some(RebalanceReason::PlanInputChanged)))
            .collect();
        assert_eq!(plan_times(&gains), [1_000]);
        let losses: Vec<_> =
            (0..250).step_by(20).map(|ms| (ms, Some(RebalanceReason::WorkerLost))).collect();
        assert_eq!(plan_times(&losses), [200]);
    }

    #[test]
    fn a_loss_speeds_up_a_waiting_gain() {
        use RebalanceReason::{PlanInputChanged, WorkerLost};
        let mixed =
            [(0, PlanInputChanged), (300, WorkerLost), (480, WorkerLost), (500, WorkerLost)];
        assert_eq!(plan_times(&mixed.map(|(ms, what)| (ms, Some(what)))), [500]);
    }

    #[test]
    fn large_sets_are_rebalanced_one_by_one_and_their_token_rests_in_between() {
        let sets = [("a1", "a"), ("a2", "a"), ("b", "b")];
        let mut pending =
            Vec::from(sets.map(|(name, token)| set(name, token, RebalanceReason::WorkerLost)));
        let begin = Instant::now();
        let mut waiting = Waiting::default();
        let mut order = Vec::new();
        for ms in (0..2_000).step_by(100) {
            let now = begin + Duration::from_millis(ms);
            let due = waiting.due(now, pending.iter().cloned());
            pending.retain(|set| !due.contains(set));
            order.extend(due.iter().map(|set| format!("{} at {ms}", set.name)));
            waiting.rest(due, now, Duration::from_millis(500));
        }
        assert_eq!(order, ["a1 at 200", "b at 300", "a2 at 1700"]);
    }

    #[test]
    fn a_set_that_needs_no_plan_any_more_stops_waiting() {
        use RebalanceReason::PlanInputChanged;
        let some = [
            (0, Some(PlanInputChanged)),
            (500, None),
            (1_000, Some(PlanInputChanged)),
            (1_900, Some(PlanInputChanged)),
        ];
        assert_eq!(plan_times(&some), [0; 0]);
    }
}
