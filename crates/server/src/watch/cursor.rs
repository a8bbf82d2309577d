//! The one way to read past changes, for watches and for queries of the history: recent changes
//! come from the watch cache, older ones from the history on disk.

use std::sync::Arc;

use roster_probes::{limit, sometimes};
use roster_registry::events::{Change, EventFilter, Kind};
use roster_registry::names::Revision;
use roster_storage::history::{Gap, GapReason, History};
use tokio::time::sleep;

use super::HISTORY_PAUSE;
use super::trail::Trail;

/// Maximum number of changes that one read takes from the watch cache, to hold its lock briefly.
pub const STEP: usize = 256;

/// A place in the changes of a [`Trail`], from which a reader moves forwards or backwards.
#[derive(Clone)]
pub struct Cursor {
    /// The cursor stands between this revision and the next one.
    pub position: Revision,
    /// Selects the changes that reads return.
    pub interest: Arc<EventFilter>,
    /// Number of changes, or of events, after which a read from the disk ends.
    pub count: usize,
}

/// The result of one read. A cursor never passes a missing change by itself (S10).
#[derive(Debug, PartialEq)]
pub enum Step {
    /// The matching changes among those that the cursor has passed, in its direction. There may be
    /// none, although more follow.
    Changes(Vec<Arc<Change>>),
    /// The next changes have left the watch cache and are still being written to the history. The
    /// read has waited a moment, so it can be repeated at once.
    NotYet,
    /// This node lacks the next changes. A reader that may skip them continues at this position.
    Missing { continue_at: Revision },
}

impl Cursor {
    /// Reads changes after the position, oldest first.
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

    /// Reads changes up to the position, newest first.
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

    /// Returns whether this node has all changes after the position.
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

    /// Like [`Trail::read_history`], but also returns `None` if waiting for the history would be in
    /// vain: if it has no changes and none are about to be written, or if the reader wants events of
    /// sessions. Those are internal to the node, and not kept on disk.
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
