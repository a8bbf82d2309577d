//! A plan in the making: the available workers with their loads, and the moves chosen so far.

use std::collections::{BTreeMap, BTreeSet};

use crate::names::InstanceId;
use crate::shards::plan::{Placement, PlanKey, Replanned};
use crate::shards::record::Cause;
use crate::shards::{Shard, ShardTable, weight};

/// The index of the pool that has all workers. With zone affinity, each zone has a pool, too.
pub(super) const ALL_WORKERS: usize = 0;

/// A shard with its cost.
#[derive(Clone, Copy)]
pub(super) struct Item<'a> {
    pub cost: u64,
    pub key: &'a PlanKey,
    pub shard: &'a Shard,
    /// True if the shard is planned for a worker that does not hold it yet, so that moving it on
    /// interrupts nothing more.
    pub is_in_transit: bool,
}

/// Orders shards by cost. Of two with equal costs, the one to move first is greater. `None` sorts
/// before all shards of a cost.
pub(super) type Rank<'a> = (u64, Option<(bool, &'a PlanKey)>);

impl<'a> Item<'a> {
    pub fn rank(&self) -> Rank<'a> {
        (self.cost, Some((self.is_in_transit, self.key)))
    }
}

/// An available worker. Its shards are counted as if all moves had completed.
pub(super) struct Candidate<'a> {
    id: &'a InstanceId,
    pub weight: u64,
    pub registered_at_ms: u64,
    /// The pool of the worker's zone, or [`ALL_WORKERS`] if its zone does not matter.
    pub pool: usize,
    pub load: u64,
    /// The part of `load` that belongs to the worker's zone.
    pub zone_load: u64,
    pub count: usize,
    /// The number of further shards that the worker may get. A shard that it gives away makes room
    /// only once it is released.
    pub room: usize,
    /// The room that a worker has under the limit, but does not get because it has failed, or
    /// runs a shard in isolation.
    withheld_room: usize,
    /// The shards that this plan has moved to the worker. Some may have moved on.
    arrived: Vec<&'a PlanKey>,
}

impl Candidate<'_> {
    /// Returns the load per unit of weight, scaled so that rounding does not matter.
    pub fn fill(&self) -> u128 {
        self.fill_with(0)
    }

    /// Returns the [fill](Self::fill) after adding a shard of the given cost.
    pub fn fill_with(&self, cost: u64) -> u128 {
        (u128::from(self.load + cost) << 32) / u128::from(self.weight)
    }
}

/// Workers among which shards are balanced.
#[derive(Default)]
pub(super) struct Pool {
    pub members: Vec<usize>,
    /// The members that have room, by weight and then by load.
    takers: BTreeMap<u64, BTreeSet<(u64, usize)>>,
}

#[derive(Clone, Copy)]
struct Move {
    to: usize,
    cause: Cause,
    /// True if this plan must not move the shard on.
    is_final: bool,
}

/// What [`Draft::undo`] needs to take a move back.
pub(super) struct Undo<'a> {
    item: Item<'a>,
    from: Option<usize>,
    to: usize,
    replaced: Option<Move>,
}

/// Workers are identified by their index in `workers`, which is sorted by id.
pub(super) struct Draft<'a> {
    pub table: &'a ShardTable,
    pub workers: Vec<Candidate<'a>>,
    pub pools: Vec<Pool>,
    zones: BTreeMap<&'a str, usize>,
    default_cost: u64,
    moves: BTreeMap<&'a PlanKey, Move>,
}

impl<'a> Draft<'a> {
    pub fn new(table: &'a ShardTable) -> Self {
        let mut draft = Self {
            table,
            workers: Vec::new(),
            pools: vec![Pool::default()],
            zones: BTreeMap::new(),
            default_cost: table.default_cost(),
            moves: BTreeMap::new(),
        };
        for (index, (id, worker)) in table.available_workers().enumerate() {
            let mut pool = ALL_WORKERS;
            let mut zone_load = 0;
            if table.settings.zone_affinity && !worker.zone.is_empty() {
                pool = *draft.zones.entry(&worker.zone).or_insert(draft.pools.len());
                draft.pools.resize_with(draft.pools.len().max(pool + 1), Pool::default);
                draft.pools[pool].members.push(index);
                let own = table.index.worker_shards(id).and_then(|it| it.planned.get(&worker.zone));
                zone_load = own.map_or(0, |costs| costs.sum(draft.default_cost));
            }
            draft.pools[ALL_WORKERS].members.push(index);
            let count = table.load(id);
            let room = table.room(id);
            let granted = match table.failure_of(id) {
                Some(failure) => failure.trial_shards.unwrap_or(0).saturating_sub(count).min(room),
                None if count == 1
                    && draft.keys_of(id).all(|key| table.shards[key].needs_isolation()) =>
                {
                    0
                }
                None => room,
            };
            draft.workers.push(Candidate {
                id,
                weight: weight(worker),
                registered_at_ms: worker.registered_at_ms,
                pool,
                load: table.planned_load(id),
                zone_load,
                count,
                room: 0,
                withheld_room: room - granted,
                arrived: Vec::new(),
            });
            draft.update(index, |worker| worker.room = granted);
        }
        draft
    }

    /// Returns the keys of the shards that a worker had or was to get before this plan.
    fn keys_of(&self, id: &InstanceId) -> impl Iterator<Item = &'a PlanKey> + use<'a> {
        let own = self.table.index.worker_shards(id).into_iter();
        own.flat_map(|own| own.retained.iter().chain(&own.incoming))
    }

    pub fn item(&self, key: &PlanKey) -> Option<Item<'a>> {
        let (key, shard) = self.table.shards.get_key_value(key)?;
        let cost = shard.cost.map_or(self.default_cost, |cost| cost.thousandths());
        let is_in_transit = shard.next.is_some() || self.moves.contains_key(key);
        Some(Item { cost, key, shard, is_in_transit })
    }

    pub fn worker_named(&self, id: &InstanceId) -> Option<usize> {
        self.workers.binary_search_by(|worker| worker.id.cmp(id)).ok()
    }

    /// Returns the pool of the shard's zone, or [`ALL_WORKERS`] if no worker is in that zone.
    pub fn pool_of(&self, shard: &Shard) -> usize {
        self.zones.get(shard.zone.as_str()).copied().unwrap_or(ALL_WORKERS)
    }

    /// Returns true if the shard belongs to the zone of the worker.
    pub fn is_at_home(&self, shard: &Shard, worker: usize) -> bool {
        let pool = self.workers[worker].pool;
        pool != ALL_WORKERS && pool == self.pool_of(shard)
    }

    /// Returns true if a worker has shards of other zones in which some worker has room.
    pub fn has_shards_of_zones_with_room(&self, worker: usize) -> bool {
        let Candidate { id, pool: own, .. } = &self.workers[worker];
        let zones = self.table.index.worker_shards(id).into_iter().flat_map(|it| it.planned.keys());
        let mut pools = zones.filter_map(|zone| self.zones.get(zone.as_str()));
        pools.any(|pool| pool != own && self.least_loaded(*pool).next().is_some())
    }

    /// Returns the least loaded worker of each weight that has room.
    pub fn least_loaded(&self, pool: usize) -> impl Iterator<Item = usize> {
        self.pools[pool].takers.values().filter_map(|takers| Some(takers.first()?.1))
    }

    /// Returns the worker with room that is least loaded after taking a shard of the given cost.
    pub fn best_taker(&self, pool: usize, cost: u64) -> Option<usize> {
        self.least_loaded(pool).min_by_key(|worker| self.workers[*worker].fill_with(cost))
    }

    /// Returns the best worker in the shard's zone, or else anywhere.
    pub fn best_taker_for(&self, item: Item<'_>) -> Option<usize> {
        let in_zone = self.best_taker(self.pool_of(item.shard), item.cost);
        in_zone.or_else(|| self.best_taker(ALL_WORKERS, item.cost))
    }

    /// Returns the shards that the plan may take from a worker, in no particular order.
    pub fn movable(&self, worker: usize) -> Vec<Item<'a>> {
        let Candidate { id, arrived, .. } = &self.workers[worker];
        let stayed = self.keys_of(id).filter(|key| !self.moves.contains_key(key));
        let is_here = |key: &&PlanKey| {
            self.moves.get(key).is_some_and(|moved| moved.to == worker && !moved.is_final)
        };
        let arrived = BTreeSet::from_iter(arrived.iter().copied().filter(is_here));
        let is_fixed = |item: &Item<'_>| {
            let is_on_trial = item.shard.trouble.as_ref().is_some_and(|it| it.is_singled_out);
            item.shard.is_pinned || is_on_trial || item.shard.backoff().is_some()
        };
        stayed.chain(arrived).filter_map(|key| self.item(key)).filter(|it| !is_fixed(it)).collect()
    }

    /// Moves a shard to the worker `to`, which must have room. `from` is `None` for a loose shard.
    pub fn transfer(
        &mut self,
        item: Item<'a>,
        from: Option<usize>,
        to: usize,
        cause: Cause,
    ) -> Undo<'a> {
        if let Some(from) = from {
            self.unload(item, from);
        }
        self.load(item, to);
        self.update(to, |worker| {
            worker.room -= 1;
            worker.arrived.push(item.key);
        });
        // A shard that is moved twice moves for the first reason.
        let cause = self.moves.get(item.key).map_or(cause, |earlier| earlier.cause);
        let replaced = self.moves.insert(item.key, Move { to, cause, is_final: false });
        Undo { item, from, to, replaced }
    }

    /// Places a loose shard on a worker with room, where the rest of this plan leaves it.
    pub fn place_for_good(&mut self, item: Item<'a>, to: usize, cause: Cause) {
        self.transfer(item, None, to, cause);
        self.moves.insert(item.key, Move { to, cause, is_final: true });
    }

    /// Gives a loose shard a worker of its own. Returns false if all workers have shards.
    pub fn isolate(&mut self, item: Item<'a>) -> bool {
        let idle = self.least_loaded(ALL_WORKERS).find(|worker| self.workers[*worker].count == 0);
        let Some(idle) = idle else { return false };
        self.place_for_good(item, idle, self.table.cause_of_move(item.shard));
        self.update(idle, |worker| worker.withheld_room += std::mem::take(&mut worker.room));
        true
    }

    /// Takes back the last move that has not been taken back yet.
    pub fn undo(&mut self, Undo { item, from, to, replaced }: Undo<'a>) {
        self.unload(item, to);
        self.update(to, |worker| {
            worker.room += 1;
            worker.arrived.pop();
        });
        if let Some(from) = from {
            self.load(item, from);
        }
        match replaced {
            Some(earlier) => self.moves.insert(item.key, earlier),
            None => self.moves.remove(item.key),
        };
    }

    /// Lets all workers take shards up to the limit.
    pub fn grant_withheld_room(&mut self) {
        for index in 0..self.workers.len() {
            if self.workers[index].withheld_room > 0 {
                self.update(index, |it| it.room += std::mem::take(&mut it.withheld_room));
            }
        }
    }

    /// Returns the plan. Of the `unplaced` shards that have got no worker, those with a holder stay
    /// with it.
    pub fn finish(self, unplaced: &[PlanKey]) -> Replanned {
        let mut placed = Vec::new();
        let mut voluntary = 0;
        for (key, moved) in &self.moves {
            let target = self.workers[moved.to].id;
            let planned = self.table.shards.get(*key).and_then(Shard::planned);
            if planned != Some(target) {
                voluntary += usize::from(planned.is_some_and(|it| self.worker_named(it).is_some()));
                let key = PlanKey::clone(key);
                placed.push(Placement { key, target: target.clone(), cause: Some(moved.cause) });
            }
        }
        for key in unplaced.iter().filter(|key| !self.moves.contains_key(key)) {
            if let Some(holder) = self.table.shards.get(key).and_then(|it| it.holder.clone()) {
                placed.push(Placement { key: key.clone(), target: holder, cause: None });
            }
        }
        Replanned { placed, voluntary, fewest: 0 }
    }

    fn load(&mut self, item: Item<'_>, worker: usize) {
        let in_zone = if self.is_at_home(item.shard, worker) { item.cost } else { 0 };
        self.update(worker, |worker| {
            worker.load += item.cost;
            worker.zone_load += in_zone;
            worker.count += 1;
        });
    }

    fn unload(&mut self, item: Item<'_>, worker: usize) {
        let in_zone = if self.is_at_home(item.shard, worker) { item.cost } else { 0 };
        self.update(worker, |worker| {
            worker.load -= item.cost;
            worker.zone_load -= in_zone;
            worker.count -= 1;
        });
    }

    /// Changes a worker, and keeps its place among the takers of its pools current.
    fn update(&mut self, index: usize, change: impl FnOnce(&mut Candidate<'a>)) {
        let worker = &mut self.workers[index];
        let before = worker.load;
        change(worker);
        let zone_pool = Some(worker.pool).filter(|pool| *pool != ALL_WORKERS);
        for pool in zone_pool.into_iter().chain([ALL_WORKERS]) {
            let takers = self.pools[pool].takers.entry(worker.weight).or_default();
            takers.remove(&(before, index));
            if worker.room > 0 {
                takers.insert((worker.load, index));
            }
        }
    }
}
