//! Session leases of the leader: the last heartbeat of each session ([`table`]), the clock that
//! deadlines are compared with ([`clock`]), and the choice of expired sessions to evict
//! ([`eviction_policy`]).
//!
//! Five rules keep heartbeats and evictions correct (ARCHITECTURE.md has them under the same
//! numbers):
//!
//! 1. The leader receives a heartbeat, then confirms its leadership, then renews, then answers.
//! 2. A new leader first applies the log up to its first read index. Then it gives every session a
//!    full TTL plus one leader lease.
//! 3. A heartbeat is not acknowledged once the session's eviction may have been proposed.
//! 4. An eviction carries the revision of the last registration that the leader saw. The state
//!    machine ignores the eviction if the session has registered again since.
//! 5. Time during which the leader, or a node's client threads, are stalled does not count towards
//!    session deadlines.

pub mod clock;
pub mod eviction_policy;
mod lease;
mod shared_ids;
mod sync;
mod table;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use roster_probes::{limit, may_stall};
use roster_registry::catalog::Session;
use roster_registry::events::{Change, Event};
use roster_registry::histogram::Histogram;
use roster_registry::limits::TTL_MS_PERSISTENT;
use roster_registry::names::{Revision, SessionId};
use roster_registry::version::Version;
use roster_storage::version::{Observer, Published};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::Instant;

use clock::LeaseClock;
use shared_ids::SharedIds;
pub use table::{
    ExpiredLease, LateCount, LeaseState, LeaseTable, MarkOutcome, MarkedSession, NotRenewed,
    SLOT_MS,
};

/// Number of sessions that are added to a new lease table before other tasks may run. Adding them
/// takes well below a millisecond.
const SESSIONS_PER_FILL: usize = 1_024;

/// Histogram buckets, in milliseconds, for the time from a session's deadline to its eviction. That
/// takes tens of milliseconds for a single session, and up to 15 minutes in self-preservation.
const EVICTION_DELAY_BUCKETS_MS: &[u64] =
    &[20, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000, 60_000, 300_000, 900_000];

/// Session leases of a node. The table exists only while the node leads.
#[derive(Debug)]
pub struct Leases {
    pub clock: LeaseClock,
    table: ArcSwapOption<LeaseTable>,
    /// Locked while the state machine reports applied changes, and while a new lease table is
    /// installed, so that the new table misses no change.
    opening: Mutex<()>,
    /// Instance ids that several processes use at once, as their heartbeats reveal. Empty while the
    /// node does not lead.
    pub shared_ids: SharedIds,
    applied: watch::Sender<u64>,
    heartbeats: EventCounter,
    /// Time from a session's deadline to its eviction by this node, in milliseconds.
    pub eviction_delays: Histogram,
    /// Number of expired sessions that are not evicted yet, as of the last iteration of the
    /// leader's loop.
    suspended_evictions: AtomicU64,
}

impl Leases {
    pub fn new() -> Self {
        Self {
            clock: LeaseClock::new(),
            table: ArcSwapOption::empty(),
            opening: Mutex::new(()),
            shared_ids: SharedIds::default(),
            applied: watch::Sender::new(0),
            heartbeats: EventCounter::new(),
            eviction_delays: Histogram::new(EVICTION_DELAY_BUCKETS_MS),
            suspended_evictions: AtomicU64::new(0),
        }
    }

    pub fn table(&self) -> Option<Arc<LeaseTable>> {
        self.table.load_full()
    }

    /// Tells the subscribers of [`Leases::applied`] the revision of the snapshot that was loaded at
    /// startup. Without this, readers that wait for a revision in that snapshot would hang until
    /// the next log entry is applied, which may take long.
    pub fn begin(&self, revision: Revision) {
        self.applied.send_replace(revision.0);
    }

    /// Subscribes to the index of the last applied entry.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Opens the lease table of a new leadership. Every session gets its full TTL plus one leader
    /// lease (`lease_ms`) from now on, because the old leader may acknowledge heartbeats until its
    /// leader lease ends (rule 2 in the module documentation).
    ///
    /// Adding a million sessions takes up to two seconds, so heartbeats and the state machine
    /// already use the table meanwhile. Stops early and returns `None` if the node loses its
    /// leadership.
    pub async fn open(
        &self,
        term: u64,
        published: &Published,
        lease_ms: u64,
        still_leads: impl Fn() -> bool,
    ) -> Option<Arc<LeaseTable>> {
        let (table, version) = self.begin_table(term, published, lease_ms);
        let mut sessions = version.catalog.sessions();
        while still_leads() {
            let some = sessions.by_ref().take(limit!(SESSIONS_PER_FILL));
            if fill(&table, some) < limit!(SESSIONS_PER_FILL) {
                table.finish_filling();
                return Some(table);
            }
            yield_now().await;
            may_stall!("a new leader stood still with a part of its leases");
        }
        None
    }

    /// Installs an empty lease table. Returns it together with the current state, whose sessions
    /// the caller must add. [`Observer::applied`] passes all later changes to the table.
    pub(crate) fn begin_table(
        &self,
        term: u64,
        published: &Published,
        lease_ms: u64,
    ) -> (Arc<LeaseTable>, Arc<Version>) {
        let _no_apply_meanwhile = self.opening.lock();
        let version = published.load();
        let heard = self.clock.now() + lease_ms;
        let table = Arc::new(LeaseTable::start_filling(term, heard));
        self.table.store(Some(table.clone()));
        (table, version)
    }

    pub fn close(&self) {
        self.table.store(None);
        self.set_suspended_evictions(0);
        self.shared_ids.clear();
    }

    pub fn count_heartbeats(&self, count: u64) {
        self.heartbeats.add(count);
    }

    /// Returns the number of heartbeats that this node has processed as leader since it started.
    pub fn heartbeats_total(&self) -> u64 {
        self.heartbeats.total()
    }

    pub fn set_suspended_evictions(&self, sessions: usize) {
        self.suspended_evictions.store(sessions as u64, Ordering::Relaxed);
    }

    /// Returns the number of expired sessions that are not evicted yet.
    pub fn suspended_evictions(&self) -> u64 {
        self.suspended_evictions.load(Ordering::Relaxed)
    }

    /// Returns the number of heartbeats in the last complete second.
    pub fn heartbeats_per_second(&self) -> u64 {
        self.heartbeats.last_second()
    }
}

/// Adds existing sessions to a table that is being opened. Returns their number.
pub(crate) fn fill<'a>(
    table: &LeaseTable,
    sessions: impl Iterator<Item = (SessionId, &'a Session)>,
) -> usize {
    let mut count = 0;
    for (id, session) in sessions {
        if !session.is_persistent() {
            table.fill(id, session.ttl_ms(), session.touched);
        }
        count += 1;
    }
    count
}

impl Observer for Leases {
    /// Updates the leases with applied changes. Runs before clients get their responses, so that a
    /// registered session has its lease by then.
    fn applied(&self, version: &Arc<Version>, changes: &[Arc<Change>]) {
        {
            let _no_opening_meanwhile = self.opening.lock();
            if let Some(table) = self.table.load().as_ref() {
                let now = self.clock.now();
                let events = changes.iter().flat_map(|change| {
                    change.events.iter().map(|event| (change.at.revision, event))
                });
                for (revision, event) in events {
                    match event {
                        Event::SessionPut { ttl_ms: TTL_MS_PERSISTENT, .. }
                        | Event::InstancePut { ttl_ms: TTL_MS_PERSISTENT, .. } => {}
                        Event::SessionPut { session, ttl_ms, touched } => {
                            table.touch(*session, *ttl_ms, *touched, now);
                        }
                        Event::InstancePut { now: began, ttl_ms, before: None, .. } => {
                            table.touch(began.instance.session, *ttl_ms, revision, now);
                        }
                        Event::SessionEnded { session, .. } => table.forget(*session),
                        _ => {}
                    }
                }
            }
        }
        self.applied.send_replace(version.revision().0);
    }

    /// Announces the revision of an installed snapshot. There are no leases to update, because only
    /// followers install snapshots.
    fn replaced(&self, version: &Arc<Version>) {
        self.applied.send_replace(version.revision().0);
    }
}

/// Counts events, both in total and in the last complete second.
#[derive(Debug)]
struct EventCounter {
    origin: Instant,
    /// Events in the current second.
    current: AtomicU64,
    /// A pair: the index of the current second, counted from `origin`, and the number of events in
    /// the previous second.
    seconds: Mutex<(u64, u64)>,
    /// Events in all seconds before the current one.
    past: AtomicU64,
}

impl EventCounter {
    fn new() -> Self {
        Self {
            origin: Instant::now(),
            current: AtomicU64::new(0),
            seconds: Mutex::new((0, 0)),
            past: AtomicU64::new(0),
        }
    }

    fn add(&self, count: u64) {
        self.roll_over();
        self.current.fetch_add(count, Ordering::Relaxed);
    }

    fn last_second(&self) -> u64 {
        self.roll_over();
        self.seconds.lock().1
    }

    /// Returns the number of events since the start.
    fn total(&self) -> u64 {
        let _no_turn_meanwhile = self.seconds.lock();
        self.past.load(Ordering::Relaxed) + self.current.load(Ordering::Relaxed)
    }

    /// Begins a new second if the current one is over.
    fn roll_over(&self) {
        let now = self.origin.elapsed().as_secs();
        let mut seconds = self.seconds.lock();
        if seconds.0 != now {
            let counted = self.current.swap(0, Ordering::Relaxed);
            self.past.fetch_add(counted, Ordering::Relaxed);
            *seconds = (now, if seconds.0 + 1 == now { counted } else { 0 });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lease_table_is_filled_only_while_its_leadership_lasts() {
        let leases = Leases::new();
        let published = Published::default();
        assert!(leases.open(1, &published, 0, || false).await.is_none());
        assert!(leases.open(2, &published, 0, || true).await.is_some());
    }
}
