//! Events: the changes that result from applying a log entry, with their reasons and revision.

mod watch_cache;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

pub use watch_cache::{Compacted, WatchCache, WatchCacheLimits};

use crate::access::{Grants, Readable};
use crate::command::AppPolicy;
use crate::eviction::{Scope, SelfPreservation};
use crate::instance_profile::PackedProfile;
use crate::lock::{LockOwner, LockRequest};
use crate::names::{
    AppName, DocumentName, Incarnation, InstanceId, InstanceKey, LockKey, LockKind, Revision,
    SessionId, ShardId, ShardSetName, TokenName,
};
use crate::records::{At, Document, Instance, State};
use crate::ring::Ring;

/// The id of the alarm that self-preservation is active. No other alarm produces events.
pub const SELF_PRESERVATION: &str = "self-preservation";

/// The reason why something ended or was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    Deregistered,
    /// The session expired. `silent_ms` is the time from its last heartbeat to the eviction.
    Expired {
        silent_ms: u64,
    },
    /// A new registration with the same instance id replaced the instance.
    Replaced {
        by: Incarnation,
    },
    Operator,
    /// The client closed its session.
    SessionClosed,
    /// The app had no instances for as long as its policy allows (`remove_when_empty_after`).
    Empty,
    /// The worker released the shard.
    Released,
    /// The worker that held the shard left.
    WorkerLeft,
    /// The holder released the lock, or the winner of an election resigned.
    LockReleased,
    /// The waiter left the queue of the lock or election.
    LeftQueue,
    /// Self-preservation ended because the expired instances sent heartbeats again.
    Recovered,
    /// Self-preservation ended because the expired instances were evicted.
    Evicted,
    /// Like [`Self::Operator`], with the reason that the operator gave.
    OperatorBecause {
        why: SmolStr,
    },
    /// An instance of another app now has the address of the deleted one.
    Displaced {
        by: InstanceKey,
    },
}

impl Reason {
    /// The code of a change of an instance's health, which ends nothing and so has no variant.
    pub const HEALTH: &'static str = "health";

    /// All codes that [`Self::code`] returns, and [`Self::HEALTH`].
    pub const CODES: [&'static str; 9] = [
        "deregistered",
        "expired",
        "replaced",
        "operator",
        "released",
        "worker-left",
        "recovered",
        "evicted",
        Self::HEALTH,
    ];

    /// Returns the reason for a removal by an operator. `why` is the operator's text and may be
    /// empty.
    pub(crate) fn operator(why: &SmolStr) -> Self {
        if why.is_empty() { Self::Operator } else { Self::OperatorBecause { why: why.clone() } }
    }

    /// Returns the code that the API reports for this reason. Several reasons share a code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Deregistered | Self::SessionClosed => "deregistered",
            Self::Expired { .. } | Self::Empty => "expired",
            Self::Replaced { .. } | Self::Displaced { .. } => "replaced",
            Self::Operator | Self::OperatorBecause { .. } => "operator",
            Self::Released | Self::LockReleased | Self::LeftQueue => "released",
            Self::WorkerLeft => "worker-left",
            Self::Recovered => "recovered",
            Self::Evicted => "evicted",
        }
    }

    /// A description for people.
    pub fn detail(&self) -> SmolStr {
        match self {
            Self::Deregistered => "left by itself".into(),
            Self::SessionClosed => "its session was closed".into(),
            Self::Expired { silent_ms } => smol_str::format_smolstr!(
                "no heartbeat for {}.{} s",
                silent_ms / 1000,
                silent_ms % 1000 / 100
            ),
            Self::Replaced { by } => smol_str::format_smolstr!("replaced by incarnation {by}"),
            // Do not name the other instance: it belongs to another app, for which the reader of
            // this event may have no grant.
            Self::Displaced { .. } => "an instance of another app has its address now".into(),
            Self::Operator => "removed by an operator".into(),
            Self::OperatorBecause { why } => {
                smol_str::format_smolstr!("removed by an operator: {why}")
            }
            Self::Empty => "without instances for too long".into(),
            Self::Released => "released by its worker".into(),
            Self::WorkerLeft => "its worker left".into(),
            Self::LockReleased => "released by its holder".into(),
            Self::LeftQueue => "stopped waiting".into(),
            Self::Recovered => "the silent instances sent heartbeats again".into(),
            Self::Evicted => "the silent instances were evicted".into(),
        }
    }
}

/// An instance with the state that clients see.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InstanceState {
    pub instance: Arc<Instance>,
    pub state: State,
}

/// A single change. All events of one log entry share its revision and are delivered together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    AppPut {
        app: AppName,
        policy: AppPolicy,
        /// The app did not exist before.
        created: bool,
    },
    AppDeleted {
        app: AppName,
        reason: Reason,
    },
    /// An instance was registered or changed, or an operator set its state (such as `draining`).
    /// The event may also count as one about the instance's shard, see [`Self::puts_shard`].
    InstancePut {
        key: InstanceKey,
        now: InstanceState,
        /// The TTL of the instance's session in milliseconds.
        ttl_ms: u64,
        /// The instance before the change; `None` if the instance is new or replaces an earlier one
        /// with the same id. Watches need it: if only the old state matches a watch's filter, the
        /// watch reports that the instance left.
        before: Option<InstanceState>,
        /// The reason that an operator gave for overriding the instance's state (for example to
        /// `draining`), if that caused this event; otherwise empty.
        override_reason: SmolStr,
    },
    InstanceDeleted {
        key: InstanceKey,
        last: InstanceState,
        reason: Reason,
    },
    /// A shard was deleted, always at the same revision as its instance (invariant S6 in
    /// ARCHITECTURE.md).
    ShardDeleted {
        key: InstanceKey,
        incarnation: Incarnation,
        reason: Reason,
        /// The shard sets that contained the shard, with the worker that held it in each.
        held: Vec<ShardHolder>,
    },
    /// A session was opened, or a repeated registration or a lock request used it. This event makes
    /// the leader renew the session's lease, as does [`Self::InstancePut`] for a new instance. Not
    /// visible to clients.
    SessionPut {
        session: SessionId,
        ttl_ms: u64,
        touched: Revision,
    },
    /// A session ended. Not visible to clients, since everything that was attached to the session
    /// has events of its own.
    SessionEnded {
        session: SessionId,
        reason: Reason,
    },
    /// The document was written, possibly with the same value.
    DocumentPut {
        app: AppName,
        name: DocumentName,
        document: Arc<Document>,
    },
    DocumentDeleted {
        app: AppName,
        name: DocumentName,
        reason: Reason,
        /// The client that deleted the document; empty if the whole app was deleted.
        by: SmolStr,
    },
    /// An app's ring was created or changed. A log entry emits one such event per ring, however
    /// many changes it made to the ring.
    RingPut {
        app: AppName,
        ring: Arc<Ring>,
    },
    RingDeleted {
        app: AppName,
        reason: Reason,
    },
    /// A worker's assignment of a shard began or changed. The worker got the shard, or got it again
    /// with a new fencing token; or `revoking` changed; or the address of the shard's instance
    /// changed.
    AssignmentPut {
        set: ShardSetName,
        /// The app whose instances are the shard set's workers.
        app: AppName,
        worker: InstanceId,
        shard: ShardId,
        fencing_token: Revision,
        /// The worker must stop working on the shard and release it.
        revoking: bool,
        /// The address of the shard's instance; `None` if the shard is deleted.
        address: Option<Arc<Address>>,
    },
    /// A worker no longer holds a shard.
    AssignmentEnded {
        set: ShardSetName,
        app: AppName,
        worker: InstanceId,
        shard: ShardId,
        /// The fencing token with which the worker held the shard.
        fencing_token: Revision,
        reason: Reason,
    },
    /// A request for a lock or an election joined the queue or became the holder, or a candidate
    /// changed the value that it publishes.
    LockRequestPut {
        lock: LockKey,
        lock_request: Arc<LockRequest>,
    },
    /// A waiter left the queue, or a holder no longer has the lock.
    LockRequestEnded {
        lock: LockKey,
        /// The last state of the request.
        lock_request: Arc<LockRequest>,
        reason: Reason,
    },
    /// Self-preservation began for a group of instances (`scope`), or the counts of expired and of
    /// all instances in that group changed.
    AlarmPut {
        scope: Scope,
        self_preservation: SelfPreservation,
    },
    AlarmEnded {
        scope: Scope,
        /// The state of self-preservation just before it ended.
        self_preservation: SelfPreservation,
        reason: Reason,
    },
    /// An access token was created, or its grants or its secret changed.
    TokenPut {
        name: TokenName,
        grants: Grants,
    },
    TokenDeleted {
        name: TokenName,
        reason: Reason,
    },
    /// An operator did `what` to the object `name`, and no other event shows it, or none that is
    /// safe from floods.
    Audited {
        name: SmolStr,
        what: SmolStr,
    },
}

/// The address of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Address {
    pub ip: SmolStr,
    /// 0 if the instance has no port.
    pub port: u32,
}

impl Address {
    pub fn of(profile: &PackedProfile) -> Self {
        Self { ip: profile.ip().into(), port: profile.port() }
    }
}

/// The holder of a deleted shard in one shard set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardHolder {
    pub set: ShardSetName,
    pub holder: Option<InstanceId>,
}

/// The kind of object that an event is about. Watches can filter by kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    App,
    Instance,
    Shard,
    Document,
    /// Sessions. Only used within a node, to wait for the end of a session; not visible to clients.
    Session,
    Ring,
    /// The shards that a worker of a shard set holds.
    Worker,
    /// The holders and waiters of locks.
    Lock,
    /// The leaders and candidates of elections.
    Election,
    /// Conditions that operators should look at: active self-preservation.
    Alarm,
    /// Tokens and their grants. Only sent to clients that explicitly ask for this kind, since it
    /// requires the grant `admin *`.
    Token,
    /// What operators did to documents, and what no other kind shows. Sent on the same terms as
    /// [`Self::Token`].
    Audit,
}

impl Kind {
    /// The kinds that are visible to clients.
    pub const VISIBLE: [Self; 11] = [
        Self::App,
        Self::Instance,
        Self::Shard,
        Self::Document,
        Self::Ring,
        Self::Worker,
        Self::Lock,
        Self::Election,
        Self::Alarm,
        Self::Token,
        Self::Audit,
    ];

    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::App => "app",
            Self::Instance => "instance",
            Self::Shard => "shard",
            Self::Document => "document",
            Self::Session => "session",
            Self::Ring => "ring",
            Self::Worker => "worker",
            Self::Lock => "lock",
            Self::Election => "election",
            Self::Alarm => "alarm",
            Self::Token => "token",
            Self::Audit => "audit",
        }
    }

    fn bit(self) -> u16 {
        1 << self as u8
    }
}

impl From<LockKind> for Kind {
    fn from(kind: LockKind) -> Self {
        match kind {
            LockKind::Lock => Self::Lock,
            LockKind::Election => Self::Election,
        }
    }
}

/// A set of kinds.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Kinds(u16);

impl Kinds {
    /// The event kinds that a client gets by default: all but the administrative ones.
    pub fn by_default() -> Self {
        Kind::VISIBLE.into_iter().filter(|kind| !Self::administrative().has(*kind)).collect()
    }

    /// The event kinds that need the grant `admin *`.
    pub fn administrative() -> Self {
        [Kind::Token, Kind::Audit].into_iter().collect()
    }

    pub fn locks() -> Self {
        [Kind::Lock, Kind::Election].into_iter().collect()
    }

    pub fn has(self, kind: Kind) -> bool {
        self.0 & kind.bit() != 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub fn add(&mut self, kind: Kind) {
        self.0 |= kind.bit();
    }

    /// Returns whether a filter by app applies to any kind in the set. Such a filter applies to all
    /// kinds except locks, elections and sessions.
    pub fn has_app_scoped(self) -> bool {
        self.0 & !(Self::locks() | Kind::Session.into()).0 != 0
    }

    pub fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

impl std::ops::BitOr for Kinds {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl FromIterator<Kind> for Kinds {
    fn from_iter<I: IntoIterator<Item = Kind>>(kinds: I) -> Self {
        let mut set = Self::default();
        kinds.into_iter().for_each(|kind| set.add(kind));
        set
    }
}

impl From<Kind> for Kinds {
    fn from(kind: Kind) -> Self {
        Self(kind.bit())
    }
}

impl fmt::Debug for Kinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = Kind::VISIBLE.into_iter().chain([Kind::Session]);
        f.debug_set().entries(kinds.filter(|kind| self.has(*kind))).finish()
    }
}

impl Event {
    pub fn kind(&self) -> Kind {
        match self {
            Self::AppPut { .. } | Self::AppDeleted { .. } => Kind::App,
            Self::InstancePut { .. } | Self::InstanceDeleted { .. } => Kind::Instance,
            Self::ShardDeleted { .. } => Kind::Shard,
            Self::DocumentPut { .. } | Self::DocumentDeleted { .. } => Kind::Document,
            Self::SessionPut { .. } | Self::SessionEnded { .. } => Kind::Session,
            Self::RingPut { .. } | Self::RingDeleted { .. } => Kind::Ring,
            Self::AssignmentPut { .. } | Self::AssignmentEnded { .. } => Kind::Worker,
            Self::LockRequestPut { lock, .. } | Self::LockRequestEnded { lock, .. } => {
                lock.kind.into()
            }
            Self::AlarmPut { .. } | Self::AlarmEnded { .. } => Kind::Alarm,
            Self::TokenPut { .. } | Self::TokenDeleted { .. } => Kind::Token,
            Self::Audited { .. } => Kind::Audit,
        }
    }

    /// Returns whether clients can see the event.
    pub fn is_visible(&self) -> bool {
        self.kind() != Kind::Session
    }

    /// Returns whether the event also creates the instance's shard or changes its address. Shards
    /// have no events of their own for this, since every instance has exactly one shard, with the
    /// same address.
    pub fn puts_shard(&self) -> bool {
        let Self::InstancePut { now, before, .. } = self else { return false };
        before.as_ref().is_none_or(|before| {
            let was = &before.instance.profile;
            let is = &now.instance.profile;
            (was.ip(), was.port()) != (is.ip(), is.port())
        })
    }

    /// Returns the kinds under which watchers receive the event: its own kind, plus [`Kind::Shard`]
    /// if the event also creates a shard or changes its address.
    pub fn kinds(&self) -> Kinds {
        let mut kinds = Kinds::from(self.kind());
        if self.puts_shard() {
            kinds.add(Kind::Shard);
        }
        kinds
    }

    /// Returns the messages that watchers get for the event, in order. `index` is the event's index
    /// in [`Change::events`].
    fn notifications(&self, index: usize) -> impl Iterator<Item = Notification<'_>> {
        let notification = |shard| Notification {
            event: self,
            position: NotificationPosition { event: index, shard },
        };
        let own = self.is_visible().then(|| notification(false));
        own.into_iter().chain(self.puts_shard().then(|| notification(true)))
    }

    /// Returns the session that the event affects: the session ends, gains or loses an instance, or
    /// one of its instances' records or lock requests changes.
    pub fn affected_session(&self) -> Option<SessionId> {
        match self {
            Self::InstancePut { now, before, .. } => {
                let is_new =
                    before.as_ref().is_none_or(|it| it.instance.revision != now.instance.revision);
                is_new.then_some(now.instance.session)
            }
            Self::InstanceDeleted { last, .. } => Some(last.instance.session),
            Self::SessionEnded { session, .. } => Some(*session),
            Self::LockRequestPut { lock_request, .. }
            | Self::LockRequestEnded { lock_request, .. } => Some(lock_request.by.session),
            _ => None,
        }
    }

    /// The app that the event belongs to.
    pub fn app(&self) -> Option<&AppName> {
        match self {
            Self::AppPut { app, .. }
            | Self::AppDeleted { app, .. }
            | Self::DocumentPut { app, .. }
            | Self::DocumentDeleted { app, .. }
            | Self::RingPut { app, .. }
            | Self::RingDeleted { app, .. }
            | Self::AssignmentPut { app, .. }
            | Self::AssignmentEnded { app, .. } => Some(app),
            Self::InstancePut { key, .. }
            | Self::InstanceDeleted { key, .. }
            | Self::ShardDeleted { key, .. } => Some(&key.app),
            Self::AlarmPut { scope, .. } | Self::AlarmEnded { scope, .. } => scope.app(),
            Self::SessionPut { .. }
            | Self::SessionEnded { .. }
            | Self::LockRequestPut { .. }
            | Self::LockRequestEnded { .. }
            | Self::TokenPut { .. }
            | Self::TokenDeleted { .. }
            | Self::Audited { .. } => None,
        }
    }

    /// The lock request that the event is about: the lock and the owner.
    pub fn lock_request(&self) -> Option<(&LockKey, &LockOwner)> {
        match self {
            Self::LockRequestPut { lock, lock_request }
            | Self::LockRequestEnded { lock, lock_request, .. } => Some((lock, &lock_request.by)),
            _ => None,
        }
    }

    /// The lock or election that the event is about.
    pub fn lock(&self) -> Option<&LockKey> {
        self.lock_request().map(|(lock, _)| lock)
    }

    /// Returns the id of the event's subject, unique within its app and kind. That is the instance
    /// id for a shard, the worker id for an assignment, and the lock name for a lock request.
    /// `None` if the subject has no such id, like an app or its ring.
    pub fn id(&self) -> Option<&str> {
        match self {
            Self::InstancePut { key, .. }
            | Self::InstanceDeleted { key, .. }
            | Self::ShardDeleted { key, .. } => Some(key.id.as_str()),
            Self::DocumentPut { name, .. } | Self::DocumentDeleted { name, .. } => {
                Some(name.as_str())
            }
            Self::AssignmentPut { worker, .. } | Self::AssignmentEnded { worker, .. } => {
                Some(worker.as_str())
            }
            Self::LockRequestPut { lock, .. } | Self::LockRequestEnded { lock, .. } => {
                Some(lock.name.as_str())
            }
            Self::AlarmPut { .. } | Self::AlarmEnded { .. } => Some(SELF_PRESERVATION),
            Self::TokenPut { name, .. } | Self::TokenDeleted { name, .. } => Some(name.as_str()),
            Self::Audited { name, .. } => Some(name),
            _ => None,
        }
    }

    /// The approximate memory that the event uses, in bytes, including its serialized forms.
    fn bytes(&self) -> u64 {
        /// Number of copies of an event's data: its own, and the two of [`Change::serialized`].
        const COPIES: usize = 3;
        /// Estimated size in bytes of an event and its serialized forms, without variable-length
        /// data.
        const FIXED: usize = 768;
        /// Estimated size in bytes of the serialized notification about an instance's shard.
        const SHARD: usize = 256;
        /// Estimated size in bytes of an event about a shard assignment. Lower than `FIXED`, since
        /// few of these events are serialized for clients. The difference matters, because one log
        /// entry may have such an event for every shard.
        const WORK: u64 = 256;
        let seen = |seen: &InstanceState| seen.instance.profile.memory_bytes();
        let own = match self {
            Self::InstancePut { now, before, .. } => {
                let shard = if self.puts_shard() { 2 * SHARD } else { 0 };
                COPIES * seen(now) + before.as_ref().map_or(0, seen) + shard
            }
            Self::InstanceDeleted { last, .. } => seen(last),
            Self::DocumentPut { document, .. } => COPIES * document.value.len(),
            Self::RingPut { ring, .. } => ring.memory_bytes(),
            Self::AssignmentPut { .. } | Self::AssignmentEnded { .. } => return WORK,
            Self::LockRequestPut { lock_request, .. }
            | Self::LockRequestEnded { lock_request, .. } => {
                COPIES * (lock_request.value.len() + lock_request.by.owner.len())
            }
            _ => 0,
        };
        (FIXED + own) as u64
    }
}

/// The changes of one log entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Change {
    pub at: At,
    /// The events, in the order in which they happened. May be empty.
    pub events: Vec<Event>,
    /// The name of the access token with which a client requested the change. `None` if the cluster
    /// does not require tokens, or made the change by itself.
    pub by: Option<TokenName>,
    serialized: SerializedEvents,
    /// The approximate memory use in bytes.
    bytes: u64,
}

impl Change {
    pub fn new(at: At, events: Vec<Event>) -> Self {
        let bytes = events.iter().map(Event::bytes).sum();
        Self { at, events, by: None, serialized: SerializedEvents::default(), bytes }
    }

    /// Sets the name of the access token with which a client requested the change.
    pub fn requested_by(self, by: Option<TokenName>) -> Self {
        Self { by, ..self }
    }

    /// The events that clients can see.
    pub fn visible(&self) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(|event| event.is_visible())
    }

    /// All notifications to clients, in order.
    pub fn notifications(&self) -> impl Iterator<Item = Notification<'_>> {
        self.events.iter().enumerate().flat_map(|(index, event)| event.notifications(index))
    }

    pub fn notification_at(&self, position: NotificationPosition) -> Option<Notification<'_>> {
        let event = self.events.get(position.event)?;
        event.notifications(position.event).find(|notification| notification.position == position)
    }

    /// The serialized form of a notification. `make` creates it and is only called the first time.
    /// There are two forms: `is_last` says whether the notification is the last one of this change
    /// that the watcher gets.
    pub fn serialized(
        &self,
        notification: Notification<'_>,
        is_last: bool,
        make: impl FnOnce() -> Bytes,
    ) -> Bytes {
        self.serialized.get(&self.events, notification, is_last, make)
    }

    /// The approximate memory use in bytes, including the serialized forms.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// A message to watching clients. Each visible event gives one notification. An event that creates
/// an instance or changes its address gives a second one, about the instance's shard.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Notification<'a> {
    pub event: &'a Event,
    pub position: NotificationPosition,
}

impl Notification<'_> {
    pub fn kind(&self) -> Kind {
        if self.position.shard { Kind::Shard } else { self.event.kind() }
    }
}

/// The position of a notification among those of one log entry ([`Change`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotificationPosition {
    event: usize,
    /// True if the notification is about the shard of the event's instance.
    shard: bool,
}

/// A cache of the serialized events of one log entry. Each event is serialized when the first
/// watcher needs it, and all other watchers reuse the bytes. The caller determines the format.
#[derive(Default)]
struct SerializedEvents(OnceLock<Box<[SerializedEvent]>>);

/// The cached bytes of one event's notifications: `own` for the event itself, and `shard` for the
/// additional one if the event creates a shard or changes its address. Each has the two forms of
/// [`Change::serialized`]; both are filled only for watchers with different filters.
#[derive(Default)]
struct SerializedEvent {
    own: [OnceLock<Bytes>; 2],
    shard: [OnceLock<Bytes>; 2],
}

impl SerializedEvents {
    /// Returns the serialized notification, and calls `make` if it is not cached yet.
    fn get(
        &self,
        of: &[Event],
        notification: Notification<'_>,
        is_last: bool,
        make: impl FnOnce() -> Bytes,
    ) -> Bytes {
        let each = self.0.get_or_init(|| of.iter().map(|_| SerializedEvent::default()).collect());
        let Some(serialized) = each.get(notification.position.event) else { return make() };
        let serialized =
            if notification.position.shard { &serialized.shard } else { &serialized.own };
        serialized[usize::from(is_last)].get_or_init(make).clone()
    }
}

/// Two values always count as equal, since the serialized form depends on the events only.
impl PartialEq for SerializedEvents {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Clone for SerializedEvents {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl fmt::Debug for SerializedEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SerializedEvents")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// The apps whose events to include; `None`: all apps.
    pub apps: Option<BTreeSet<AppName>>,
    pub kinds: Kinds,
    /// The locks and elections to include; `None`: all. Independent of `apps`, since locks belong
    /// to no app.
    pub locks: Option<BTreeSet<LockKey>>,
    /// Include only events of this lock request.
    pub lock_request: Option<(LockKey, LockOwner)>,
    /// Include only events with this [`Event::id`], such as that of an instance.
    pub id: Option<SmolStr>,
    /// Include only events that attach something to this session, change or detach it, or end the session.
    pub session: Option<SessionId>,
    /// Include only events of apps, locks and elections with these names.
    pub readable: Readable,
}

impl EventFilter {
    /// Returns the filter that matches every event of the default kinds ([`Kinds::by_default`]).
    pub fn all() -> Self {
        Self { kinds: Kinds::by_default(), ..Self::default() }
    }

    pub fn wants(&self, notification: Notification<'_>) -> bool {
        self.kinds.has(notification.kind()) && self.covers(notification.event)
    }

    /// Returns whether any notification of the event matches.
    pub fn matches_event(&self, event: &Event) -> bool {
        self.kinds.intersects(event.kinds()) && self.covers(event)
    }

    /// Returns whether the event meets all conditions of the filter other than `kinds`.
    fn covers(&self, event: &Event) -> bool {
        let of_apps = |apps: &BTreeSet<_>| event.app().is_some_and(|app| apps.contains(app));
        let in_place = match event.lock() {
            Some(lock) => self.locks.as_ref().is_none_or(|locks| locks.contains(lock)),
            None => self.apps.as_ref().is_none_or(of_apps),
        };
        let name = || event.lock().map(|it| it.name.as_str()).or(event.app().map(AppName::as_str));
        in_place
            && (self.readable.is_all() || name().is_some_and(|name| self.readable.covers(name)))
            && self.id.as_ref().is_none_or(|id| event.id() == Some(id))
            && self.session.is_none_or(|session| event.affected_session() == Some(session))
            && self
                .lock_request
                .as_ref()
                .is_none_or(|(lock, by)| event.lock_request() == Some((lock, by)))
    }

    /// Returns whether the filter selects events by more than their kind.
    pub fn is_narrow(&self) -> bool {
        self.filters_by_id()
            || self.apps.is_some()
            || self.session.is_some()
            || self.locks.is_some()
            || !self.readable.is_all()
    }

    /// Returns whether the filter selects by [`Self::id`]. The watch dispatcher indexes watchers by
    /// kind, app, lock, session and lock request, but not by id, so it must check such a filter
    /// against each event.
    pub fn filters_by_id(&self) -> bool {
        self.id.is_some()
    }

    /// Returns whether any event of the change matches.
    pub fn matches_change(&self, change: &Change) -> bool {
        change.events.iter().any(|event| self.matches_event(event))
    }
}
