//! A cursor over past changes, used by both watches and history queries. Recent changes come from
//! the watch cache, and older ones from the history on disk.

use std::sync::Arc;

use roster_probes::{limit, sometimes};
use roster_registry::events::{Change, EventFilter, Kind};
use roster_registry::names::Revision;
use roster_storage::history::{Gap, GapReason, History};
use tokio::time::sleep;

use super::HISTORY_PAUSE;
use super::trail::Trail;

/// Maximum number of changes that one read takes from the watch cache, so that the cache's lock is
/// held only briefly.
pub const STEP: usize = 256;

/// A cursor for reading the sequence of past changes ([`Trail`]), either forwards or backwards.
#[derive(Clone)]
pub struct Cursor {
    /// The revision directly before the cursor. A forward read starts at the next revision.
    pub position: Revision,
    /// Selects the changes that reads return.
    pub interest: Arc<EventFilter>,
    /// Batch size for reads from disk: a read stops after this many changes or events.
    pub count: usize,
}

/// The result of one read from a [`Cursor`]. A cursor never silently skips a missing change
/// (invariant S10).
#[derive(Debug, PartialEq)]
pub enum Step {
    /// The matching changes, in the order in which they were read. The list may be empty even if
    /// more changes follow.
    Changes(Vec<Arc<Change>>),
    /// The next changes cannot be read yet. They have been dropped from the in-memory cache, but
    /// are still being written to the history on disk. The caller can retry without a delay,
    /// because the read itself waits briefly before returning this value.
    NotYet,
    /// The next changes are not available on this node. A reader that is allowed to skip them can
    /// continue at `continue_at`.
    Missing { continue_at: Revision },
}

impl Cursor {
    /// Reads the changes that follow the cursor's current position, oldest first.
    pub async fn forwards(&mut self, trail: &Trail) -> Step {
        let cached = trail.cache().lock().after(self.position, limit!(STEP));
        let floor = match cached {
            Ok((changes, upto)) => return self.pass(changes, upto),
            Err(compacted) => compacted.floor,
        };
        sometimes!("a watcher read from the history on disk");
        let read = self.read_history(trail, |history, cursor| {
            history.after(cursor.position, &cursor.interest, cursor.count)
        });
        match read.await {
            Some(Ok((changes, upto))) if upto > self.position => self.pass(changes, upto),
            Some(Ok(_)) => not_yet().await,
            Some(Err(gap)) => Step::Missing { continue_at: gap.upto.min(floor) },
            None => Step::Missing { continue_at: floor },
        }
    }

    /// Moves the cursor backwards and returns the changes that it passes, newest first.
    pub async fn backwards(&mut self, trail: &Trail) -> Step {
        let cached = {
            let cache = trail.cache().lock();
            (self.position > cache.floor()).then(|| cache.before(next(self.position), limit!(STEP)))
        };
        if let Some((changes, downto)) = cached {
            return self.pass(changes, downto);
        }
        let read = self.read_history(trail, |history, cursor| {
            history.before(next(cursor.position), &cursor.interest, cursor.count)
        });
        match read.await {
            Some(Ok((changes, downto))) if downto < self.position => self.pass(changes, downto),
            Some(Err(Gap { reason: GapReason::NotYet, .. })) => not_yet().await,
            Some(Err(gap)) => Step::Missing { continue_at: gap.after },
            Some(Ok(_)) | None => Step::Missing { continue_at: Revision(0) },
        }
    }

    /// Returns whether this node can provide every change after the cursor's current position.
    pub async fn has_all_ahead(&self, trail: &Trail) -> bool {
        let floor = trail.cache().lock().floor();
        if self.position >= floor {
            return true;
        }
        let is_covered = self.read_history(trail, move |history, cursor| {
            history.covers_or_will(cursor.position, floor)
        });
        is_covered.await.unwrap_or(false)
    }

    fn pass(&mut self, mut changes: Vec<Arc<Change>>, reached: Revision) -> Step {
        self.position = reached;
        changes.retain(|change| self.interest.matches_change(change));
        Step::Changes(changes)
    }

    /// Reads the on-disk history like [`Trail::read_history`], but also returns `None` if the
    /// history will never have the requested changes. This happens in two cases: the history is
    /// empty and no changes are about to be written, or the reader wants session events. Session
    /// events are internal to the node and are not persisted.
    async fn read_history<T: Send + 'static>(
        &self,
        trail: &Trail,
        read: impl FnOnce(&History, &Self) -> T + Send + 'static,
    ) -> Option<T> {
        if self.interest.kinds.has(Kind::Session) {
            return None;
        }
        let cursor = self.clone();
        let read = move |history: &History| {
            (history.pending_bytes() > 0 || history.newest().is_some())
                .then(|| read(history, &cursor))
        };
        trail.read_history(read).await.flatten()
    }
}

async fn not_yet() -> Step {
    sometimes!("a reader waited for the history on disk");
    sleep(HISTORY_PAUSE).await;
    Step::NotYet
}

/// Returns the revision after this one.
pub fn next(revision: Revision) -> Revision {
    Revision(revision.0.saturating_add(1))
}
