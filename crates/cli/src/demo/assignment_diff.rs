//! Counts how many shards have moved between two assignments.

use std::collections::{BTreeMap, BTreeSet};

/// A map from each shard's name to the id of the worker that holds it.
pub(super) type Holders = BTreeMap<String, String>;

/// Two assignments of shards to workers, for comparison. Shards that are only in `before` were
/// deleted and do not count as moved.
pub(super) struct AssignmentDiff<'a> {
    pub before: &'a Holders,
    pub after: &'a Holders,
}

impl AssignmentDiff<'_> {
    /// Returns the number of shards whose holder has changed.
    pub fn moved(&self) -> usize {
        let elsewhere =
            |(shard, holder): &(&String, &String)| self.before.get(*shard) != Some(*holder);
        self.after.iter().filter(elsewhere).count()
    }

    /// Returns the minimum number of shards that must move to turn the `before` assignment into a
    /// balanced one. An assignment is balanced if the workers' shard counts differ by at most one.
    /// Assumes that all workers have the same weight.
    pub fn min_moves(&self, workers: &[String]) -> usize {
        let shards = self.after.len();
        let quota = shards / workers.len().max(1);
        let extra = shards % workers.len().max(1);
        let had = workers.iter().map(|worker| {
            let stays = |(shard, holder): &(&String, &String)| {
                *holder == worker && self.after.contains_key(*shard)
            };
            self.before.iter().filter(stays).count()
        });
        let had: Vec<usize> = had.collect();
        let retained: usize = had.iter().map(|count| *count.min(&quota)).sum();
        let one_more = had.iter().filter(|count| **count > quota).count();
        shards - (retained + one_more.min(extra))
    }

    /// Returns three shard counts for `worker`: the shards that it held before, the shards that it
    /// holds now, and the shards that it has kept.
    pub fn of(&self, worker: &str) -> (usize, usize, usize) {
        let of = |holders: &Holders| -> BTreeSet<String> {
            let held = holders.iter().filter(|(_, holder)| *holder == worker);
            held.map(|(shard, _)| shard.clone()).collect()
        };
        let before = of(self.before);
        let after = of(self.after);
        (before.len(), after.len(), before.intersection(&after).count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holders(all: &[(&str, &str)]) -> Holders {
        all.iter().map(|(shard, holder)| ((*shard).into(), (*holder).into())).collect()
    }

    #[test]
    fn the_fewest_moves_are_unassigned_and_excess_shards() {
        let before = holders(&[("1", "a"), ("2", "a"), ("3", "a"), ("4", "b"), ("5", "c")]);
        let after = holders(&[("1", "a"), ("2", "a"), ("3", "b"), ("4", "b"), ("5", "a")]);
        let diff = AssignmentDiff { before: &before, after: &after };
        let workers = ["a", "b"].map(String::from);
        assert_eq!(diff.min_moves(&workers), 1, "5 must go somewhere; 3 may stay");
        assert_eq!(diff.moved(), 2);
        assert_eq!(diff.of("a"), (3, 3, 2));
    }

    #[test]
    fn deleted_shards_do_not_count_as_moved() {
        let before = holders(&[("1", "a"), ("2", "b"), ("3", "b")]);
        let after = holders(&[("1", "a"), ("2", "b")]);
        let diff = AssignmentDiff { before: &before, after: &after };
        assert_eq!((diff.moved(), diff.min_moves(&["a".into(), "b".into()])), (0, 0));
    }
}
