//! Provides access to past changes. The newest changes come from the in-memory watch cache, and
//! older changes come from the full history on disk.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use roster_probes::limit;
use roster_registry::events::{Change, Kind, WatchCache, WatchCacheLimits};
use roster_registry::names::Revision;
use roster_storage::history::{History, HistoryLimits};
use roster_storage::volume::Volume;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::HISTORY_PAUSE;
use super::history_writer::{self, HistoryHandle, SharedWatchCache};
use crate::raft::removal::Removal;

/// Maximum number of concurrent reads of the on-disk event history.
const HISTORY_READERS_MAX: usize = 4;

pub struct Trail {
    cache: SharedWatchCache,
    /// The on-disk event history, which serves changes that are too old for the in-memory `cache`.
    /// Unset if this node stores no history.
    history: OnceLock<HistoryHandle>,
    /// Limits concurrent reads of the on-disk event history, since each read occupies a thread.
    readers: Semaphore,
    /// Runtime on whose threads the on-disk event history is read.
    background: Handle,
    stopping: CancellationToken,
}

impl Trail {
    pub fn new(limits: WatchCacheLimits, background: Handle, stopping: CancellationToken) -> Self {
        Self {
            cache: Arc::new(Mutex::new(WatchCache::starting_after(Revision(0), limits))),
            history: OnceLock::new(),
            readers: Semaphore::new(limit!(HISTORY_READERS_MAX)),
            background,
            stopping,
        }
    }

    pub fn cache(&self) -> &Mutex<WatchCache> {
        &self.cache
    }

    /// Starts writing changes from the in-memory watch caches to disk. Each element of `trails` has
    /// its own cache, which is written to a separate event history in `dir`.
    pub fn keep_histories(
        volume: Arc<dyn Volume>,
        dir: PathBuf,
        trails: &[(&Self, HistoryLimits)],
        expects_changes: bool,
        removal: Arc<Removal>,
    ) {
        let sources = trails.iter().map(|(trail, limits)| (trail.cache.clone(), *limits)).collect();
        for ((trail, _), handle) in
            trails.iter().zip(history_writer::start(volume, dir, sources, expects_changes, removal))
        {
            // Cannot fail, since this function is called only once, at startup.
            drop(trail.history.set(handle));
        }
    }

    /// Copies all events of the given kind from `changes` into this trail's cache, and advances the
    /// cache to the revision `upto`.
    pub fn copy(&self, kind: Kind, changes: &[Arc<Change>], upto: Revision) {
        let mut cache = self.cache.lock();
        let mut has_grown = false;
        for change in changes {
            let events = change.events.iter().filter(|event| event.kind() == kind);
            let events: Vec<_> = events.cloned().collect();
            if !events.is_empty() {
                let copy = Change::new(change.at, events).requested_by(change.by.clone());
                cache.push(Arc::new(copy));
                has_grown = true;
            }
        }
        cache.advance_to(upto);
        drop(cache);
        if has_grown && let Some(history) = self.writer() {
            history.wake();
            if let Some(stored) = history.durable_upto() {
                self.cache.lock().release(stored);
            }
        }
    }

    /// Returns the history writer, or `None` if this node stores no history.
    pub fn writer(&self) -> Option<&HistoryHandle> {
        self.history.get()
    }

    /// Waits until the on-disk event history is open and returns it; `None` if there is none.
    pub async fn opened_history(&self) -> Option<Arc<History>> {
        let handle = self.history.get()?;
        while handle.is_opening() && !self.stopping.is_cancelled() {
            sleep(HISTORY_PAUSE).await;
        }
        handle.reader().filter(|history| history.check_enabled().is_ok())
    }

    /// Calls the `read` closure with the on-disk history. The closure runs on a background thread,
    /// because it blocks on disk I/O. Returns `None` if there is no history.
    pub async fn read_history<T: Send + 'static>(
        &self,
        read: impl FnOnce(&History) -> T + Send + 'static,
    ) -> Option<T> {
        let history = self.opened_history().await?;
        let _permit = self.readers.acquire().await.ok()?;
        let reading = {
            let _in_background = self.background.enter();
            roster_world::blocking(move || read(&history))
        };
        reading.await.ok()
    }
}
