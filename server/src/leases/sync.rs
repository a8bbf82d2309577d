//! Atomics and mutex that [`super::lease`] uses. They are imported through this module so that
//! `tests/lease_interleavings.rs` can substitute its own, and explore every interleaving of
//! threads.

pub use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering};

pub use parking_lot::Mutex;
