//! Decides which worker should have each shard. Each worker gets its share by weight, rounded down
//! or up, with as few moves as possible. A pure, deterministic function.
//!
//! This is the plan of a set in which all shards are alike. [`super::balance`] plans the others.

use imbl::OrdSet;

use super::ranking::{Ranking, hash};
use super::record::Cause;
use crate::limits::STANDBY_SEARCH_STEPS_MAX;
use crate::names::{InstanceId, ShardId};

/// A shard set counts as small if it has fewer than this many shards per worker. In a small set,
/// shards may be moved to even out the workers' total load across all sets. In a larger set, a
/// single shard makes too little difference to justify a move.
const SMALL_BELOW: usize = 10;

/// The key that determines the order in which shards are assigned: the hash of the shard id, then
/// the id itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PlanKey {
    pub(super) hash: u64,
    pub(super) id: ShardId,
}

impl PlanKey {
    pub(super) fn new(seed: u64, id: &ShardId) -> Self {
        Self { hash: hash(seed, id.as_str()), id: id.clone() }
    }
}

/// A worker to which shards may be assigned. Its shards are listed as if all pending handovers had
/// completed.
pub(super) struct Candidate<'a> {
    pub(super) id: &'a InstanceId,
    weight: u16,
    zone: &'a str,
    hash: u64,
    /// Shards that the worker holds and may keep.
    pub(super) retained: OrdSet<PlanKey>,
    /// Shards that the worker should get, but does not hold yet.
    pub(super) incoming: OrdSet<PlanKey>,
    /// The worker's rounding error in other shard sets. The value is positive if the worker has
    /// more shards there than its exact share, and negative if it has fewer. See
    /// [`Surplus`](super::Surplus) for the unit.
    pub(super) surplus: i64,
}

impl<'a> Candidate<'a> {
    pub(super) fn new(seed: u64, id: &'a InstanceId, weight: u16, zone: &'a str) -> Self {
        Self {
            id,
            weight: weight.max(1),
            zone,
            hash: hash(seed, id.as_str()),
            retained: OrdSet::new(),
            incoming: OrdSet::new(),
            surplus: 0,
        }
    }

    fn planned(&self) -> usize {
        self.retained.len() + self.incoming.len()
    }
}

pub(super) fn ranking<'a>(workers: &[Candidate<'a>]) -> Ranking<'a> {
    Ranking::new(workers.iter().map(|worker| (worker.hash, worker.weight, worker.zone)))
}

/// The difference between a new assignment of shards to workers and the previous one.
pub(super) struct Replanned {
    /// The shards that are assigned for the first time or move to another worker.
    pub(super) placed: Vec<Placement>,
    /// The number of shards in `placed` that are taken from an available worker only to even out
    /// the load.
    pub(super) voluntary: usize,
    /// The minimum number of shards that any plan would have to move to balance the load equally
    /// well, or 0 if that is not known. This is a lower bound for the `voluntary` field.
    pub(super) fewest: usize,
}

/// The worker that a plan has chosen for a shard.
pub(super) struct Placement {
    pub(super) key: PlanKey,
    pub(super) target: InstanceId,
    /// The reason for the move, unless the shard's record and its holder's state tell it.
    pub(super) cause: Option<Cause>,
}

/// Assigns the `unplaced` shards to workers, and moves other shards to balance the load. Shards
/// that are not in the result stay where they are. `workers` must be sorted by id. The cost grows
/// with the number of moves, not with the number of shards.
pub(super) fn replan(
    workers: &[Candidate<'_>],
    mut unplaced: Vec<PlanKey>,
    copies: u8,
) -> Replanned {
    if workers.is_empty() {
        return Replanned { placed: Vec::new(), voluntary: 0, fewest: 0 };
    }
    let planned: usize = workers.iter().map(Candidate::planned).sum();
    let shares = shares(planned + unplaced.len(), workers);
    let unplaced_before = unplaced.len();
    let mut capacity = Vec::with_capacity(workers.len());
    for (worker, share) in workers.iter().zip(&shares.loads) {
        capacity.push(share - keep(worker, *share, &mut unplaced));
    }
    let voluntary = unplaced.len() - unplaced_before;
    unplaced.sort_unstable();
    let placed = place(workers, unplaced, capacity, copies).into_iter();
    let placed = placed.map(|(key, target)| Placement { key, target, cause: None }).collect();
    Replanned { placed, voluntary, fewest: planned - shares.retained_max }
}

/// The number of shards that each worker gets.
struct Shares {
    /// The number of shards for each worker, indexed like the worker list. The values add up to the
    /// total number of shards.
    loads: Vec<usize>,
    /// The maximum number of shards that can stay on their current workers in a balanced plan. A
    /// plan is balanced if each worker gets its exact share, rounded down or up.
    retained_max: usize,
}

/// Computes the number of shards for each worker. Rounds each worker's exact share down, then hands
/// out the remaining shards, at most one per worker.
///
/// The remaining shards go to workers in this order of priority:
///
/// 1. Workers that would otherwise have to give up a shard.
/// 2. Workers with the highest score.
/// 3. Workers with the lowest id.
///
/// A worker's score starts as the fraction of a shard that the worker lost by rounding down. If the
/// worker has more than its exact share in other shard sets, the excess is subtracted from the
/// score.
///
/// For a small set (see [`SMALL_BELOW`]), the first rule is skipped. Instead, a worker that would
/// have to give up a shard has its score raised by 1.
fn shares(shards: usize, workers: &[Candidate<'_>]) -> Shares {
    let weights: u64 = workers.iter().map(|worker| u64::from(worker.weight)).sum();
    let exact = |worker: &Candidate<'_>| shards as u64 * u64::from(worker.weight);
    let mut loads: Vec<usize> =
        workers.iter().map(|worker| (exact(worker) / weights) as usize).collect();
    let retained: usize =
        workers.iter().zip(&loads).map(|(worker, quota)| worker.planned().min(*quota)).sum();

    // The workers whose share can be rounded up, sorted below by their priority for an extra shard.
    // The sort is stable, so workers of equal priority stay in the order of their ids.
    let remainder = |n: usize| (exact(&workers[n]) % weights) as i64;
    let mut rounded = Vec::from_iter((0..workers.len()).filter(|n| remainder(*n) > 0));
    let saves = |n: usize| workers[n].planned() > loads[n];
    let is_small = shards < SMALL_BELOW * workers.len();
    rounded.sort_by_cached_key(|&n| {
        let bonus = if saves(n) { weights as i64 } else { 0 };
        (is_small || !saves(n), workers[n].surplus - remainder(n) - bonus, saves(n))
    });
    let extra = shards - loads.iter().sum::<usize>();
    let saving = rounded.iter().filter(|n| saves(**n)).count();
    for n in rounded.into_iter().take(extra) {
        loads[n] += 1;
    }
    Shares { loads, retained_max: retained + saving.min(extra) }
}

/// Decides which shards stay assigned to a worker, and returns how many stay. `share` is the
/// maximum number. Shards that the worker already holds take priority over shards that it has not
/// received yet. Shards over the limit are added to `unplaced`.
fn keep(worker: &Candidate<'_>, share: usize, unplaced: &mut Vec<PlanKey>) -> usize {
    let retained = worker.retained.len().min(share);
    let incoming = worker.incoming.len().min(share - retained);
    unplaced.extend(worker.retained.iter().rev().take(worker.retained.len() - retained).cloned());
    unplaced.extend(worker.incoming.iter().rev().take(worker.incoming.len() - incoming).cloned());
    retained + incoming
}

/// Assigns the `unplaced` shards to workers, in order. `capacity` is the number of shards that each
/// worker can still take.
///
/// If possible, a shard goes to one of its standbys (workers that are prepared to take it over).
/// The remaining shards fill up the workers in order of worker id. The search for standbys is
/// limited by [`STANDBY_SEARCH_STEPS_MAX`]. Once that limit is reached, shards are assigned without
/// considering standbys.
fn place(
    workers: &[Candidate<'_>],
    unplaced: Vec<PlanKey>,
    mut capacity: Vec<usize>,
    copies: u8,
) -> Vec<(PlanKey, InstanceId)> {
    let mut placed = Vec::with_capacity(unplaced.len());
    let unplaced = if copies > 1 && !unplaced.is_empty() {
        let standbys = usize::from(copies) - 1;
        let weights: u64 = workers.iter().map(|worker| u64::from(worker.weight)).sum();
        let ranked = standby_searches(weights, workers.len(), standbys);
        let ranking = ranking(if ranked == 0 { &[] } else { workers });
        let mut unplaced = unplaced.into_iter();
        let mut left = Vec::new();
        for key in unplaced.by_ref().take(ranked as usize) {
            let mut preferred = ranking.best(key.hash, None, None, standbys);
            match preferred.find(|n| capacity[*n] > 0) {
                Some(n) => {
                    capacity[n] -= 1;
                    placed.push((key, workers[n].id.clone()));
                }
                None => left.push(key),
            }
        }
        left.extend(unplaced);
        left
    } else {
        unplaced
    };
    let free = workers
        .iter()
        .zip(capacity)
        .flat_map(|(worker, capacity)| std::iter::repeat_n(worker.id, capacity));
    placed.extend(unplaced.into_iter().zip(free.cloned()));
    placed
}

/// Returns the number of shards whose standbys one plan may look up.
pub(super) fn standby_searches(weights: u64, workers: usize, standbys: usize) -> u64 {
    let steps = weights + (workers * standbys * standbys) as u64;
    if standbys == 0 { 0 } else { STANDBY_SEARCH_STEPS_MAX / steps }
}
