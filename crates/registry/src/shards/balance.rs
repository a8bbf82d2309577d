//! Plans a shard set whose shards or workers are not interchangeable, because of costs, zones, a
//! limit, pins, crashes or failures. A pure, deterministic function.
//!
//! An optimal plan would be a bin packing, so this is a heuristic:
//!
//! 1. Place the shards that have no available worker, heaviest first.
//! 2. Move shards off workers that are above the limit, and back into their own zones.
//! 3. Even out the load in each zone, and then across the zones ([`even_out`]).
//!
//! The running time grows with the number of workers and with the shards of those that give some
//! away, but not with the size of the set.

mod draft;
mod even_out;

use std::cmp::Reverse;

use super::ShardTable;
use super::plan::{PlanKey, Replanned, standby_searches};
use super::record::Cause;
use draft::{ALL_WORKERS, Draft, Item};

/// Plans a set with at least one available worker. `unplaced` has the shards that need a new worker.
pub(super) fn replan(table: &ShardTable, unplaced: &[PlanKey]) -> Replanned {
    let mut draft = Draft::new(table);
    let mut loose = Vec::from_iter(unplaced.iter().filter_map(|key| draft.item(key)));
    loose.retain(|item| !place_or_skip(&mut draft, *item));
    let (failing, loose): (Vec<_>, Vec<_>) =
        loose.into_iter().partition(|item| item.shard.failures() > 1);
    let loose = deal_out_crashed(&mut draft, loose);
    let mut left = place(&mut draft, loose);
    enforce_limit(&mut draft);
    return_to_zones(&mut draft);
    even_out::even_out(&mut draft);
    // These will probably fail again, so no other shard moves to make room for them.
    left.extend(failing.into_iter().filter(|item| !try_next_worker(&mut draft, *item)));

    // A doubtful worker is better than none, but no reason to stop a shard that runs.
    draft.grant_withheld_room();
    let unassigned = left.into_iter().filter(|item| item.shard.holder.is_none());
    place(&mut draft, unassigned.collect());
    draft.finish(unplaced)
}

/// Handles a loose shard that is in a backoff, or waits for its previous holder. Returns false for
/// all other shards.
fn place_or_skip<'a>(draft: &mut Draft<'a>, item: Item<'a>) -> bool {
    if item.shard.backoff().is_some() {
        return true;
    }
    if let Some(id) = item.shard.reserved_for() {
        if let Some(worker) = draft.worker_named(id).filter(|it| draft.workers[*it].room > 0) {
            draft.place_for_good(item, worker, Cause::WorkerReturned);
        }
        return true;
    }
    false
}

/// Places a shard that has failed repeatedly. It tries the workers in turn, because the least
/// loaded ones may be those on which shards fail. Returns false if none has room.
fn try_next_worker<'a>(draft: &mut Draft<'a>, item: Item<'a>) -> bool {
    let count = draft.workers.len();
    let first = (item.key.hash % count as u64) as usize + item.shard.failures() as usize;
    let mut in_turn = (first..first + count).map(|worker| worker % count);
    let Some(worker) = in_turn.find(|worker| draft.workers[*worker].room > 0) else { return false };
    draft.place_for_good(item, worker, draft.table.cause_of_move(item.shard));
    true
}

/// Deals out the loose shards that were in several crashes, so that the next crash tells them
/// apart. Returns the other shards.
///
/// The shards go to the workers that are least like the one that crashed. If that was new, as in a
/// bad deployment, they go to established ones. Otherwise those with the most crashes go to the
/// newest workers, which a rollout has already replaced.
fn deal_out_crashed<'a>(draft: &mut Draft<'a>, loose: Vec<Item<'a>>) -> Vec<Item<'a>> {
    let (mut crashed, mut others): (Vec<_>, Vec<_>) =
        loose.into_iter().partition(|item| item.shard.crashes() > 1);
    crashed.sort_by_key(|item| (Reverse(item.shard.crashes()), item.key));
    let mut workers = Vec::from_iter(0..draft.workers.len());
    workers.sort_by_key(|worker| draft.workers[*worker].registered_at_ms);
    let established =
        workers.partition_point(|it| !draft.table.is_new(draft.workers[*it].registered_at_ms, 0));
    // An established worker is the better test: an idle one may be broken.
    if established == 0 {
        crashed.retain(|item| !(item.shard.needs_isolation() && draft.isolate(*item)));
    }
    let Some(worst) = crashed.first().and_then(|item| item.shard.trouble.as_ref()) else {
        return others;
    };
    if !worst.was_worker_new {
        workers.reverse();
    } else if established > 1 {
        workers.truncate(established);
    }
    let mut crashed = crashed.into_iter().peekable();
    while crashed.peek().is_some() {
        workers.retain(|worker| draft.workers[*worker].room > 0);
        if workers.is_empty() {
            break;
        }
        for (worker, item) in workers.iter().zip(&mut crashed) {
            draft.place_for_good(item, *worker, draft.table.cause_of_move(item.shard));
        }
    }
    others.extend(crashed);
    others
}

/// Places loose shards, and returns those for which no worker has room.
fn place<'a>(draft: &mut Draft<'a>, mut loose: Vec<Item<'a>>) -> Vec<Item<'a>> {
    // The shards that can go anywhere come last, so that they fill the gaps.
    loose.sort_by_cached_key(|item| {
        (draft.pool_of(item.shard) == ALL_WORKERS, Reverse(item.cost), item.key)
    });
    let standbys = usize::from(draft.table.copies).saturating_sub(1);
    let weights: u64 = draft.workers.iter().map(|worker| worker.weight).sum();
    let mut searches = standby_searches(weights, draft.workers.len(), standbys);
    let ranking = (searches > 0 && !loose.is_empty()).then(|| draft.table.standby_ranking());
    let total = draft.table.total_load();
    loose.retain(|item| {
        let pool = draft.pool_of(item.shard);
        let is_fit = |worker: &usize| {
            let worker = &draft.workers[*worker];
            let share = (u128::from(total) * u128::from(worker.weight)).div_ceil(weights.into());
            let is_in_pool = pool == ALL_WORKERS || pool == worker.pool;
            is_in_pool && worker.room > 0 && u128::from(worker.load + item.cost) <= share
        };
        let standby = ranking.as_ref().filter(|_| searches > 0).and_then(|standby_ranking| {
            searches -= 1;
            standby_ranking.ranking.best(item.key.hash, None, None, standbys).find(is_fit)
        });
        let Some(worker) = standby.or_else(|| draft.best_taker_for(*item)) else { return true };
        draft.transfer(*item, None, worker, draft.table.cause_of_move(item.shard));
        false
    });
    loose
}

/// Moves the lightest shards off the workers that are above a limit that was lowered. What fits
/// nowhere else keeps running where it is.
fn enforce_limit(draft: &mut Draft<'_>) {
    let Some(limit) = draft.table.settings.max_per_worker else { return };
    for giver in 0..draft.workers.len() {
        let excess = draft.workers[giver].count.saturating_sub(limit as usize);
        if excess == 0 {
            continue;
        }
        let mut items = draft.movable(giver);
        items.sort_unstable_by_key(Item::rank);
        for item in items.into_iter().take(excess) {
            let Some(taker) = draft.best_taker_for(item) else { return };
            draft.transfer(item, Some(giver), taker, Cause::Limit);
        }
    }
}

/// Moves the shards that run outside their zone back, as far as there is room.
fn return_to_zones(draft: &mut Draft<'_>) {
    for giver in 0..draft.workers.len() {
        if !draft.has_shards_of_zones_with_room(giver) {
            continue;
        }
        let mut items = draft.movable(giver);
        items.sort_unstable_by_key(Item::rank);
        for item in items.into_iter().rev().filter(|it| it.shard.serious_trouble().is_none()) {
            let pool = draft.pool_of(item.shard);
            if pool != ALL_WORKERS
                && pool != draft.workers[giver].pool
                && let Some(taker) = draft.best_taker(pool, item.cost)
            {
                draft.transfer(item, Some(giver), taker, Cause::Zone);
            }
        }
    }
}
