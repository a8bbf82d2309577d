//! Traits for the atomic and the lock inside a [`super::lease::Lease`]. They let tests replace both
//! with types from the loom model checker, which explores every interleaving of threads.

use std::ops::DerefMut;
use std::sync::atomic::Ordering;

/// The methods of [`std::sync::atomic::AtomicU64`] that a lease needs.
pub trait Atomic {
    fn new(value: u64) -> Self;
    fn load(&self, order: Ordering) -> u64;
    fn store(&self, value: u64, order: Ordering);

    fn compare_exchange(
        &self,
        current: u64,
        new: u64,
        success: Ordering,
        failure: Ordering,
    ) -> Result<u64, u64>;

    fn try_update(
        &self,
        set_order: Ordering,
        fetch_order: Ordering,
        update: impl FnMut(u64) -> Option<u64>,
    ) -> Result<u64, u64>;
}

/// Implements [`Atomic`] for a type by delegating each trait method to the inherent method with the
/// same name.
macro_rules! impl_atomic {
    ($atomic:ty) => {
        impl Atomic for $atomic {
            fn new(value: u64) -> Self {
                Self::new(value)
            }

            fn load(&self, order: Ordering) -> u64 {
                self.load(order)
            }

            fn store(&self, value: u64, order: Ordering) {
                self.store(value, order);
            }

            fn compare_exchange(
                &self,
                current: u64,
                new: u64,
                success: Ordering,
                failure: Ordering,
            ) -> Result<u64, u64> {
                self.compare_exchange(current, new, success, failure)
            }

            fn try_update(
                &self,
                set_order: Ordering,
                fetch_order: Ordering,
                update: impl FnMut(u64) -> Option<u64>,
            ) -> Result<u64, u64> {
                self.try_update(set_order, fetch_order, update)
            }
        }
    };
}

impl_atomic!(std::sync::atomic::AtomicU64);
#[cfg(test)]
impl_atomic!(loom::sync::atomic::AtomicU64);

/// A mutex that holds a `T`.
pub trait Lock<T> {
    fn new(value: T) -> Self;
    fn lock(&self) -> impl DerefMut<Target = T>;
}

impl<T> Lock<T> for parking_lot::Mutex<T> {
    fn new(value: T) -> Self {
        Self::new(value)
    }

    fn lock(&self) -> impl DerefMut<Target = T> {
        self.lock()
    }
}

#[cfg(test)]
impl<T> Lock<T> for loom::sync::Mutex<T> {
    fn new(value: T) -> Self {
        Self::new(value)
    }

    fn lock(&self) -> impl DerefMut<Target = T> {
        self.lock().expect("nobody panicked with it")
    }
}
