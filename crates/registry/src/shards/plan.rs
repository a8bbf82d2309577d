//! Decides which worker should have each shard. Each worker gets its share by weight, rounded down
//! or up, with as few moves as possible. A pure, deterministic function.

use imbl::OrdSet;

use super::ranking::{Ranking, hash};
use crate::limits::STANDBY_SEARCH_STEPS_MAX;
use crate::names::{InstanceId, ShardId};

/// A set with fewer shards per worker than this is small: its shards move to even out the loads over
/// all sets of its workers. In a larger one, one shard makes too little difference.
const SMALL_BELOW: usize = 10;

/// The sort key of a shard in the order of planning: the hash of its id, then the id.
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

/// A worker that may get shards, with the shards that it will have once pending handovers are done.
pub(super) struct Candidate<'a> {
    pub(super) id: &'a InstanceId,
    weight: u16,
    zone: &'a str,
    hash: u64,
    /// Shards that the worker holds and may keep.
    pub(super) retained: OrdSet<PlanKey>,
    /// Shards that the worker should get, but does not hold yet.
    pub(super) incoming: OrdSet<PlanKey>,
    /// The worker's [`Surplus`](super::Surplus) in its other sets.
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
    /// The shards that get another worker, or their first one.
    pub(super) placed: Vec<(PlanKey, InstanceId)>,
    /// The number of shards in `placed` that are taken from an available worker only to even out
    /// the load.
    pub(super) voluntary: usize,
    /// The lowest `voluntary` that any equally balanced plan could achieve.
    pub(super) fewest: usize,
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
    let mut room = Vec::with_capacity(workers.len());
    for (worker, share) in workers.iter().zip(&shares.loads) {
        room.push(share - keep(worker, *share, &mut unplaced));
    }
    let voluntary = unplaced.len() - unplaced_before;
    unplaced.sort_unstable();
    let placed = place(workers, unplaced, room, copies);
    Replanned { placed, voluntary, fewest: planned - shares.kept_at_most }
}

/// The number of shards that each worker gets.
struct Shares {
    /// The number of shards of each worker, in the order of workers. The sum is the number of all
    /// shards.
    loads: Vec<usize>,
    /// The maximum number of shards that any balanced plan could leave where they are. A plan is
    /// balanced if each worker gets its exact share, rounded down or up.
    kept_at_most: usize,
}

/// Computes the number of shards for each worker. Rounds each exact share down, then hands out the
/// remaining shards, at most one per worker. Workers that would otherwise have to give up a shard
/// come first; ties go to the largest remainder less the surplus in other sets, then to the lowest
/// id. In a small set, keeping a shard counts only as much as a surplus of one shard.
fn shares(shards: usize, workers: &[Candidate<'_>]) -> Shares {
    let weights: u64 = workers.iter().map(|worker| u64::from(worker.weight)).sum();
    let exact = |worker: &Candidate<'_>| shards as u64 * u64::from(worker.weight);
    let mut loads: Vec<usize> =
        workers.iter().map(|worker| (exact(worker) / weights) as usize).collect();
    let kept: usize =
        workers.iter().zip(&loads).map(|(worker, quota)| worker.planned().min(*quota)).sum();

    // The workers whose share can be rounded up, sorted below by their priority for an extra shard.
    // The sort is stable, so workers of equal priority stay in the order of their ids.
    let remainder = |n: usize| (exact(&workers[n]) % weights) as i64;
    let mut rounded = Vec::from_iter((0..workers.len()).filter(|n| remainder(*n) > 0));
    let saves = |n: usize| workers[n].planned() > loads[n];
    let is_small = shards < SMALL_BELOW * workers.len();
    rounded.sort_by_cached_key(|&n| {
        let kept = if saves(n) { weights as i64 } else { 0 };
        (is_small || !saves(n), workers[n].surplus - remainder(n) - kept, saves(n))
    });
    let extra = shards - loads.iter().sum::<usize>();
    let saving = rounded.iter().filter(|n| saves(**n)).count();
    for n in rounded.into_iter().take(extra) {
        loads[n] += 1;
    }
    Shares { loads, kept_at_most: kept + saving.min(extra) }
}

/// Lets a worker keep up to `share` shards: first those that it holds, then those that it is about
/// to get. Adds its other shards to `unplaced`, and returns the number kept.
fn keep(worker: &Candidate<'_>, share: usize, unplaced: &mut Vec<PlanKey>) -> usize {
    let retained = worker.retained.len().min(share);
    let incoming = worker.incoming.len().min(share - retained);
    unplaced.extend(worker.retained.iter().rev().take(worker.retained.len() - retained).cloned());
    unplaced.extend(worker.incoming.iter().rev().take(worker.incoming.len() - incoming).cloned());
    retained + incoming
}

/// Assigns the `unplaced` shards, in order. `room` is the number of shards that each worker can
/// still take. A shard goes to one of its standbys (workers that are prepared to take it over) if
/// possible. The remaining shards fill up the workers in the order of their ids. If there are very
/// many shards, standbys are searched only for the first ones, see [`STANDBY_SEARCH_STEPS_MAX`].
fn place(
    workers: &[Candidate<'_>],
    unplaced: Vec<PlanKey>,
    mut room: Vec<usize>,
    copies: u8,
) -> Vec<(PlanKey, InstanceId)> {
    let mut placed = Vec::with_capacity(unplaced.len());
    let unplaced = if copies > 1 && !unplaced.is_empty() {
        let standbys = usize::from(copies) - 1;
        let weights: u64 = workers.iter().map(|worker| u64::from(worker.weight)).sum();
        let ranked =
            STANDBY_SEARCH_STEPS_MAX / (weights + (workers.len() * standbys * standbys) as u64);
        let ranking = ranking(if ranked == 0 { &[] } else { workers });
        let mut unplaced = unplaced.into_iter();
        let mut left = Vec::new();
        for key in unplaced.by_ref().take(ranked as usize) {
            let mut preferred = ranking.best(key.hash, None, None, standbys);
            match preferred.find(|n| room[*n] > 0) {
                Some(n) => {
                    room[n] -= 1;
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
    let free =
        workers.iter().zip(room).flat_map(|(worker, room)| std::iter::repeat_n(worker.id, room));
    placed.extend(unplaced.into_iter().zip(free.cloned()));
    placed
}
