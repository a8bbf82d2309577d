//! Events, which describe the changes made by applying a log entry. The reason for a change and its
//! revision are recorded as well.

mod watch_cache;

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroU32;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};
use smol_str::SmolStr;

pub use watch_cache::{Compacted, WatchCache, WatchCacheLimits};

use crate::access::{Grants, Readable};
use crate::command::AppPolicy;
use crate::eviction::{Scope, SelfPreservation};
use crate::instance_profile::PackedProfile;
use crate::kv::{Entry, KeyFilter};
use crate::lock::{LockOwner, LockRequest};
use crate::names::{
    AppName, DocumentName, Incarnation, InstanceId, InstanceKey, KeyName, LockKey, LockKind,
    Revision, SessionId, ShardId, ShardSetName, TokenName,
};
use crate::records::{At, Document, Instance, State};
use crate::ring::Ring;
use crate::shards::HandoverMode;

/// The id of the alarm that is raised while self-preservation is active. No other alarm produces
/// events.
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
    /// The app was removed because it had no instances for the duration set in its
    /// `remove_when_empty_after` policy.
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
    /// An instance of another app has taken over the address of the deleted instance.
    Displaced {
        by: InstanceKey,
    },
    /// The token that had opened the session was revoked.
    Revoked {
        token: TokenName,
    },
    /// The worker could not prepare, start or release the shard.
    Failed {
        error: SmolStr,
    },
    /// The next worker of the shard has become its holder.
    HandedOver,
    /// The shard stays with its holder, goes to a different worker, or was deleted.
    HandoverCancelled,
    /// A client deleted the key.
    Deleted,
    /// The session depended on a host's agent or on a check, which has failed.
    DependencyFailed {
        why: SmolStr,
    },
}

impl Reason {
    /// The reason code for a change in an instance's health, and for what ends because of one.
    pub const HEALTH: &'static str = "health";

    /// All reason codes. The list contains every value that [`Self::code`] can return.
    pub const CODES: [&'static str; 13] = [
        "deregistered",
        "expired",
        "replaced",
        "operator",
        "revoked",
        "released",
        "worker-left",
        "failed",
        "completed",
        "cancelled",
        "recovered",
        "evicted",
        Self::HEALTH,
    ];

    /// Returns the reason for a removal by an operator. `why` is the operator's explanation and may
    /// be empty.
    pub(crate) fn operator(why: &SmolStr) -> Self {
        if why.is_empty() { Self::Operator } else { Self::OperatorBecause { why: why.clone() } }
    }

    /// Returns the code that the API reports for this reason. Several reasons share a code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Deregistered | Self::SessionClosed => "deregistered",
            Self::Expired { .. } | Self::Empty => "expired",
            Self::Replaced { .. } | Self::Displaced { .. } => "replaced",
            Self::Operator | Self::OperatorBecause { .. } | Self::Deleted => "operator",
            Self::DependencyFailed { .. } => Self::HEALTH,
            Self::Revoked { .. } => "revoked",
            Self::Released | Self::LockReleased | Self::LeftQueue => "released",
            Self::WorkerLeft => "worker-left",
            Self::Failed { .. } => "failed",
            Self::HandedOver => "completed",
            Self::HandoverCancelled => "cancelled",
            Self::Recovered => "recovered",
            Self::Evicted => "evicted",
        }
    }

    /// Returns a human-readable description of the reason.
    pub fn detail(&self) -> SmolStr {
        match self {
            Self::Deregistered => "deregistered itself".into(),
            Self::SessionClosed => "its session was closed".into(),
            Self::Expired { silent_ms } => smol_str::format_smolstr!(
                "no heartbeat for {}.{} s",
                silent_ms / 1000,
                silent_ms % 1000 / 100
            ),
            Self::Replaced { by } => smol_str::format_smolstr!("replaced by incarnation {by}"),
            // Do not name the other instance: it belongs to another app, for which the reader of
            // this event may have no grant.
            Self::Displaced { .. } => {
                "an instance of another app took over this instance's address".into()
            }
            Self::Failed { error } => error.clone(),
            Self::HandedOver => "the worker holds the shard now".into(),
            Self::HandoverCancelled => "the shard no longer moves to this worker".into(),
            Self::Deleted => "deleted by a client".into(),
            Self::DependencyFailed { why } => smol_str::format_smolstr!("its session ended: {why}"),
            Self::Operator => "removed by an operator".into(),
            Self::OperatorBecause { why } => {
                smol_str::format_smolstr!("removed by an operator: {why}")
            }
            Self::Revoked { token } => smol_str::format_smolstr!("token {token} was revoked"),
            Self::Empty => "the app had no instances for too long".into(),
            Self::Released => "released by its worker".into(),
            Self::WorkerLeft => "its worker left".into(),
            Self::LockReleased => "released by its holder".into(),
            Self::LeftQueue => "stopped waiting".into(),
            Self::Recovered => "the expired instances resumed sending heartbeats".into(),
            Self::Evicted => "the expired instances were evicted".into(),
        }
    }
}

/// An instance, paired with its state (such as `up` or `draining`) as reported to clients.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InstanceState {
    pub instance: Arc<Instance>,
    pub state: State,
}

/// Serializes a policy with the names of its fields if it has `traffic`. The history otherwise
/// stores fields by position, and would read that one as an omitted `min_available`.
fn serialize_policy<S: Serializer>(policy: &AppPolicy, serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct ByName<'a> {
        #[serde(flatten)]
        policy: &'a AppPolicy,
    }

    if policy.traffic.is_some() {
        ByName { policy }.serialize(serializer)
    } else {
        policy.serialize(serializer)
    }
}

/// A single change. All events of one log entry share its revision and are delivered together.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    AppPut {
        app: AppName,
        #[serde(serialize_with = "serialize_policy")]
        policy: AppPolicy,
        /// The app did not exist before.
        created: bool,
    },
    AppDeleted {
        app: AppName,
        reason: Reason,
    },
    /// An instance was registered or changed, or an operator set its state (such as `draining`).
    ///
    /// An instance can also be assigned to a worker as a shard (a unit of work). This event then
    /// also reports that the shard was created or changed. See [`Self::puts_shard`].
    InstancePut {
        key: InstanceKey,
        now: InstanceState,
        /// The TTL of the instance's session in milliseconds.
        ttl_ms: u64,
        /// The instance before the change, or `None` if the instance is new or replaces an earlier
        /// one with the same id. A filtered watch uses this field to report that an instance no
        /// longer matches its filter.
        before: Option<InstanceState>,
        /// The operator's explanation, if this event was caused by an operator overriding the
        /// instance's state (for example to `draining`). Otherwise empty.
        override_reason: SmolStr,
    },
    InstanceDeleted {
        key: InstanceKey,
        last: InstanceState,
        reason: Reason,
    },
    /// A shard was deleted because the instance for which it was created has been removed. Both
    /// changes always happen at the same revision (invariant S6 in ARCHITECTURE.md).
    ShardDeleted {
        key: InstanceKey,
        incarnation: Incarnation,
        reason: Reason,
        /// One entry for each shard set that contained the shard. The entry names the set and the
        /// worker that held the shard, if any.
        held: Vec<ShardHolder>,
    },
    /// A session was opened, or was renewed by a re-registration or a lock request. The leader
    /// reacts by renewing the session's lease. Not visible to clients.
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
    /// A document was written. This event is emitted even if the document's value did not change.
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
    /// A shard was assigned to a worker, or an existing assignment changed. An assignment changes
    /// when it gets a new fencing token or when its `revoking` flag changes. If the shard
    /// represents a service instance, the assignment also changes when that instance gets a new
    /// address.
    AssignmentPut {
        set: ShardSetName,
        /// The app whose instances are the shard set's workers.
        app: AppName,
        worker: InstanceId,
        shard: ShardId,
        fencing_token: Revision,
        /// The worker must stop working on the shard and release it.
        revoking: bool,
        /// The address of the instance that this shard represents, or `None` if the shard has been
        /// deleted.
        address: Option<Arc<Address>>,
        /// The number of shards of the set, if it routes keys.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        key_shards: Option<NonZeroU32>,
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
        /// The number of shards of the set, if it routes keys.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        key_shards: Option<NonZeroU32>,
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
    /// Self-preservation has started, so evictions are slowed down. `scope` identifies the affected
    /// group of instances.
    ///
    /// This event is emitted again when the size of the group changes, or when the number of
    /// expired instances in the group changes.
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
    /// An audit record of an operator's action. The `what` field describes the action, and `name`
    /// identifies the object.
    ///
    /// This event ensures that the action appears in the history. It is emitted for actions that
    /// produce no other event. It is also emitted if a flood of registrations could push the
    /// action's other events out of the history.
    Audited {
        name: SmolStr,
        what: SmolStr,
    },
    /// A worker was chosen as the next holder of a shard, and has to prepare or start it while
    /// another worker still holds it. The fields are like those of [`Self::AssignmentPut`].
    HandoverPut {
        set: ShardSetName,
        app: AppName,
        worker: InstanceId,
        shard: ShardId,
        fencing_token: Revision,
        mode: HandoverMode,
        address: Option<Arc<Address>>,
    },
    /// A worker is no longer the next holder of a shard. If it has become the holder, an
    /// [`Self::AssignmentPut`] with the same fencing token follows.
    HandoverEnded {
        set: ShardSetName,
        app: AppName,
        worker: InstanceId,
        shard: ShardId,
        fencing_token: Revision,
        reason: Reason,
    },
    /// A key of the key-value store was written, or its holder changed.
    KeyPut {
        key: KeyName,
        entry: Arc<Entry>,
    },
    KeyDeleted {
        key: KeyName,
        reason: Reason,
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

/// Identifies a shard set that contained a shard, and the worker that held the shard in that set.
/// Reported when the shard is deleted.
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
    /// Session events. A node uses them internally to wait until a session ends. They are not
    /// visible to clients.
    Session,
    Ring,
    /// Changes to the list of shards that are assigned to a worker.
    Worker,
    /// The holders and waiters of locks.
    Lock,
    /// Changes to the leader or the candidates of an election.
    Election,
    /// Changes to the self-preservation alarm, which tells operators that mass evictions are being
    /// slowed down. Other alarms produce no events.
    Alarm,
    /// Tokens and their grants. Only sent to clients that explicitly ask for this kind, since it
    /// requires the grant `admin *`.
    Token,
    /// Audit records of operator actions. They cover document changes and any action that no other
    /// event kind reports. As with [`Self::Token`], a client receives these events only if it
    /// explicitly asks for them and has the grant `admin *`.
    Audit,
    /// The shards that a worker has to prepare or start while another worker still holds them.
    Handover,
    /// Changes to the key-value store. Only sent to clients that explicitly ask for them, since keys
    /// have their own grants.
    Key,
}

impl Kind {
    /// The kinds that are visible to clients.
    pub const VISIBLE: [Self; 13] = [
        Self::App,
        Self::Instance,
        Self::Shard,
        Self::Document,
        Self::Ring,
        Self::Worker,
        Self::Handover,
        Self::Lock,
        Self::Election,
        Self::Alarm,
        Self::Token,
        Self::Audit,
        Self::Key,
    ];

    /// Returns the name that the API uses for this event kind.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::App => "app",
            Self::Instance => "instance",
            Self::Shard => "shard",
            Self::Document => "document",
            Self::Session => "session",
            Self::Ring => "ring",
            Self::Worker => "worker",
            Self::Handover => "handover",
            Self::Lock => "lock",
            Self::Election => "election",
            Self::Alarm => "alarm",
            Self::Token => "token",
            Self::Audit => "audit",
            Self::Key => "key",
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

/// A set of event kinds, stored as a bit mask.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Kinds(u16);

impl Kinds {
    /// The event kinds that a client gets by default: all but keys and the administrative ones.
    pub fn by_default() -> Self {
        let on_request = Self::administrative() | Kind::Key.into();
        Kind::VISIBLE.into_iter().filter(|kind| !on_request.has(*kind)).collect()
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

    /// Returns whether the set contains an event kind that can be filtered by app. All kinds can be
    /// filtered by app, except lock, election, session and key events.
    pub fn has_app_scoped(self) -> bool {
        self.0 & !(Self::locks() | Kind::Session.into() | Kind::Key.into()).0 != 0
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
            Self::HandoverPut { .. } | Self::HandoverEnded { .. } => Kind::Handover,
            Self::LockRequestPut { lock, .. } | Self::LockRequestEnded { lock, .. } => {
                lock.kind.into()
            }
            Self::AlarmPut { .. } | Self::AlarmEnded { .. } => Kind::Alarm,
            Self::TokenPut { .. } | Self::TokenDeleted { .. } => Kind::Token,
            Self::Audited { .. } => Kind::Audit,
            Self::KeyPut { .. } | Self::KeyDeleted { .. } => Kind::Key,
        }
    }

    /// Returns whether clients can see the event.
    pub fn is_visible(&self) -> bool {
        self.kind() != Kind::Session
    }

    /// Returns whether this event creates an instance or changes its address.
    ///
    /// Every instance also serves as exactly one shard, a unit of work that can be assigned to a
    /// worker. The shard includes the instance's address. So when this method returns true, the
    /// shard was created or updated too. No separate event is emitted for the shard.
    pub fn puts_shard(&self) -> bool {
        let Self::InstancePut { now, before, .. } = self else { return false };
        before.as_ref().is_none_or(|before| {
            let was = &before.instance.profile;
            let is = &now.instance.profile;
            (was.ip(), was.port()) != (is.ip(), is.port())
        })
    }

    /// Returns the event kinds that a watch can select to receive this event. The result always
    /// contains the event's own kind. It also contains [`Kind::Shard`] if the event creates a shard
    /// or changes a shard's address.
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

    /// Returns the session that the event affects, if any. A session is affected when it ends, when
    /// it gains or loses an instance, and when one of its instances or lock requests changes.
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
            | Self::AssignmentEnded { app, .. }
            | Self::HandoverPut { app, .. }
            | Self::HandoverEnded { app, .. } => Some(app),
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
            | Self::Audited { .. }
            | Self::KeyPut { .. }
            | Self::KeyDeleted { .. } => None,
        }
    }

    /// Returns the key if the event is about the key-value store.
    pub fn key(&self) -> Option<&KeyName> {
        match self {
            Self::KeyPut { key, .. } | Self::KeyDeleted { key, .. } => Some(key),
            _ => None,
        }
    }

    /// Returns the shard set if the event is about the assignment of a shard to a worker.
    pub fn shard_set(&self) -> Option<&ShardSetName> {
        match self {
            Self::AssignmentPut { set, .. }
            | Self::AssignmentEnded { set, .. }
            | Self::HandoverPut { set, .. }
            | Self::HandoverEnded { set, .. } => Some(set),
            _ => None,
        }
    }

    /// Returns the number of shards of the set if the event is about an assignment in a set that
    /// routes keys.
    pub fn key_shards(&self) -> Option<NonZeroU32> {
        match self {
            Self::AssignmentPut { key_shards, .. } | Self::AssignmentEnded { key_shards, .. } => {
                *key_shards
            }
            _ => None,
        }
    }

    /// Returns the name by which a name watch selects the event. Such a watch reports what callers
    /// need to reach a target: apps, their instances, the owners of keys, and the leaders of
    /// elections. Unlike an app, an election matches only if its name is in lower case.
    pub fn watched_name(&self) -> Option<AppName> {
        match self.kind() {
            Kind::App | Kind::Instance => self.app().map(AppName::folded),
            Kind::Worker => self.key_shards().and(self.app()).map(AppName::folded),
            Kind::Election => AppName::new(self.lock()?.name.as_str()).ok(),
            _ => None,
        }
    }

    /// Returns the lock and the owner if the event is about a lock request.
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

    /// Returns the id of the object that the event is about. The id is unique within the object's
    /// app and kind. Shard events use the instance id, assignment events use the worker id, and
    /// lock request events use the lock name. Returns `None` for objects that have no such id, such
    /// as apps and rings.
    pub fn id(&self) -> Option<&str> {
        match self {
            Self::InstancePut { key, .. }
            | Self::InstanceDeleted { key, .. }
            | Self::ShardDeleted { key, .. } => Some(key.id.as_str()),
            Self::DocumentPut { name, .. } | Self::DocumentDeleted { name, .. } => {
                Some(name.as_str())
            }
            Self::AssignmentPut { worker, .. }
            | Self::AssignmentEnded { worker, .. }
            | Self::HandoverPut { worker, .. }
            | Self::HandoverEnded { worker, .. } => Some(worker.as_str()),
            Self::LockRequestPut { lock, .. } | Self::LockRequestEnded { lock, .. } => {
                Some(lock.name.as_str())
            }
            Self::AlarmPut { .. } | Self::AlarmEnded { .. } => Some(SELF_PRESERVATION),
            Self::TokenPut { name, .. } | Self::TokenDeleted { name, .. } => Some(name.as_str()),
            Self::Audited { name, .. } => Some(name),
            Self::KeyPut { key, .. } | Self::KeyDeleted { key, .. } => Some(key.as_str()),
            _ => None,
        }
    }

    /// The approximate memory that the event uses, in bytes, including its serialized forms.
    fn bytes(&self) -> u64 {
        /// Number of copies of an event's data in memory: the event itself, and the two forms that
        /// [`Change::serialized`] caches.
        const COPIES: usize = 3;
        /// Estimated size in bytes of an event and its serialized forms, without variable-length
        /// data.
        const FIXED: usize = 768;
        /// Estimated size in bytes of a serialized shard notification. Watchers get one when an
        /// instance is added or changes its address.
        const SHARD: usize = 256;
        /// Estimated size in bytes of a shard assignment event.
        ///
        /// This is lower than `FIXED`, because these events are rarely serialized and so usually
        /// have no serialized copy in memory. The difference matters, because one log entry can
        /// emit an event for every shard.
        const WORK: u64 = 256;
        let seen = |seen: &InstanceState| seen.instance.profile.memory_bytes();
        let own = match self {
            Self::InstancePut { now, before, .. } => {
                let shard = if self.puts_shard() { 2 * SHARD } else { 0 };
                COPIES * seen(now) + before.as_ref().map_or(0, seen) + shard
            }
            Self::InstanceDeleted { last, .. } => seen(last),
            Self::DocumentPut { document, .. } => COPIES * document.value.len(),
            Self::KeyPut { key, entry } => COPIES * entry.response_bytes(key),
            Self::KeyDeleted { key, .. } => COPIES * key.as_str().len(),
            Self::AppPut { policy, .. } => policy.heap_bytes(),
            Self::RingPut { ring, .. } => ring.memory_bytes(),
            Self::AssignmentPut { .. }
            | Self::AssignmentEnded { .. }
            | Self::HandoverPut { .. }
            | Self::HandoverEnded { .. } => return WORK,
            Self::LockRequestPut { lock_request, .. }
            | Self::LockRequestEnded { lock_request, .. } => {
                COPIES * (lock_request.value.len() + lock_request.by.owner.len())
            }
            _ => 0,
        };
        (FIXED + own) as u64
    }
}

/// The changes that resulted from applying one log entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Change {
    pub at: At,
    /// The events, in the order in which they happened. May be empty.
    pub events: Vec<Event>,
    /// The name of the access token with which a client requested the change. `None` if the cluster
    /// does not require tokens, or if the cluster itself initiated the change.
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

    /// Returns a serialized notification from the cache. On a cache miss, calls `make` to serialize
    /// the notification.
    ///
    /// `is_last` is true if this is the last notification that the watcher receives for this
    /// change. The flag is part of the cache key.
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

/// A message to watching clients. Most events that clients can see produce one notification.
///
/// An event that creates an instance or changes its address produces two. Each instance is also a
/// shard (a unit of work that can be assigned to a worker), and the second notification is about
/// that shard.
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

/// Identifies one of the notifications that watchers receive for a log entry ([`Change`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotificationPosition {
    event: usize,
    /// An event that creates a shard or changes its address produces a second notification, about
    /// the shard. This field is true for that second notification.
    shard: bool,
}

/// A cache of the serialized events of one log entry. Each event is serialized when the first
/// watcher needs it, and all other watchers reuse the bytes. The caller determines the format.
#[derive(Default)]
struct SerializedEvents(OnceLock<Box<[SerializedEvent]>>);

/// Caches the serialized notifications for one event.
///
/// The `own` field is for the event itself. The `shard` field is for the extra notification that is
/// sent when the event creates a shard or changes a shard's address.
///
/// Each field caches two encodings, because a watcher's last notification for a change is
/// serialized differently from the earlier ones (see [`Change::serialized`]). The same notification
/// can be the last for one watcher but not for another. This usually happens only if the watchers
/// have different filters.
#[derive(Default)]
struct SerializedEvent {
    own: [OnceLock<Bytes>; 2],
    shard: [OnceLock<Bytes>; 2],
}

impl SerializedEvents {
    /// Returns the serialized form of `notification` from the cache. On a cache miss, calls `make`
    /// to serialize it.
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

/// Always returns true. The cache is derived from the events, so it should not affect comparisons.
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
    /// The apps whose events to include, or `None` to include all apps.
    pub apps: Option<BTreeSet<AppName>>,
    /// If set, only events with one of these [`Event::watched_name`]s match. They are
    /// [folded](AppName::folded).
    pub names: Option<Arc<BTreeSet<AppName>>>,
    pub kinds: Kinds,
    /// The locks and elections to include, or `None` to include all of them. The `apps` filter does
    /// not apply to locks, because locks do not belong to an app.
    pub locks: Option<BTreeSet<LockKey>>,
    /// If set, only events about this lock request match.
    pub lock_request: Option<(LockKey, LockOwner)>,
    /// If set, only events with this [`Event::id`] (for example, an instance id) match.
    pub id: Option<SmolStr>,
    /// Include only events that end this session, or that add, change or remove one of its
    /// instances or lock requests.
    pub session: Option<SessionId>,
    /// Restricts the filter to events about the apps, locks and elections with these names.
    pub readable: Readable,
    /// The keys to include. Unlike with the other fields, `None` includes none, so that no filter
    /// reveals a key by accident (invariant S33).
    pub keys: Option<KeyFilter>,
}

impl EventFilter {
    /// Returns the filter that matches every event of the default kinds ([`Kinds::by_default`]).
    pub fn all() -> Self {
        Self { kinds: Kinds::by_default(), ..Self::default() }
    }

    pub fn wants(&self, notification: Notification<'_>) -> bool {
        self.kinds.has(notification.kind()) && self.covers(notification.event)
    }

    /// Returns whether the event matches this filter. An event can have several kinds, and the
    /// filter only needs to select one of them.
    pub fn matches_event(&self, event: &Event) -> bool {
        self.kinds.intersects(event.kinds()) && self.covers(event)
    }

    /// Returns whether the event meets all conditions of the filter other than `kinds`.
    fn covers(&self, event: &Event) -> bool {
        if let Some(key) = event.key() {
            return self.keys.as_ref().is_some_and(|keys| keys.matches(key))
                && self.id.as_ref().is_none_or(|id| id == key.as_str());
        }
        let of_apps = |apps: &BTreeSet<_>| event.app().is_some_and(|app| apps.contains(app));
        let of_names =
            |names: &BTreeSet<_>| event.watched_name().is_some_and(|it| names.contains(&it));
        let in_place = match event.lock() {
            Some(lock) => self.locks.as_ref().is_none_or(|locks| locks.contains(lock)),
            None => self.apps.as_ref().is_none_or(of_apps),
        };
        let name = || event.lock().map(|it| it.name.as_str()).or(event.app().map(AppName::as_str));
        in_place
            && self.names.as_deref().is_none_or(of_names)
            && (self.readable.is_all() || name().is_some_and(|name| self.readable.covers(name)))
            && self.id.as_ref().is_none_or(|id| event.id() == Some(id))
            && self.session.is_none_or(|session| event.affected_session() == Some(session))
            && self
                .lock_request
                .as_ref()
                .is_none_or(|(lock, by)| event.lock_request() == Some((lock, by)))
    }

    /// Returns whether the filter has any condition other than the event kind, such as an app or a
    /// session.
    pub fn is_narrow(&self) -> bool {
        self.id.is_some()
            || self.apps.is_some()
            || self.names.is_some()
            || self.session.is_some()
            || self.locks.is_some()
            || self.kinds.has(Kind::Key)
            || !self.readable.is_all()
    }

    /// Returns whether any event of the change matches.
    pub fn matches_change(&self, change: &Change) -> bool {
        change.events.iter().any(|event| self.matches_event(event))
    }
}
