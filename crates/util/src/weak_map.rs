//! A map of values that concurrent tasks share, and that are freed when the last task is done.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A map whose values are freed when their last user drops them.
///
/// With a [`tokio::sync::Mutex`] as the value, this is a keyed mutex. With a
/// [`tokio::sync::Semaphore`], it is a concurrency limit per key. Their owned guards and permits
/// keep the value alive.
#[derive(Debug)]
pub struct WeakMap<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V> WeakMap<K, V> {
    /// Returns the value for `key`, if it is still in use.
    pub fn get(&self, key: &K) -> Option<Arc<V>> {
        self.0.lock().get(key).and_then(Weak::upgrade)
    }

    /// Returns the value for `key`, creating it with `make` if there is no live value. `make` is
    /// called under a lock, so it must not use `self`.
    pub fn get_or_insert_with(&self, key: K, make: impl FnOnce() -> V) -> Arc<V> {
        let mut values = self.0.lock();
        // Remove dead entries only when the map would otherwise grow, to amortize the cost.
        if values.len() == values.capacity() {
            values.retain(|_, value| is_live(value));
        }
        let entry = values.entry(key).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let value = Arc::new(make());
            *entry = Arc::downgrade(&value);
            value
        })
    }

    /// Returns the number of values that are in use. Scans the whole map.
    pub fn live_count(&self) -> usize {
        self.0.lock().values().filter(|value| is_live(value)).count()
    }
}

fn is_live<V>(value: &Weak<V>) -> bool {
    value.strong_count() > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_shared_until_its_last_user_drops_it() {
        let map = WeakMap::default();
        let first = map.get_or_insert_with("a", || 1);
        let second = map.get_or_insert_with("a", || 2);
        drop(first);
        assert_eq!(map.get(&"a").as_deref(), Some(&1));
        assert_eq!(map.live_count(), 1);
        drop(second);
        assert_eq!(map.live_count(), 0);
        assert_eq!(*map.get_or_insert_with("a", || 3), 3);
    }

    #[test]
    fn dead_entries_do_not_accumulate() {
        let map = WeakMap::default();
        for key in 0..10_000 {
            drop(map.get_or_insert_with(key, || ()));
        }
        assert!(map.0.lock().len() < 100);
    }
}
