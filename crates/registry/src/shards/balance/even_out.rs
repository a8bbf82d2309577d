//! Moves shards between available workers to even out their load.
//!
//! Every move interrupts a shard, so costs have a tolerance: a worker gives shards away only if it
//! is clearly above its share, and gets some only if it is far below. It then comes close enough to
//! its share that noise in the costs does not move anything again. Equal costs have no noise, so
//! each worker gets its share rounded down or up.
//!
//! Each move leaves both workers less loaded than the giver was, so no plan undoes an earlier one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::draft::{ALL_WORKERS, Draft, Item, Rank, Undo};
use crate::shards::record::Cause;
use crate::shards::{Cost, CostSource};

/// A worker above this percentage of its share gives shards away, until it is within
/// [`RELIEVED_PERCENT`].
const OVERLOADED_PERCENT: u64 = 108;
const RELIEVED_PERCENT: u64 = 103;

/// A worker below this percentage of its share gets shards, until it has [`SUPPLIED_PERCENT`].
/// Without this rule, a worker that joins many others would get nothing.
const IDLE_PERCENT: u64 = 50;
const SUPPLIED_PERCENT: u64 = 91;

/// A move aims at no less than this percentage of a share, so that a few larger shards move instead
/// of many small ones.
const STEP_PERCENT: u64 = 4;

/// A shard moves only if it costs at most this percentage of the difference between two workers.
/// A larger one would do little more than swap their places.
const GAP_PERCENT: u64 = 90;

/// An exchange must bring all workers that take part below this percentage of the giver's load.
const EXCHANGE_PERCENT: u128 = 98;

/// The number of shards, and of workers, with which one exchange is attempted.
const EXCHANGE_CHOICES: usize = 3;

/// The number of moves that a plan may spend on attempts at exchanges. It bounds the running time.
const EXCHANGE_MOVES_MAX: usize = 20_000;

/// A move can overload its taker, and changes the shares if it separates heavy shards. So the
/// workers are checked again, up to this often.
const ROUNDS_MAX: usize = 8;

pub(super) fn even_out(draft: &mut Draft<'_>) {
    let mut exchange_moves = EXCHANGE_MOVES_MAX;
    for _ in 0..ROUNDS_MAX {
        let mut has_moved = false;
        // The pool of all workers comes last, and takes no shard out of its own zone.
        for pool in (0..draft.pools.len()).rev() {
            has_moved |= Balancer::new(draft, pool, &mut exchange_moves).round();
        }
        if !has_moved {
            return;
        }
    }
}

/// The shards that a worker can give away.
#[derive(Default)]
struct Stock<'a> {
    sound: BTreeMap<Rank<'a>, Item<'a>>,
    /// The shards with recent crashes or failures. They move only if there are no others.
    troubled: BTreeMap<Rank<'a>, Item<'a>>,
}

impl<'a> Stock<'a> {
    fn offered(&self) -> &BTreeMap<Rank<'a>, Item<'a>> {
        if self.sound.is_empty() { &self.troubled } else { &self.sound }
    }

    fn set_for(&mut self, item: Item<'_>) -> &mut BTreeMap<Rank<'a>, Item<'a>> {
        if item.shard.serious_trouble().is_some() { &mut self.troubled } else { &mut self.sound }
    }

    fn heaviest(&self) -> u64 {
        self.offered().last_key_value().map_or(0, |(_, item)| item.cost)
    }

    /// Returns the shard whose cost is nearest to `wanted`, and at most `limit`.
    fn nearest(&self, wanted: u64, limit: u64) -> Option<Item<'a>> {
        let items = self.offered();
        let bound = (wanted.min(limit) + 1, None);
        let lighter = items.range(..bound).next_back().map(|(_, item)| item);
        let heavier =
            items.range(bound..).next().map(|(_, item)| item).filter(|it| it.cost <= limit);
        lighter.into_iter().chain(heavier).min_by_key(|item| item.cost.abs_diff(wanted)).copied()
    }
}

/// Evens out the load in one pool.
struct Balancer<'d, 'a> {
    draft: &'d mut Draft<'a>,
    pool: usize,
    /// True if all costs are equal.
    is_exact: bool,
    /// The load that is to be shared, and the sum of the weights that share it.
    shared_load: u64,
    shared_weight: u64,
    /// The stocks of the workers that have been looked at.
    stocks: BTreeMap<usize, Stock<'a>>,
    exchange_moves: &'d mut usize,
}

impl<'d, 'a> Balancer<'d, 'a> {
    fn new(draft: &'d mut Draft<'a>, pool: usize, exchange_moves: &'d mut usize) -> Self {
        let is_exact = draft.table.settings.cost == CostSource::Equal;
        let stocks = BTreeMap::new();
        Self { draft, pool, is_exact, shared_load: 0, shared_weight: 1, stocks, exchange_moves }
    }

    /// Relieves the overloaded workers, and supplies the idle ones. Returns true if a shard moved.
    fn round(mut self) -> bool {
        self.compute_shares();
        let mut members = self.draft.pools[self.pool].members.clone();
        members.sort_by_key(|worker| Reverse(self.draft.workers[*worker].fill()));
        let mut idle = members.clone();
        idle.retain(|worker| self.load(*worker) < self.lower_bound(*worker, IDLE_PERCENT));
        // The largest come first: a shard that does not fit there fits on none of the others.
        idle.sort_by_key(|worker| {
            (Reverse(self.draft.workers[*worker].weight), self.load(*worker))
        });

        let mut has_moved = false;
        for &giver in &members {
            if self.load(giver) > self.upper_bound(giver, OVERLOADED_PERCENT) {
                has_moved |= self.relieve(giver);
            }
        }
        if !idle.is_empty() {
            let mut givers =
                members.iter().map(|it| (self.draft.workers[*it].fill(), *it)).collect();
            for taker in idle {
                has_moved |= self.supply(taker, &mut givers);
            }
        }
        has_moved
    }

    /// Computes the load that the workers share. It leaves out the workers that cannot have their
    /// share: those with more than that which no move would help, and those with less but no room.
    fn compute_shares(&mut self) {
        let mut sharing = self.draft.pools[self.pool].members.clone();
        self.shared_load = sharing.iter().map(|worker| self.load(*worker)).sum();
        self.shared_weight = sharing.iter().map(|it| self.draft.workers[*it].weight).sum();
        for _ in 0..ROUNDS_MAX {
            let mut load = self.shared_load;
            let mut weight = self.shared_weight;
            sharing.retain(|worker| {
                let Some(own) = self.load_outside_share(*worker) else { return true };
                load -= own;
                weight -= self.draft.workers[*worker].weight;
                false
            });
            if weight == self.shared_weight || weight == 0 {
                return;
            }
            self.shared_load = load;
            self.shared_weight = weight;
        }
    }

    /// Returns the load that a worker will have instead of its share, if it cannot have that.
    fn load_outside_share(&mut self, worker: usize) -> Option<u64> {
        let load = self.load(worker);
        if load <= self.upper_bound(worker, RELIEVED_PERCENT) {
            let is_full = self.draft.workers[worker].room == 0;
            return (is_full && load < self.share(worker, 100)).then_some(load);
        }
        let is_across_zones = self.pool == ALL_WORKERS;
        let mut least = if is_across_zones { self.draft.workers[worker].zone_load } else { 0 };
        if !self.is_exact && least < load {
            least = least.max(self.stock(worker).heaviest());
        }
        (least > self.share(worker, 100)).then_some(least)
    }

    /// Moves shards from an overloaded worker to the least loaded ones.
    fn relieve(&mut self, giver: usize) -> bool {
        let mut has_moved = false;
        while self.load(giver) > self.upper_bound(giver, RELIEVED_PERCENT) {
            let found = self.takers().into_iter().find_map(|to| Some((self.pick(giver, to)?, to)));
            if let Some((item, taker)) = found {
                self.transfer(item, giver, taker);
            } else if self.is_exact
                || self.load(giver) <= self.upper_bound(giver, OVERLOADED_PERCENT)
                || !self.exchange(giver)
            {
                break;
            }
            has_moved = true;
        }
        has_moved
    }

    /// Moves shards from the most loaded workers to an idle one. `givers` has the workers that may
    /// still have a shard to spare, by their fill.
    fn supply(&mut self, taker: usize, givers: &mut BTreeSet<(u128, usize)>) -> bool {
        let mut has_moved = false;
        while self.draft.workers[taker].room > 0
            && self.load(taker) < self.lower_bound(taker, SUPPLIED_PERCENT)
            && let Some((_, giver)) = givers.pop_last()
        {
            if let Some(item) = self.pick(giver, taker) {
                self.transfer(item, giver, taker);
                givers.insert((self.draft.workers[giver].fill(), giver));
                has_moved = true;
            }
        }
        has_moved
    }

    /// Chooses the shard that brings two workers closest to their shares, if any helps.
    fn pick(&mut self, giver: usize, taker: usize) -> Option<Item<'a>> {
        let gap = self.headroom(taker, self.draft.workers[giver].fill());
        let limit = if self.is_exact { gap } else { percent_of(gap, GAP_PERCENT) };
        let zone_load =
            if self.pool == ALL_WORKERS { self.draft.workers[giver].zone_load } else { 0 };
        if limit == 0 || zone_load == self.load(giver) {
            return None;
        }
        let excess = self.load(giver).saturating_sub(self.share(giver, 100));
        let deficit = self.share(taker, 100).saturating_sub(self.load(taker));
        let step = self.share(giver, STEP_PERCENT).min(self.share(taker, STEP_PERCENT));
        let wanted = if self.is_exact { Cost::UNIT } else { excess.min(deficit).max(step) };
        self.stock(giver).nearest(wanted, limit)
    }

    /// Relieves a worker whose shards are all too heavy for the others: one of them goes to a
    /// worker that passes lighter shards on. Changes nothing and returns false if none works out.
    fn exchange(&mut self, giver: usize) -> bool {
        let goal = self.draft.workers[giver].fill() * EXCHANGE_PERCENT / 100;
        let load = self.load(giver);
        let enough = load - percent_of(load, EXCHANGE_PERCENT as u64);
        let Some(largest) = self.draft.least_loaded(self.pool).last() else { return false };
        let limit = self.load_below(largest, goal);
        let items = self.stock(giver).offered().range((enough, None)..).map(|(_, item)| *item);
        let items = Vec::from_iter(items.take_while(|it| it.cost <= limit).take(EXCHANGE_CHOICES));
        if items.is_empty() || *self.exchange_moves == 0 {
            return false;
        }
        // The workers with the most shards have the lightest ones.
        let mut others = self.draft.pools[self.pool].members.clone();
        *self.exchange_moves = self.exchange_moves.saturating_sub(others.len() / 64);
        others.retain(|other| *other != giver && self.draft.workers[*other].room > 0);
        others.sort_by_key(|other| (Reverse(self.draft.workers[*other].count), self.load(*other)));
        others.truncate(EXCHANGE_CHOICES);
        others.extend(self.takers().into_iter().filter(|other| *other != giver).take(1));
        let mut attempts = items.iter().flat_map(|item| others.iter().map(|other| (*item, *other)));
        attempts.any(|(item, other)| self.try_exchange(item, giver, other, goal))
    }

    /// Moves `item` to `other`, and shards of `other` elsewhere until its fill is below `goal`.
    fn try_exchange(&mut self, item: Item<'a>, giver: usize, other: usize, goal: u128) -> bool {
        let mut done = vec![(item, giver, other, self.transfer(item, giver, other))];
        while self.draft.workers[other].fill() >= goal {
            *self.exchange_moves = self.exchange_moves.saturating_sub(1);
            let excess = self.load(other).saturating_sub(self.share(other, 100));
            let found = self.takers().into_iter().filter(|it| *it != other).find_map(|taker| {
                let limit = self.headroom(taker, goal).min(item.cost - 1);
                let deficit = self.share(taker, 100).saturating_sub(self.load(taker));
                let wanted = excess.min(deficit).max(self.share(taker, STEP_PERCENT));
                Some((self.stock(other).nearest(wanted, limit)?, taker))
            });
            let Some((lighter, taker)) = found.filter(|_| *self.exchange_moves > 0) else {
                for (item, from, to, undo) in done.into_iter().rev() {
                    self.draft.undo(undo);
                    self.restock(Item { is_in_transit: true, ..item }, to, item, from);
                }
                return false;
            };
            done.push((lighter, other, taker, self.transfer(lighter, other, taker)));
        }
        true
    }

    /// Returns the least loaded worker of each weight that has room, the least filled first.
    fn takers(&self) -> Vec<usize> {
        let mut takers = Vec::from_iter(self.draft.least_loaded(self.pool));
        takers.sort_by_key(|taker| self.draft.workers[*taker].fill());
        takers
    }

    fn transfer(&mut self, item: Item<'a>, giver: usize, taker: usize) -> Undo<'a> {
        self.restock(item, giver, Item { is_in_transit: true, ..item }, taker);
        self.draft.transfer(item, Some(giver), taker, Cause::Balance)
    }

    /// Updates the stocks for a shard that was `before` on one worker, and is `after` on another.
    fn restock(&mut self, before: Item<'a>, from: usize, after: Item<'a>, to: usize) {
        if let Some(stock) = self.stocks.get_mut(&from) {
            stock.set_for(before).remove(&before.rank());
        }
        if may_move(self.draft, self.pool, after, to)
            && let Some(stock) = self.stocks.get_mut(&to)
        {
            stock.set_for(after).insert(after.rank(), after);
        }
    }

    fn stock(&mut self, worker: usize) -> &Stock<'a> {
        self.stocks.entry(worker).or_insert_with(|| {
            let items = self.draft.movable(worker).into_iter();
            let items = items.filter(|item| may_move(self.draft, self.pool, *item, worker));
            let (troubled, sound): (Vec<_>, Vec<_>) = items
                .map(|item| (item.rank(), item))
                .partition(|(_, item)| item.shard.serious_trouble().is_some());
            Stock { sound: BTreeMap::from_iter(sound), troubled: BTreeMap::from_iter(troubled) }
        })
    }

    fn load(&self, worker: usize) -> u64 {
        self.draft.workers[worker].load
    }

    /// Returns the highest cost that a worker can take while its fill stays below `fill`.
    fn headroom(&self, worker: usize, fill: u128) -> u64 {
        self.load_below(worker, fill).saturating_sub(self.load(worker))
    }

    /// Returns the highest load at which a worker's fill is below `fill`.
    fn load_below(&self, worker: usize, fill: u128) -> u64 {
        let load = (fill * u128::from(self.draft.workers[worker].weight)).saturating_sub(1) >> 32;
        u64::try_from(load).unwrap_or(u64::MAX)
    }

    /// Returns a percentage of a worker's share of the load.
    fn share(&self, worker: usize, percent: u64) -> u64 {
        let weight = u128::from(self.draft.workers[worker].weight * percent);
        let share = u128::from(self.shared_load) * weight / u128::from(self.shared_weight * 100);
        u64::try_from(share).unwrap_or(u64::MAX)
    }

    /// Like [`Self::share`], but with equal costs, returns the share rounded up to whole shards.
    fn upper_bound(&self, worker: usize, percent: u64) -> u64 {
        if self.is_exact {
            return self.share(worker, 100).next_multiple_of(Cost::UNIT);
        }
        self.share(worker, percent)
    }

    /// Like [`Self::share`], but with equal costs, returns the share rounded down to whole shards.
    fn lower_bound(&self, worker: usize, percent: u64) -> u64 {
        if self.is_exact {
            return self.share(worker, 100) / Cost::UNIT * Cost::UNIT;
        }
        self.share(worker, percent)
    }
}

/// Returns true unless the move would take a shard out of its own zone.
fn may_move(draft: &Draft<'_>, pool: usize, item: Item<'_>, worker: usize) -> bool {
    pool != ALL_WORKERS || !draft.is_at_home(item.shard, worker)
}

fn percent_of(number: u64, percent: u64) -> u64 {
    (u128::from(number) * u128::from(percent) / 100) as u64
}
