//! Ranks the workers for a shard by rendezvous hashing. The ranking selects the shard's standbys,
//! which are the workers that prepare to take over from the shard's owner. The highest-ranked
//! workers are selected, preferably from different zones.

use std::collections::BTreeMap;

use crate::ring::arithmetic::{mix64, token, xxh64};

/// Hashes the id of a shard or a worker.
pub(super) fn hash(seed: u64, id: &str) -> u64 {
    xxh64(id.as_bytes(), seed)
}

/// The data needed to rank one worker for a shard by rendezvous hashing.
struct Candidate {
    /// A numeric id of the worker's zone, which is faster to compare than the zone's name.
    zone: usize,
    /// The hash of the worker's first virtual node. A worker has one virtual node per unit of
    /// weight. Most workers have weight 1, so this hash is stored inline for speed. The hashes of
    /// any additional virtual nodes are stored in `tokens`.
    token: u64,
    tokens: Vec<u64>,
}

impl Candidate {
    fn score(&self, shard_hash: u64) -> u64 {
        let first = mix64(shard_hash ^ self.token);
        self.tokens.iter().fold(first, |best, token| best.max(mix64(shard_hash ^ token)))
    }
}

/// A list of workers that can be ranked for any number of shards. A worker is identified by its
/// index in the list. The caller must sort the workers by id, since the lower index wins a tie.
pub(super) struct Ranking<'a> {
    candidates: Vec<Candidate>,
    zones: BTreeMap<&'a str, usize>,
}

impl<'a> Ranking<'a> {
    /// Creates a ranking from the hash, weight and zone of each worker.
    pub(super) fn new(workers: impl Iterator<Item = (u64, u16, &'a str)>) -> Self {
        let mut zones = BTreeMap::new();
        let candidates = workers
            .map(|(hash, weight, zone)| {
                let zones_before = zones.len();
                Candidate {
                    zone: *zones.entry(zone).or_insert(zones_before),
                    token: token(hash, 0),
                    tokens: (1..u64::from(weight)).map(|copy| token(hash, copy)).collect(),
                }
            })
            .collect();
        Self { candidates, zones }
    }

    /// Returns the indexes of the `count` best workers for a shard, leaving out the shard's
    /// `owner`. Prefers workers whose zone differs from `owner_zone` and from the zones of the
    /// workers returned so far. The iterator is lazy.
    pub(super) fn best(
        &self,
        shard_hash: u64,
        owner: Option<usize>,
        owner_zone: Option<&str>,
        count: usize,
    ) -> impl Iterator<Item = usize> {
        let scores: Vec<u64> =
            self.candidates.iter().map(|candidate| candidate.score(shard_hash)).collect();
        let mut chosen: Vec<usize> = Vec::with_capacity(count);
        let mut used: Vec<usize> =
            owner_zone.and_then(|zone| self.zones.get(zone)).copied().into_iter().collect();
        std::iter::from_fn(move || {
            if chosen.len() == count {
                return None;
            }
            let zone = |worker: usize| self.candidates[worker].zone;
            let free = |worker: &usize| Some(*worker) != owner && !chosen.contains(worker);
            let next = highest(&scores, |worker| free(worker) && !used.contains(&zone(*worker)))
                .or_else(|| highest(&scores, free))?;
            used.push(zone(next));
            chosen.push(next);
            Some(next)
        })
    }
}

/// Returns the index of the highest-scoring worker that satisfies the `admits` predicate. The
/// lowest index wins a tie.
fn highest(scores: &[u64], admits: impl Fn(&usize) -> bool) -> Option<usize> {
    (0..scores.len())
        .filter(admits)
        .reduce(|best, worker| if scores[worker] > scores[best] { worker } else { best })
}
