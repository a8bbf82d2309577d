//! A shard set with a clock, whose workers do at once what they are told.

use std::collections::{BTreeMap, BTreeSet};

use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{
    Changed, Cost, Departure, Settings, Shard, ShardTable, Surplus, Traits, Worker,
};

use super::actions::{shard, worker};

pub struct Fleet {
    pub table: ShardTable,
    pub now_ms: u64,
    revision: u64,
    /// The shards that have gone from one worker to another, in order.
    pub moved: Vec<ShardId>,
    /// The workers that release nothing.
    pub dead: BTreeSet<InstanceId>,
}

impl Fleet {
    pub fn new(settings: Settings) -> Self {
        let mut table = ShardTable::default();
        table.set_settings(settings);
        Self { table, now_ms: 0, revision: 0, moved: Vec::new(), dead: BTreeSet::new() }
    }

    /// Creates a set whose shards have the given costs, in thousandths, on workers of weight 1.
    pub fn with_costs(settings: Settings, costs: &[u64], workers: usize) -> Self {
        let mut fleet = Self::new(settings);
        fleet.entry(|table, _| {
            for (n, cost) in costs.iter().enumerate() {
                let weight = Some(Cost::saturating(*cost));
                table.add(&shard(n), Traits { weight, ..Traits::default() });
            }
        });
        (0..workers).for_each(|n| fleet.join(n));
        fleet
    }

    /// Creates a set of equal shards that have been assigned to workers of weight 1.
    pub fn running(settings: Settings, shards: usize, workers: usize) -> Self {
        let mut fleet = Self::new(settings);
        fleet.entry(|table, _| (0..shards).for_each(|n| table.add(&shard(n), Traits::default())));
        (0..workers).for_each(|n| fleet.join(n));
        fleet.settle();
        fleet
    }

    /// Applies a change as one log entry.
    pub fn entry<T>(&mut self, change: impl FnOnce(&mut ShardTable, Revision) -> T) -> T {
        self.revision += 1;
        self.table.set_time(self.now_ms, self.now_ms);
        let result = change(&mut self.table, Revision(self.revision));
        for Changed { shard, before, now } in self.table.finish(Revision(self.revision)) {
            let [before, now] = [before, now].map(|record| record.unwrap_or_default());
            if before.fencing_token > Revision(0)
                && now.holder.is_some()
                && now.holder != before.holder
            {
                self.moved.push(shard);
            }
        }
        result
    }

    pub fn join(&mut self, n: usize) {
        self.join_as(n, Worker::default());
    }

    pub fn join_as(&mut self, n: usize, properties: Worker) {
        let properties = Worker { registered_at_ms: self.now_ms, ..properties };
        self.entry(|table, _| table.put_worker(&worker(n), properties));
    }

    pub fn leave(&mut self, n: usize, departure: Departure) {
        self.dead.remove(&worker(n));
        self.entry(|table, at| table.remove_worker(at, &worker(n), departure));
    }

    pub fn rebalance(&mut self) -> bool {
        self.entry(|table, at| table.rebalance(at, &Surplus::default()))
    }

    /// Plans, and lets the workers release what is revoked, until no plan is due. Returns the
    /// shards that have moved.
    pub fn settle(&mut self) -> Vec<ShardId> {
        let before = self.moved.len();
        while self.table.rebalance_due().is_some() || self.is_timer_due() {
            self.rebalance();
            self.release_revoked();
        }
        self.moved[before..].to_vec()
    }

    fn is_timer_due(&self) -> bool {
        self.table.next_due_ms().is_some_and(|due_ms| due_ms <= self.now_ms)
    }

    pub fn release_revoked(&mut self) {
        let revoked = self.table.shards().filter(|(_, record)| record.is_revoking());
        let revoked =
            revoked.filter(|(_, it)| it.holder.as_ref().is_some_and(|id| !self.dead.contains(id)));
        let revoked = Vec::from_iter(revoked.map(|(id, record)| (id.clone(), record.clone())));
        self.entry(|table, at| {
            for (id, Shard { holder, fencing_token, .. }) in revoked {
                table.release(at, holder.as_ref(), &id, fencing_token, None).expect("it holds it");
            }
        });
    }

    /// Lets the live workers report the incoming shards that they have had for `load_ms`.
    pub fn report_ready(&mut self, load_ms: u64) {
        let incoming = self.table.shards().filter_map(|(id, record)| {
            let (next, incoming) =
                record.incoming().filter(|(next, _)| !self.dead.contains(*next))?;
            let is_loaded = record.handover.as_ref()?.since_ms + load_ms <= self.now_ms;
            is_loaded.then(|| (id.clone(), next.clone(), incoming.fencing_token))
        });
        let incoming = Vec::from_iter(incoming);
        self.entry(|table, _| {
            for (id, next, fencing_token) in incoming {
                table.ready(&next, &id, fencing_token, 0).expect("it is the next worker");
            }
        });
    }

    /// Lets time pass, and settles whenever a timer ends.
    pub fn wait(&mut self, ms: u64) {
        let until_ms = self.now_ms + ms;
        while let Some(due_ms) = self.table.next_due_ms().filter(|due_ms| *due_ms <= until_ms) {
            self.now_ms = self.now_ms.max(due_ms);
            self.settle();
        }
        self.now_ms = until_ms;
    }

    pub fn record(&self, n: usize) -> &Shard {
        self.table.shard(&shard(n)).expect("the shard exists")
    }

    /// Returns the number of shards that each worker holds.
    pub fn held(&self) -> Vec<usize> {
        self.table.workers().map(|(id, _)| self.table.share(id).held).collect()
    }

    /// Returns the load of each worker if the shards have the given costs.
    pub fn loads(&self, costs: &[u64]) -> BTreeMap<InstanceId, u64> {
        let mut loads = BTreeMap::from_iter(self.table.workers().map(|(id, _)| (id.clone(), 0)));
        for (n, cost) in costs.iter().enumerate() {
            let holder = self.record(n).holder.as_ref().expect("the shard is assigned");
            *loads.get_mut(holder).expect("a worker") += cost;
        }
        loads
    }

    /// Returns the load of the busiest worker divided by a lower bound for any assignment: the mean
    /// load, or the heaviest shard.
    pub fn peak_to_bound(&self, costs: &[u64]) -> f64 {
        let loads = self.loads(costs);
        let mean = costs.iter().sum::<u64>() as f64 / loads.len() as f64;
        let heaviest = costs.iter().copied().max().unwrap_or(0) as f64;
        loads.into_values().max().unwrap_or(0) as f64 / mean.max(heaviest)
    }
}

/// Returns Zipf-distributed costs in thousandths, in a random order.
pub fn zipf(shards: usize, exponent: f64, random: &mut fastrand::Rng) -> Vec<u64> {
    let mut costs =
        Vec::from_iter((1..=shards).map(|rank| (1e6 / (rank as f64).powf(exponent)) as u64));
    random.shuffle(&mut costs);
    costs
}

/// Returns the number in a shard's name.
pub fn number(shard: &ShardId) -> usize {
    shard.as_str().trim_start_matches("pay/").parse().expect("a numbered shard")
}
