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
pub mod ring_epochs;
mod shared_ids;
mod sync;
mod table;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use roster_api::registry::{Heartbeat, HeartbeatTarget};
use roster_registry::catalog::{Catalog, Session};
use roster_registry::events::{Change, Event};
use roster_registry::eviction::scaled;
use roster_registry::histogram::Histogram;
use roster_registry::limits::TTL_MS_PERSISTENT;
use roster_registry::names::{AppName, Revision, SessionId};
use roster_registry::version::Version;
use roster_storage::version::{Observer, Published};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::Instant;

use clock::LeaseClock;
use ring_epochs::RingEpochs;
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
    /// The epochs of each ring that its workers have acknowledged; `None` while the node does not
    /// lead.
    ring_epochs: Mutex<Option<RingEpochs>>,
    /// Instance ids that several processes use at once, as their heartbeats reveal. Empty while the
    /// node does not lead.
    pub shared_ids: SharedIds,
    applied: watch::Sender<u64>,
    heartbeats: EventCounter,
    /// Factor by which a busy cluster lengthens the TTLs in its responses, in percent. Never above
    /// the factor that the lease table enforces, so no session expires before the TTL that its
    /// client knows.
    advertised_percent: AtomicU32,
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
            ring_epochs: Mutex::new(None),
            shared_ids: SharedIds::default(),
            applied: watch::Sender::new(0),
            heartbeats: EventCounter::new(),
            advertised_percent: AtomicU32::new(100),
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
            let some = sessions.by_ref().take(SESSIONS_PER_FILL);
            if fill(&table, some) < SESSIONS_PER_FILL {
                table.finish_filling();
                return Some(table);
            }
            yield_now().await;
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
        *self.ring_epochs.lock() = Some(RingEpochs::open(&version.catalog));
        self.take_ttl_scale(&table, &version.catalog);
        self.table.store(Some(table.clone()));
        (table, version)
    }

    /// Copies the TTL scale from the replicated state. The lease table must enforce a larger scale
    /// before it is advertised, because clients rely on a longer TTL as soon as they learn of it.
    fn take_ttl_scale(&self, table: &LeaseTable, catalog: &Catalog) {
        let ttl_scale = catalog.ttl_scale();
        table.set_scale(ttl_scale.enforced_percent);
        self.advertised_percent.store(ttl_scale.advertised_percent, Ordering::Release);
    }

    /// Returns the TTL that clients are told, in milliseconds: `ttl_ms`, lengthened while the
    /// cluster gets too many heartbeats.
    pub fn advertised_ttl(&self, ttl_ms: u64) -> u64 {
        scaled(ttl_ms, self.advertised_percent.load(Ordering::Acquire))
    }

    pub fn close(&self) {
        self.table.store(None);
        self.set_suspended_evictions(0);
        self.shared_ids.clear();
        *self.ring_epochs.lock() = None;
    }

    /// Records the epochs of rings that a heartbeat acknowledges. The heartbeat of an instance
    /// counts for that instance, the heartbeat of a session for all instances on it. Returns the
    /// stable epoch of each of these rings.
    pub fn ack_epoch(
        &self,
        catalog: &Catalog,
        heartbeat: &Heartbeat,
        session: SessionId,
    ) -> Vec<(AppName, Revision)> {
        if heartbeat.acked_epochs.is_empty() {
            return Vec::new();
        }
        let mut ring_epochs = self.ring_epochs.lock();
        let Some(ring_epochs) = ring_epochs.as_mut() else { return Vec::new() };
        let mut stable_epochs = Vec::with_capacity(heartbeat.acked_epochs.len());
        for (app, epoch) in &heartbeat.acked_epochs {
            match &heartbeat.target {
                HeartbeatTarget::Instance { key, .. } | HeartbeatTarget::Observed { key, .. } => {
                    ring_epochs.ack_epoch(&key.app, &key.id, *epoch);
                }
                HeartbeatTarget::Session(_) => catalog
                    .instances_of_session_in(session, app)
                    .for_each(|key| ring_epochs.ack_epoch(app, &key.id, *epoch)),
            }
            stable_epochs.extend(ring_epochs.stable_epoch(app).map(|epoch| (app.clone(), epoch)));
        }
        stable_epochs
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
    /// Updates the leases with applied changes. Runs before clients get their answers, so that a
    /// registered session has its lease by then.
    fn applied(&self, version: &Arc<Version>, changes: &[Arc<Change>]) {
        {
            let _no_opening_meanwhile = self.opening.lock();
            if let Some(table) = self.table.load().as_ref() {
                self.take_ttl_scale(table, &version.catalog);
                if let Some(ring_epochs) = self.ring_epochs.lock().as_mut() {
                    changes.iter().for_each(|change| ring_epochs.take(change, &version.catalog));
                }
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
    use roster_registry::catalog::At;
    use roster_registry::command::{
        Command, Condition, OpenSession, Profile, PutRing, Register, SetTtlScale, Stamp,
    };
    use roster_registry::names::{InstanceId, InstanceKey};

    use super::*;

    fn key(id: &str) -> InstanceKey {
        let app = AppName::new("fetchers").expect("a name");
        InstanceKey::new(app, InstanceId::new(id).expect("an id"))
    }

    /// Creates a ring with two instances on one session.
    fn two_on_one_session() -> (Catalog, SessionId, Revision) {
        let mut catalog = Catalog::default();
        let session = SessionId(1);
        let register = |id| {
            Command::Register(Register {
                key: key(id),
                profile: Profile { weight: 1, ..Profile::default() }.into(),
                session: Some(session),
                ttl_ms: None,
                takeover: false,
                create_app: Some(0),
                condition: Condition::Any,
            })
        };
        let open = OpenSession { ttl_ms: None, name: "both".into(), request: None };
        let condition = Condition::Any;
        let ring = PutRing { app: key("a").app, seed: 0, replicas: 1, condition };
        let commands =
            [Command::OpenSession(open), register("a"), register("b"), Command::PutRing(ring)];
        for (revision, command) in (1..).zip(&commands) {
            let at = At { revision: Revision(revision), term: 1, stamp: Stamp::default() };
            let (outcome, _) = catalog.apply(at, command.clone());
            outcome.result.expect("not refused");
        }
        (catalog, session, Revision(commands.len() as u64))
    }

    #[tokio::test]
    async fn a_lease_table_is_filled_only_while_its_leadership_lasts() {
        let (leases, published) = (Leases::new(), Published::default());
        assert!(leases.open(1, &published, 0, || false).await.is_none());
        assert!(leases.open(2, &published, 0, || true).await.is_some());
    }

    #[test]
    fn a_longer_ttl_is_enforced_as_long_as_any_client_may_rely_on_it() {
        let (mut catalog, session, revision) = two_on_one_session();
        let published = Published::default();
        let leases = Leases::new();
        let (table, _) = leases.begin_table(1, &published, 0);
        let ttl_ms = catalog.session(session).expect("it is there").ttl_ms();
        table.touch(session, ttl_ms, revision, 0);
        let mut set = |revision, percent| {
            let at = At { revision: Revision(revision), term: 1, stamp: Stamp::default() };
            catalog.apply(at, Command::SetTtlScale(SetTtlScale { term: 1, percent }));
            let version = Version::new(catalog.clone(), Revision(0));
            Observer::applied(&leases, &Arc::new(version), &[]);
        };
        assert_eq!(leases.advertised_ttl(ttl_ms), ttl_ms);
        for (revision, percent) in [(11, 300), (12, 100)] {
            set(revision, percent);
            assert_eq!(leases.advertised_ttl(ttl_ms), ttl_ms * u64::from(percent) / 100);
            let overdue = |now| table.take_due(now, 10).is_some_and(|due| !due.is_empty());
            assert!(!overdue(ttl_ms * 2), "{percent} %: expired within the advertised TTL");
        }
    }

    #[test]
    fn a_heartbeat_acknowledges_epochs_for_its_instance_or_all_instances_on_its_session() {
        let (catalog, session, epoch) = two_on_one_session();
        let leases = Leases::new();
        *leases.ring_epochs.lock() = Some(RingEpochs::open(&catalog));
        let app = key("a").app;
        let stable_epochs = |target| {
            let heartbeat =
                Heartbeat { acked_epochs: vec![(app.clone(), epoch)], ..Heartbeat::of(target) };
            leases.ack_epoch(&catalog, &heartbeat, session)
        };
        let own = |id| HeartbeatTarget::Instance { key: key(id), incarnation: None };
        let not_yet = [(app.clone(), Revision(0))];
        assert_eq!(stable_epochs(own("a")), not_yet, "b is at work still");
        assert_eq!(stable_epochs(own("b")), [(app.clone(), epoch)]);
        *leases.ring_epochs.lock() = Some(RingEpochs::open(&catalog));
        assert_eq!(stable_epochs(HeartbeatTarget::Session(session)), [(app.clone(), epoch)]);
    }
}
