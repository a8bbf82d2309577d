//! Wraps [`ShardTable`] in pure functions that compute which worker gets which shard (the plan).

use std::collections::{BTreeMap, BTreeSet};

use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{Shard, ShardTable, Surplus, Worker};
use smol_str::SmolStr;

/// The input of [`plan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Input {
    pub shards: BTreeSet<ShardId>,
    /// The available workers.
    pub workers: BTreeMap<InstanceId, Member>,
    /// The worker that has each shard, or will get it. Entries with unknown workers or shards are
    /// ignored.
    pub planned: BTreeMap<ShardId, InstanceId>,
    /// The shards whose handover to their worker in `planned` is still pending. Rebalancing prefers
    /// to move these shards.
    pub soft: BTreeSet<ShardId>,
    /// The number of workers per shard: the holder, and `copies - 1` standbys that prepare to take
    /// the shard over. An unassigned shard goes to one of its standbys if that worker has capacity.
    pub copies: u8,
    pub seed: u64,
}

/// The properties of a worker that matter to [`plan`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The worker's relative share of the shards. 0 counts as 1.
    pub weight: u16,
    /// The failure domain. The empty string counts as a zone like any other.
    pub zone: SmolStr,
}

/// Computes a worker for each shard; empty if there are no workers.
pub fn plan(input: &Input) -> BTreeMap<ShardId, InstanceId> {
    if input.workers.is_empty() {
        return BTreeMap::new();
    }
    let mut table = input.table();
    // Shards in `soft` have not been handed over to their planned worker yet, so another worker
    // must hold them. Add such a worker, and make it unavailable so that rebalancing gives it no
    // shards.
    let draining: InstanceId = "draining".parse().expect("a worker id");
    table.put_worker(
        &draining,
        Worker {
            weight: 1,
            zone: "".into(),
            available: false,
            suspect: false,
            ..Worker::default()
        },
    );
    for shard in &input.shards {
        let planned = input.planned.get(shard).filter(|id| input.workers.contains_key(*id));
        let record = match planned.cloned() {
            Some(id) if input.soft.contains(shard) => {
                Shard { holder: Some(draining.clone()), next: Some(id), ..Shard::default() }
            }
            holder => Shard { holder, ..Shard::default() },
        };
        table.insert_record(shard.clone(), record);
    }
    table.rebalance(Revision(1), &Surplus::default());
    table
        .shards()
        .map(|(id, shard)| (id.clone(), shard.planned().expect("a plan").clone()))
        .collect()
}

/// Returns the workers that should prepare to take a shard over from `owner`, best first. There are
/// at most `copies - 1` of them, in as many zones as possible.
pub fn standbys(input: &Input, shard: &ShardId, owner: Option<&InstanceId>) -> Vec<InstanceId> {
    let mut table = input.table();
    table.insert_record(shard.clone(), Shard { holder: owner.cloned(), ..Shard::default() });
    table.standbys(shard)
}

impl Input {
    /// Returns a table with the workers and without shards.
    fn table(&self) -> ShardTable {
        let mut table = ShardTable::new(self.seed, self.copies);
        for (id, Member { weight, zone }) in &self.workers {
            table.put_worker(
                id,
                Worker {
                    weight: *weight,
                    zone: zone.clone(),
                    available: true,
                    suspect: false,
                    ..Worker::default()
                },
            );
        }
        table
    }
}
