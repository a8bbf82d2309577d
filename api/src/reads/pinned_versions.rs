//! Old versions of the state, which are kept for lists that are read page by page or wait for a
//! thread, and for watches that are still sending the initial state.
//!
//! An old version keeps all that was replaced or removed since. Clients decide for how long, so the
//! oldest versions are dropped when all together take too much memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use roster_registry::names::Revision;
use roster_registry::version::Version;

use crate::state::ApiState;

/// The versions that somebody needs.
pub(crate) struct PinnedVersions {
    bytes_max: u64,
    kept: Mutex<BTreeMap<Revision, Weak<PinnedVersion>>>,
}

/// A version of the state that is kept while there is room for it.
pub(crate) struct PinnedVersion {
    version: Mutex<Option<Arc<Version>>>,
    /// The size of the state in this version.
    bytes: u64,
    /// See [`roster_registry::catalog::Catalog::freed_bytes`].
    freed_bytes: u64,
}

impl PinnedVersion {
    /// Returns the version; `None` if it was dropped to make room.
    pub fn get(&self) -> Option<Arc<Version>> {
        self.version.lock().clone()
    }
}

impl ApiState {
    pub(crate) fn pinned_versions(&self) -> Arc<PinnedVersions> {
        self.cache_with(|| PinnedVersions::new(self.options.limits.state_bytes))
    }
}

impl PinnedVersions {
    /// `bytes_max` limits the memory that the older versions need in addition to the newest one.
    pub fn new(bytes_max: u64) -> Self {
        Self { bytes_max, kept: Mutex::default() }
    }

    pub fn keep(&self, version: &Arc<Version>) -> Arc<PinnedVersion> {
        let mut kept = self.kept.lock();
        if let Some(known) = kept.get(&version.revision()).and_then(Weak::upgrade) {
            return known;
        }
        let usage = version.catalog.usage();
        let freed_bytes = version.catalog.freed_bytes();
        let bytes = usage.bytes + usage.response_bytes;
        let new =
            Arc::new(PinnedVersion { version: Some(version.clone()).into(), bytes, freed_bytes });
        kept.insert(version.revision(), Arc::downgrade(&new));
        let mut total = 0;
        let mut freed_after = None;
        for known in kept.values().rev().filter_map(Weak::upgrade) {
            let next = freed_after.replace(known.freed_bytes).unwrap_or(known.freed_bytes);
            total += next.abs_diff(known.freed_bytes).min(known.bytes);
            if total > self.bytes_max {
                known.version.lock().take();
            }
        }
        kept.retain(|_, known| known.upgrade().is_some_and(|known| known.version.lock().is_some()));
        new
    }
}
