//! Runs on the leader, and proposes a rebalance of a shard set when its workers, shards or costs
//! have changed, or one of its timeouts has ended.
//! A rebalance computes a new assignment of the shards to the workers.
//!
//! Rebalances are debounced, so that a thousand registrations cause only one. The delay is shorter
//! if a worker dies and leaves shards unassigned, and longer if workers have only joined. There is
//! none if a worker deregisters, so that a close leaves no longer a gap than a drain.
//!
//! This module only decides *when* to rebalance. The state machine computes the assignment, from
//! the replicated state alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use roster_probes::sometimes;
use roster_registry::catalog::Catalog;
use roster_registry::command::{Rebalance, SHARD_SETTINGS_SINCE};
use roster_registry::names::{ShardSetName, TokenName};
use roster_registry::shards::{RebalanceReason, ShardTable};
use tokio::time::{Instant, sleep_until, timeout};

use super::Leader;

/// Delay between the loss of a worker and the rebalance. Workers that die during the delay are
/// handled in the same rebalance.
const AFTER_LOSS: Duration = Duration::from_millis(200);

/// Delay between a new worker joining and the rebalance. During a rolling update, an old worker
/// leaves within this delay. The new worker then takes over exactly the old worker's shards,
/// instead of a few shards from every worker.
const AFTER_JOIN: Duration = Duration::from_secs(5);

/// Delay before a rebalance when the set of workers is unchanged but something else has changed,
/// for example when a shard was added. The delay starts at the first such change.
const AFTER_CHANGE: Duration = Duration::from_secs(1);

/// Length of the cooldown after a rebalance, as a multiple of the time that the rebalance took. The
/// cooldown is capped at [`AFTER_JOIN`].
///
/// A rebalance blocks all other writes, so one client must not be able to trigger rebalances back
/// to back. The cooldown is therefore tracked per access token, and delays all shard sets that
/// belong to that token.
const COOLDOWN_FACTOR: u32 = 3;

/// Maximum total number of shards in one rebalance. A shard set that is larger than this is
/// rebalanced alone.
const SHARDS_PER_REBALANCE: usize = 20_000;

/// Minimum interval between two checks of whether any shard set needs a rebalance. The leader checks
/// after the replicated state changes, and keeps checking while a rebalance is pending.
const CHECK_EVERY: Duration = Duration::from_millis(20);

/// Interval at which the averages of reported costs are compared with those in the log.
const LOG_COSTS_EVERY: Duration = Duration::from_secs(10);

/// Runs the task that proposes commands to rebalance shard sets. The task is active only while this
/// node is the leader, and exits when the node stops.
pub async fn run(leader: Arc<Leader>) {
    leader.raft.in_each_term(|term| lead(&leader, term)).await;
}

/// Proposes rebalances during one leader term. Waits for the outcome of each rebalance before
/// proposing the next.
async fn lead(leader: &Leader, term: u64) {
    let mut waiting = Waiting::default();
    let mut changes = leader.changes();
    changes.mark_changed();
    // Reports from an earlier term are outdated.
    leader.costs.lock().clear();
    let mut costs_due_at = Instant::now() + LOG_COSTS_EVERY;
    let mut next_timer = Duration::MAX;
    let mut checked_at = Instant::now();
    while leader.raft.leading_term() == Some(term) {
        if waiting.due_at.is_empty() {
            let idle = next_timer.min(costs_due_at.saturating_duration_since(Instant::now()));
            let _ = timeout(idle, changes.next()).await;
        }
        sleep_until(checked_at + CHECK_EVERY).await;
        checked_at = Instant::now();
        if costs_due_at <= Instant::now() {
            leader.log_costs(term).await;
            costs_due_at = Instant::now() + LOG_COSTS_EVERY;
        }
        let version = leader.published.load();
        let Some(stamp) = leader.stamp().filter(|_| version.catalog.grace_left_ms().is_none())
        else {
            next_timer = Duration::MAX;
            continue;
        };
        let timer_of = |table| time_to_timer(&version.catalog, table, stamp.cluster_ms);
        let timers = version.catalog.shard_sets().map(|(_, set)| timer_of(&set.table));
        next_timer = timers.min().unwrap_or(Duration::MAX);
        let pending = version.catalog.shard_sets().filter_map(|(name, set)| {
            let token = set.record.token.clone();
            let shards = set.table.shard_count();
            let has_timer = timer_of(&set.table).is_zero();
            let reason =
                set.table.rebalance_due().max(has_timer.then_some(RebalanceReason::WorkerLost))?;
            Some(Pending { name: name.clone(), token, shards, reason })
        });
        let due = waiting.due(Instant::now(), pending);
        // Drop the version now. Otherwise this thread would have to free all the data that the
        // rebalance replaces.
        drop(version);
        if !due.is_empty() {
            sometimes!("shards were rebalanced");
            let sets = due.iter().map(|it| it.name.clone()).collect();
            let began = Instant::now();
            leader.submit_and_wait(term, &Rebalance { sets }.into()).await;
            waiting.start_cooldown(due, Instant::now(), began.elapsed());
            // Check again in any case. If the command failed, the state has not changed, so nothing
            // else would wake this loop to retry.
            changes.mark_changed();
        }
    }
}

/// Returns the time until a timeout of the table ends; zero if one has ended.
fn time_to_timer(catalog: &Catalog, table: &ShardTable, now_ms: u64) -> Duration {
    let due_ms =
        table.next_due_ms().filter(|_| catalog.clock().cluster_version >= SHARD_SETTINGS_SINCE);
    due_ms.map_or(Duration::MAX, |due_ms| Duration::from_millis(due_ms.saturating_sub(now_ms)))
}

/// A shard set that needs a rebalance.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pending {
    name: ShardSetName,
    token: Option<TokenName>,
    shards: usize,
    reason: RebalanceReason,
}

/// The shard sets that are waiting to be rebalanced. Also tracks a cooldown per access token, which
/// prevents one client from triggering rebalances back to back.
#[derive(Debug, Default)]
struct Waiting {
    due_at: BTreeMap<ShardSetName, Instant>,
    cooldown_until: BTreeMap<Option<TokenName>, Instant>,
}

impl Waiting {
    /// Starts a cooldown after `sets` have been rebalanced. Each shard set belongs to an access
    /// token. The cooldown delays further rebalances for all shard sets that belong to the same
    /// tokens as `sets`. See [`COOLDOWN_FACTOR`].
    fn start_cooldown(&mut self, sets: Vec<Pending>, now: Instant, took: Duration) {
        let until = now + AFTER_JOIN.min(took * COOLDOWN_FACTOR);
        self.cooldown_until.retain(|_, until| now < *until);
        self.cooldown_until.extend(sets.into_iter().map(|set| (set.token, until)));
    }

    /// Returns the shard sets that are due for a rebalance because their delay has elapsed, and
    /// clears their timers. If a set is passed in `pending` again on the next call, a new timer
    /// starts for that set.
    fn due(&mut self, now: Instant, pending: impl Iterator<Item = Pending>) -> Vec<Pending> {
        let before = std::mem::take(&mut self.due_at);
        let due_at = |set: &Pending| {
            let at = now
                + match set.reason {
                    RebalanceReason::WorkerJoined => AFTER_JOIN,
                    RebalanceReason::PlanInputChanged => AFTER_CHANGE,
                    RebalanceReason::WorkerLost => AFTER_LOSS,
                    RebalanceReason::WorkerLeft => Duration::ZERO,
                };
            before.get(&set.name).map_or(at, |earlier| at.min(*earlier))
        };
        let mut pending = Vec::from_iter(pending);
        let mut due = Vec::new();
        let mut shards = 0;
        pending.sort_by_key(due_at);
        for set in pending {
            let is_cooling_down =
                self.cooldown_until.get(&set.token).is_some_and(|until| now < *until);
            let fits = due.is_empty() || shards + set.shards <= SHARDS_PER_REBALANCE;
            if due_at(&set) <= now && !is_cooling_down && fits {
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
        Pending { name, token: token.parse().ok(), shards: SHARDS_PER_REBALANCE, reason }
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
    fn large_sets_are_rebalanced_one_by_one_with_a_cooldown_per_token() {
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
            waiting.start_cooldown(due, now, Duration::from_millis(500));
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
