//! Lets identical reads share requests to the nodes, without making any of them stale.

use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};

use roster_util::weak_map::WeakMap;
use tokio::sync::Mutex;

/// The reads in progress, keyed by what they ask for.
pub(super) struct SharedReads<K, T>(WeakMap<K, Group<T>>);

/// A group of identical reads, which send one request at a time.
struct Group<T> {
    begun: AtomicU64,
    /// The sequence number and result of the last completed request.
    last: Mutex<Option<(u64, T)>>,
}

impl<K, T> Default for SharedReads<K, T> {
    fn default() -> Self {
        Self(WeakMap::default())
    }
}

impl<K: Eq + Hash, T: Clone> SharedReads<K, T> {
    /// Returns the result of a request that began after this call, and so reflects all writes made
    /// before it. If a request for `key` is in flight, the caller waits for it to finish. All waiting
    /// callers then share one new request, which one of them sends with `request`.
    pub async fn get<F: Future<Output = T>>(&self, key: K, request: impl FnOnce() -> F) -> T {
        let new_group = || Group { begun: AtomicU64::new(0), last: Mutex::new(None) };
        let group = self.0.get_or_insert_with(key, new_group);
        let next = group.begun.load(Ordering::Relaxed);
        let mut last = group.last.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(number, _)| *number >= next) {
            return result.clone();
        }
        let number = group.begun.fetch_add(1, Ordering::Relaxed);
        last.insert((number, request().await)).1.clone()
    }
}
