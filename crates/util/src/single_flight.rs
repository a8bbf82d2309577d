//! Single-flight: concurrent callers with the same key share one operation and its result.
//!
//! A caller may join an operation that is already running, so the result may reflect the state from
//! before the call. If that is not acceptable, use a per-key mutex instead (see
//! [`WeakMap`](crate::weak_map::WeakMap)), so that callers run one at a time.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;

/// A handle to a shared operation. Await it to get a clone of the result. Dropping the last handle
/// cancels the operation.
pub type Flight<T> = Shared<BoxFuture<'static, T>>;

type WeakFlight<T> = WeakShared<BoxFuture<'static, T>>;

/// The operations in flight, at most one per key. Results are not cached: once an operation has
/// finished, the next caller starts a new one.
#[derive(Debug)]
pub struct SingleFlight<K, T> {
    flights: Mutex<BTreeMap<K, WeakFlight<T>>>,
}

impl<K, T> Default for SingleFlight<K, T> {
    fn default() -> Self {
        Self { flights: Mutex::default() }
    }
}

impl<K: Ord, T: Clone + Send + Sync + 'static> SingleFlight<K, T> {
    /// Returns the operation in flight for `key`, if there is one.
    pub fn join<Q: Ord + ?Sized>(&self, key: &Q) -> Option<Flight<T>>
    where
        K: Borrow<Q>,
    {
        self.flights.lock().get(key).and_then(unfinished)
    }

    /// Returns the operation in flight for `key`, or creates one with `start`. The flag is true if
    /// the operation is new. `start` is called under a lock, so it must not use `self`.
    pub fn join_or_start<F>(&self, key: K, start: impl FnOnce() -> F) -> (Flight<T>, bool)
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut flights = self.flights.lock();
        if let Some(flight) = flights.get(&key).and_then(unfinished) {
            return (flight, false);
        }
        flights.retain(|_, flight| unfinished(flight).is_some());
        let flight = start().boxed().shared();
        if let Some(weak) = flight.downgrade() {
            flights.insert(key, weak);
        }
        (flight, true)
    }

    /// Like [`Self::join_or_start`], but spawns a task to drive a newly started operation. The
    /// operation runs to completion even if all of its callers give up, and later callers can still
    /// join it.
    pub fn join_or_spawn<F>(&self, key: K, start: impl FnOnce() -> F) -> Flight<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let (flight, is_new) = self.join_or_start(key, start);
        if is_new {
            tokio::spawn(flight.clone());
        }
        flight
    }

    /// Returns the number of operations in flight.
    pub fn in_flight(&self) -> usize {
        self.flights.lock().values().filter_map(unfinished).count()
    }
}

/// Returns a handle to the operation, unless it has finished or was cancelled.
fn unfinished<T: Clone>(flight: &WeakFlight<T>) -> Option<Flight<T>> {
    flight.upgrade().filter(|flight| flight.peek().is_none())
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn callers_with_the_same_key_share_a_result_that_is_not_cached() {
        let flights = SingleFlight::<&str, u32>::default();
        let (first, first_is_new) = flights.join_or_start("a", || ready(1));
        let (second, second_is_new) = flights.join_or_start("a", || ready(2));
        let (other, _) = flights.join_or_start("b", || ready(3));
        assert!(first_is_new && !second_is_new);
        assert_eq!(flights.in_flight(), 2);
        assert_eq!(second.await, 1);
        assert_eq!(other.await, 3);
        // `first` still holds the finished operation.
        assert_eq!(flights.join_or_start("a", || ready(4)).0.await, 4);
        assert_eq!(first.await, 1);
    }

    #[test]
    fn dropping_the_last_handle_cancels_the_operation() {
        let flights = SingleFlight::<&str, u32>::default();
        drop(flights.join_or_start("a", pending));
        assert!(flights.join("a").is_none());
        assert_eq!(flights.in_flight(), 0);
        drop(flights.join_or_start("b", pending));
        assert!(!flights.flights.lock().contains_key("a"));
    }

    #[tokio::test]
    async fn a_spawned_operation_outlives_its_callers() {
        let flights = SingleFlight::<&str, u32>::default();
        let (sender, receiver) = oneshot::channel();
        drop(flights.join_or_spawn("a", || async { receiver.await.unwrap() }));
        tokio::task::yield_now().await;
        let joined = flights.join("a").unwrap();
        sender.send(1).unwrap();
        assert_eq!(joined.await, 1);
    }
}
