//! A slow and simple model of a shard set, against which the tests check `ShardTable`. The model
//! has no indexes: each operation visits all records.

use std::collections::BTreeMap;

use roster_registry::names::{InstanceId, Revision, ShardId};
use roster_registry::shards::{Shard, ShardTable, Worker};

use super::actions::Op;
use super::input::{Input, Member, plan};

#[derive(Clone, Debug, Default)]
pub struct Reference {
    seed: u64,
    copies: u8,
    pub epoch: Revision,
    pub workers: BTreeMap<InstanceId, Worker>,
    pub shards: BTreeMap<ShardId, Shard>,
}

impl Reference {
    pub fn new(seed: u64, copies: u8) -> Self {
        Self { seed, copies, ..Self::default() }
    }

    /// Applies one log entry.
    pub fn apply(&mut self, at: Revision, ops: &[Op]) {
        for op in ops {
            let before = self.shards.clone();
            self.apply_op(at, op);
            if self.shards != before {
                self.epoch = at;
            }
        }
    }

    fn apply_op(&mut self, at: Revision, op: &Op) {
        match op {
            Op::Up(id, worker) => {
                self.workers.insert(id.clone(), worker.clone());
                for shard in self.shards.values_mut() {
                    shard.next.take_if(|next| worker.suspect && next == id);
                }
            }
            Op::Down(id) => self.down(at, id),
            Op::Add(id) => self.shards.entry(id.clone()).or_default().deleted = false,
            Op::Del(id) => match self.shards.get_mut(id) {
                Some(shard) if shard.holder.is_some() => {
                    shard.deleted = true;
                    shard.next = None;
                }
                Some(_) => {
                    self.shards.remove(id);
                }
                None => {}
            },
            Op::Release(worker, id, fencing_token) => {
                let record = self.shards.get(id);
                if record.is_some_and(|r| {
                    r.holder.as_ref() == Some(worker) && r.fencing_token == *fencing_token
                }) {
                    self.free(at, id);
                }
            }
            Op::Force(id) => {
                if self.shards.get(id).is_some_and(|shard| shard.holder.is_some()) {
                    self.free(at, id);
                }
            }
            Op::Copies(copies) => self.copies = *copies,
            Op::Rebalance => self.rebalance(at),
        }
    }

    fn down(&mut self, at: Revision, worker: &InstanceId) {
        if self.workers.remove(worker).is_none() {
            return;
        }
        for id in self.shards.keys().cloned().collect::<Vec<_>>() {
            let shard = self.shards.get_mut(&id).expect("one of the keys");
            if shard.next.as_ref() == Some(worker) {
                shard.next = None;
            }
            if shard.holder.as_ref() == Some(worker) {
                self.free(at, &id);
            }
        }
    }

    fn free(&mut self, at: Revision, id: &ShardId) {
        let shard = self.shards.get_mut(id).expect("it is held");
        if shard.deleted {
            self.shards.remove(id);
        } else if let Some(next) = shard.next.take() {
            shard.holder = Some(next);
            shard.fencing_token = at;
        } else {
            shard.holder = None;
        }
    }

    fn rebalance(&mut self, at: Revision) {
        let target = plan(&self.input());
        for (id, shard) in self.shards.iter_mut().filter(|(_, shard)| !shard.deleted) {
            let target = target.get(id);
            if shard.holder.is_none() && target.is_some() {
                shard.holder = target.cloned();
                shard.fencing_token = at;
            } else if shard.holder.as_ref() == target {
                shard.next = None;
            } else {
                shard.next = target.cloned();
            }
        }
    }

    pub fn is_suspect(&self, worker: Option<&InstanceId>) -> bool {
        worker.is_some_and(|id| self.workers[id].suspect)
    }

    fn input(&self) -> Input {
        let stays = |shard: &Shard| shard.deleted || self.is_suspect(shard.planned());
        let shards = || self.shards.iter().filter(|(_, shard)| !stays(shard));
        let planned = |(id, shard): (&ShardId, &Shard)| {
            Some((id.clone(), shard.next.clone().or(shard.holder.clone())?))
        };
        let member = |worker: &Worker| Member { weight: worker.weight, zone: worker.zone.clone() };
        Input {
            shards: shards().map(|(id, _)| id.clone()).collect(),
            workers: self
                .workers
                .iter()
                .filter(|(_, worker)| worker.available)
                .map(|(id, worker)| (id.clone(), member(worker)))
                .collect(),
            planned: shards().filter_map(planned).collect(),
            soft: shards().filter(|(_, s)| s.next.is_some()).map(|(id, _)| id.clone()).collect(),
            copies: self.copies,
            seed: self.seed,
        }
    }

    /// Checks that `table` has the same state.
    pub fn check(&self, table: &ShardTable) {
        assert_eq!(records(table), self.shards);
        assert_eq!(table.epoch(), self.epoch);
        assert!(table.workers().eq(&self.workers));
    }
}

pub fn records(table: &ShardTable) -> BTreeMap<ShardId, Shard> {
    table.shards().map(|(id, shard)| (id.clone(), shard.clone())).collect()
}
