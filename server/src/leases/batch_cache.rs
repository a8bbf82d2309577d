//! Cache for repeated heartbeat batches. A client that sends heartbeats on behalf of many instances
//! sends the same bytes each time. The leader remembers which leases a batch renewed, and the
//! revision at which it looked them up. When the same batch arrives again, the leader neither
//! parses it nor looks up its instances.
//!
//! A batch is cached only if each of its heartbeats names a session, or an instance that has a
//! session of its own. Such a heartbeat always renews the same lease, until the session ends or has
//! a registration or update. [`super::table::LeaseTable::renew_at`] detects these cases, so an
//! outdated cache entry is never used.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::Arc;

use parking_lot::Mutex;
use roster_api::heartbeat_batch::HeartbeatBatchBody;
use roster_registry::names::Revision;
use siphasher::sip128::{Hasher128, SipHasher13};

use super::position::LeasePosition;

/// Capacity of each of the cache's two [`Generations`]: the total number of leases that its batches
/// may refer to. Each reference is a [`LeasePosition`] of 4 bytes.
const POSITIONS_MAX: usize = 1 << 21;

/// Minimum size of a cached batch, in bytes. A shorter batch has at most about ten heartbeats, and
/// parsing it is as fast as a cache lookup.
const BYTES_MIN: usize = 512;

/// Cache entry for one heartbeat batch: the positions, in the leader's lease table, of the leases
/// that the batch renews.
#[derive(Debug)]
pub struct CachedBatch {
    /// Revision of the replicated state in which the batch's sessions and instances were looked up.
    pub revision: Revision,
    pub positions: Box<[LeasePosition]>,
}

/// Keyed hash of a batch. Without the key nobody can construct a collision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Digest(u128);

/// Cache of the heartbeat batches that this node has received since it became the leader.
#[derive(Debug)]
pub struct BatchCache {
    /// The random key of the hash function that computes a [`Digest`]. Its only purpose is that
    /// clients cannot construct two batches with the same digest.
    key: [u8; 16],
    generations: Mutex<Generations>,
}

/// Cached batches in two generations, as a cheap approximation of LRU. New and recently used
/// batches are in `current`. When `current` is full, it replaces `previous`, which drops the
/// batches that were not used for a whole generation.
#[derive(Debug, Default)]
struct Generations {
    current: HashMap<Digest, Arc<CachedBatch>>,
    previous: HashMap<Digest, Arc<CachedBatch>>,
    /// Total number of lease positions in the batches of `current`.
    positions: usize,
}

impl Default for BatchCache {
    fn default() -> Self {
        Self { key: random_key(), generations: Mutex::default() }
    }
}

/// Returns a random key for digests.
pub fn random_key() -> [u8; 16] {
    let random = || RandomState::new().build_hasher().finish();
    (u128::from(random()) << 64 | u128::from(random())).to_le_bytes()
}

impl BatchCache {
    /// Returns the cache key of a batch, or `None` if the batch is too short to be worth caching.
    /// `granted_at` is the revision at which the client's token last changed. It is part of the
    /// key, so that after each change the batch is parsed and checked against the token's grants
    /// again.
    pub fn digest(&self, body: &HeartbeatBatchBody, granted_at: Revision) -> Option<Digest> {
        (body.bytes.len() >= BYTES_MIN).then(|| self.digest_of(body, granted_at))
    }

    fn digest_of(&self, body: &HeartbeatBatchBody, granted_at: Revision) -> Digest {
        let mut hasher = SipHasher13::new_with_key(&self.key);
        hasher.write_u64(granted_at.0);
        body.caller.hash(&mut hasher);
        hasher.write_u8(body.encoding as u8);
        hasher.write(&body.bytes);
        Digest(hasher.finish128().as_u128())
    }

    pub fn find(&self, digest: Digest) -> Option<Arc<CachedBatch>> {
        let mut generations = self.generations.lock();
        if let Some(found) = generations.current.get(&digest) {
            return Some(found.clone());
        }
        let found = generations.previous.remove(&digest)?;
        generations.insert(digest, found.clone());
        Some(found)
    }

    pub fn remember(&self, digest: Digest, found: CachedBatch) {
        self.generations.lock().insert(digest, Arc::new(found));
    }

    pub fn forget(&self, digest: Digest) {
        self.generations.lock().remove(digest);
    }
}

impl Generations {
    fn insert(&mut self, digest: Digest, found: Arc<CachedBatch>) {
        self.remove(digest);
        if self.positions + found.positions.len() > POSITIONS_MAX {
            self.previous = std::mem::take(&mut self.current);
            self.positions = 0;
        }
        self.positions += found.positions.len();
        self.current.insert(digest, found);
    }

    fn remove(&mut self, digest: Digest) {
        if let Some(found) = self.current.remove(&digest) {
            self.positions -= found.positions.len();
        }
        self.previous.remove(&digest);
    }
}

#[cfg(test)]
mod tests {
    use roster_api::heartbeat_batch::Encoding;

    use super::*;

    fn body(text: &'static str) -> HeartbeatBatchBody {
        HeartbeatBatchBody { encoding: Encoding::Json, bytes: text.into(), caller: None }
    }

    fn found(positions: usize) -> CachedBatch {
        let positions = (0..positions).map(|_| LeasePosition::new(0, 0)).collect();
        CachedBatch { revision: Revision(1), positions }
    }

    #[test]
    fn digests_depend_on_the_bytes_the_encoding_and_the_key() {
        let batch_cache = BatchCache::default();
        let one = batch_cache.digest_of(&body("one"), Revision(0));
        assert_eq!(one, batch_cache.digest_of(&body("one"), Revision(0)));
        assert_ne!(one, batch_cache.digest_of(&body("two"), Revision(0)));
        let packed = HeartbeatBatchBody { encoding: Encoding::Msgpack, ..body("one") };
        assert_ne!(one, batch_cache.digest_of(&packed, Revision(0)));
        assert_ne!(one, BatchCache::default().digest_of(&body("one"), Revision(0)));
    }

    #[test]
    fn unused_entries_are_dropped_within_two_rotations() {
        let batch_cache = BatchCache::default();
        let (used, unused) = (
            batch_cache.digest_of(&body("used"), Revision(0)),
            batch_cache.digest_of(&body("unused"), Revision(0)),
        );
        batch_cache.remember(used, found(1));
        batch_cache.remember(unused, found(1));
        for turn in 0..3_u128 {
            // This batch is large enough to fill one of the cache's two generations by itself.
            batch_cache.remember(Digest(turn), found(POSITIONS_MAX));
            assert!(batch_cache.find(used).is_some(), "after {turn} turns");
            let generations = batch_cache.generations.lock();
            let positions =
                generations.current.values().map(|found| found.positions.len()).sum::<usize>();
            assert_eq!(generations.positions, positions);
        }
        assert!(batch_cache.find(unused).is_none());
        batch_cache.forget(used);
        assert!(batch_cache.find(used).is_none());
    }
}
