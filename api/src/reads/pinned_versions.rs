//! Old versions of the state that are pinned in memory. Versions are pinned by pagination cursors,
//! by list requests that are waiting for a background thread, and by watches that are still sending
//! the initial state.
//!
//! An old version retains all data that has since been replaced or removed. Clients control how
//! long a version stays pinned, so the oldest versions are evicted when together they use too much
//! memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use roster_registry::names::Revision;
use roster_registry::version::Version;

use crate::state::ApiState;

/// The versions of the state that are pinned by cursors, watches and queued list requests.
pub(crate) struct PinnedVersions {
    bytes_max: u64,
    pinned: Mutex<BTreeMap<Revision, Weak<PinnedVersion>>>,
}

/// A snapshot of the state that is kept in memory for a reader. The snapshot may be dropped early
/// if all snapshots together use too much memory.
pub(crate) struct PinnedVersion {
    version: Mutex<Option<Arc<Version>>>,
    /// The size of the state in this version, in bytes.
    bytes: u64,
    /// See [`roster_registry::catalog::Catalog::freed_bytes`].
    freed_bytes: u64,
}

impl PinnedVersion {
    /// Returns the version, or `None` if it was evicted to free memory.
    pub fn get(&self) -> Option<Arc<Version>> {
        self.version.lock().clone()
    }
}

impl ApiState {
    pub(crate) fn pinned_versions(&self) -> Arc<PinnedVersions> {
        self.cache_with(|| PinnedVersions::new(self.options.accounts.limits().state_bytes))
    }
}

impl PinnedVersions {
    /// Creates an empty set. `bytes_max` limits the memory that older versions may use in addition
    /// to the newest one.
    pub fn new(bytes_max: u64) -> Self {
        Self { bytes_max, pinned: Mutex::default() }
    }

    pub fn keep(&self, version: &Arc<Version>) -> Arc<PinnedVersion> {
        let mut pinned = self.pinned.lock();
        if let Some(entry) = pinned.get(&version.revision()).and_then(Weak::upgrade) {
            return entry;
        }
        let usage = version.catalog.usage();
        let freed_bytes = version.catalog.freed_bytes();
        let bytes = usage.bytes + usage.response_bytes;
        let new =
            Arc::new(PinnedVersion { version: Some(version.clone()).into(), bytes, freed_bytes });
        pinned.insert(version.revision(), Arc::downgrade(&new));
        let mut total = 0;
        let mut freed_after = None;
        for entry in pinned.values().rev().filter_map(Weak::upgrade) {
            let next = freed_after.replace(entry.freed_bytes).unwrap_or(entry.freed_bytes);
            total += next.abs_diff(entry.freed_bytes).min(entry.bytes);
            if total > self.bytes_max {
                entry.version.lock().take();
            }
        }
        pinned
            .retain(|_, entry| entry.upgrade().is_some_and(|entry| entry.version.lock().is_some()));
        new
    }
}
