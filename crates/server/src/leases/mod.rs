//! Tracks session leases on the leader. [`table`] stores the last heartbeat of each session,
//! [`clock`] provides the time for checking deadlines, and [`eviction_policy`] chooses which
//! expired sessions to evict.
//!
//! Five rules keep heartbeats and evictions correct (ARCHITECTURE.md lists them under the same
//! numbers):
//!
//! 1. The leader receives a heartbeat, then confirms its leadership, then renews the lease, and
//!    then responds.
//! 2. A new leader first applies the log up to its first read index. Then it restarts the TTL of
//!    every session, and adds the duration of a Raft leader lease to each deadline.
//! 3. If the leader may already have proposed to evict a session, it does not acknowledge that
//!    session's heartbeats.
//! 4. An eviction command includes the revision of the session's last registration, as seen by the
//!    leader. If there is a newer registration, the state machine ignores the command.
//! 5. Time does not count towards session deadlines while the leader is stalled, or while the
//!    threads that serve a node's API are stalled, or too many clients connect to it.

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

/// Number of sessions to add to a new lease table before yielding to other tasks. Adding them takes
/// well under a millisecond.
const SESSIONS_PER_FILL: usize = 1_024;

/// Histogram buckets, in milliseconds, for the delay between a session's deadline and its eviction.
/// The delay is tens of milliseconds for a single session. It can reach 15 minutes while
/// self-preservation is slowing down mass evictions.
const EVICTION_DELAY_BUCKETS_MS: &[u64] =
    &[20, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000, 60_000, 300_000, 900_000];

/// Holds the session leases on a node. The lease table exists only while the node is the leader.
#[derive(Debug)]
pub struct Leases {
    pub clock: LeaseClock,
    table: ArcSwapOption<LeaseTable>,
    /// Ensures that no change is lost while a new lease table is being installed. The mutex is held
    /// during the installation, and whenever the state machine reports the changes that it has
    /// applied.
    opening: Mutex<()>,
    /// Instance ids that several processes use at the same time, as detected from their heartbeats.
    /// Empty while the node is not the leader.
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

    /// Publishes the revision of the snapshot loaded at startup to the subscribers of
    /// [`Leases::applied`]. Without this, readers waiting for a revision in that snapshot would
    /// hang until the next log entry is applied, which may take a long time.
    pub fn begin(&self, revision: Revision) {
        self.applied.send_replace(revision.0);
    }

    /// Subscribes to the index of the last applied entry.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Opens the lease table when this node becomes the leader. Every session gets its full TTL
    /// plus the leader lease duration (`lease_ms`), counted from now. The extra time is needed
    /// because the old leader can still acknowledge heartbeats until its leader lease ends (rule 2
    /// in the module documentation).
    ///
    /// Adding a million sessions takes up to two seconds, so heartbeats and the state machine
    /// already use the table while it is being filled. Stops early and returns `None` if the node
    /// loses its leadership.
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
            let batch = sessions.by_ref().take(limit!(SESSIONS_PER_FILL));
            if fill(&table, batch) < limit!(SESSIONS_PER_FILL) {
                table.finish_filling();
                return Some(table);
            }
            yield_now().await;
            may_stall!("a new leader stalled with a part of its leases");
        }
        None
    }

    /// Installs an empty lease table, and returns it together with the current state. The caller
    /// must add all sessions in that state to the table. Later changes reach the table through
    /// [`Observer::applied`].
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

/// Adds existing sessions to a new lease table, skipping persistent sessions. Returns the total
/// number of sessions, including the skipped ones.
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

    /// Publishes the revision of an installed snapshot to the subscribers of [`Leases::applied`].
    /// No leases need updating, because only the leader tracks leases and only followers install
    /// snapshots.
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
    /// The total number of events before the start of the current second.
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

    /// Returns the number of events since this counter was created.
    fn total(&self) -> u64 {
        let _no_rollover_meanwhile = self.seconds.lock();
        self.past.load(Ordering::Relaxed) + self.current.load(Ordering::Relaxed)
    }

    /// Starts a new one-second counting window if the current window has ended.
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
