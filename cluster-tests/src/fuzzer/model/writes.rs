//! The model's input and output types. The checker builds them from log entries and the clients
//! build them from their requests, so that the two can be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use roster_wire::error::Code;

use super::{Found, KeyOptions, Lock, Operation, Owner};

/// An entry of the Raft log.
#[derive(Clone, Debug)]
pub struct Entry {
    pub revision: u64,
    pub term: u64,
    /// The cluster time of the entry, in milliseconds.
    pub time_ms: u64,
    pub author: Option<Author>,
    pub idempotency: Option<IdempotentRequest>,
    /// If the entry acquires a lock, the id that the receiving node assigned to the API call.
    /// Otherwise 0.
    pub call: u64,
    pub write: Write,
    /// The instances that still have an expired override (a state set by an operator) after this
    /// log entry. This happens because one log entry can remove only a limited number of overrides.
    pub postponed: BTreeSet<Key>,
}

/// The access token that was used for a write. `known_at` is the revision at which the token had
/// last changed, according to the node that authorized the write.
#[derive(Clone, Debug)]
pub struct Author {
    pub name: String,
    pub known_at: u64,
}

/// An idempotency key, with the digest of its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotentRequest {
    pub key: String,
    pub digest: (u64, u64),
}

/// Identifies an instance or a document.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub app: String,
    pub id: String,
}

impl Key {
    pub fn new(app: impl ToString, id: impl ToString) -> Self {
        Self { app: app.to_string(), id: id.to_string() }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.app, self.id)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Any,
    Absent,
    At(u64),
}

impl Condition {
    /// Checks the condition against the object's current revision, which is `None` if the object
    /// does not exist. The `exists` argument is the error to return if the object exists but should
    /// not.
    pub(super) fn check(self, current: Option<u64>, exists: Code) -> Result<(), Code> {
        match self {
            Self::Absent if current.is_some() => Err(exists),
            Self::At(revision) if current != Some(revision) => Err(Code::PreconditionFailed),
            Self::Any | Self::Absent | Self::At(_) => Ok(()),
        }
    }

    pub(super) fn holds(self, current: Option<u64>) -> bool {
        self.check(current, Code::KeyExists).is_ok()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    PutApp {
        app: String,
        min_available: Option<u64>,
        condition: Condition,
    },
    DeleteApp {
        app: String,
        cascade: bool,
        condition: Condition,
    },
    Register(Register),
    Patch(Patch),
    Deregister {
        key: Key,
        incarnation: Option<u64>,
        condition: Condition,
    },
    Batch(Vec<Self>),
    PutOverride {
        key: Key,
        state: &'static str,
        expires_in_ms: Option<u64>,
        force: bool,
    },
    ClearOverride(Key),
    PutDocument {
        key: Key,
        value: String,
        creates_app: bool,
        condition: Condition,
    },
    DeleteDocument {
        key: Key,
        condition: Condition,
    },
    OpenSession {
        name: String,
        ttl_ms: Option<u64>,
        host: Option<super::OnHost>,
        options: Option<KeyOptions>,
    },
    Transact(Vec<Operation>),
    CloseSession(u64),
    DrainHost {
        host: String,
        force: bool,
    },
    ResumeHost(String),
    TransferHost {
        host: String,
        owner: String,
    },
    Acquire {
        lock: Lock,
        by: Owner,
        is_shared: bool,
        waits: bool,
    },
    Leave {
        lock: Lock,
        by: Owner,
        call: Option<u64>,
        releases: bool,
    },
    Release {
        lock: Lock,
        token: u64,
        by: Option<Owner>,
    },
    Break {
        lock: Lock,
        token: Option<u64>,
    },
    /// Evicts sessions. Each session is listed with the revision at which it was opened or last
    /// renewed by a write.
    Evict {
        term: u64,
        sessions: Vec<(u64, u64)>,
    },
    Suspect {
        term: u64,
        sessions: Vec<(u64, u64, bool)>,
    },
    Tick,
    PutToken {
        name: String,
        /// True if the token permits everything that the clients attempt, and false if it permits
        /// nothing. The model has no partial grants.
        has_grants: bool,
        quotas: Quotas,
    },
    DeleteToken {
        name: String,
        delete_persistent: bool,
    },
    PutShardSet {
        set: String,
        workers: String,
    },
    DeleteShardSet(String),
    /// A write that the cluster rejected because it exceeded the token's byte quota. The model does
    /// not track sizes in bytes, so it cannot predict this rejection. The checker therefore passes
    /// this variant to the model instead of the original write.
    BeyondBytes {
        token: String,
        /// Whether the write may add a member to a hash ring. Ring members count towards the
        /// token's byte quota, so such a write can exceed the quota even if the token owns no
        /// objects.
        may_join: bool,
    },
    /// A write that changes nothing in the model.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quotas {
    pub objects: Option<u64>,
    pub shard_sets: Option<u64>,
    /// Whether the byte quota is smaller than any single object.
    pub has_few_bytes: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Register {
    pub key: Key,
    /// The instance's address, unless that is a name.
    pub ip: Option<IpAddr>,
    pub session: Option<u64>,
    pub ttl_ms: Option<u64>,
    pub takeover: bool,
    pub creates_app: bool,
    pub condition: Condition,
    pub health: &'static str,
    pub metadata: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Patch {
    pub key: Key,
    pub incarnation: Option<u64>,
    pub condition: Condition,
    pub health: Option<&'static str>,
    /// True if all metadata is removed first.
    pub clears: bool,
    pub metadata: BTreeMap<String, Option<String>>,
}

impl Write {
    /// Returns a name by which the checker can recognize this write on both clients and nodes. This
    /// is the unique value of the `write` metadata key if there is one, or else the write's `Debug`
    /// output.
    pub fn name(&self) -> String {
        let mark = match self {
            Self::Register(register) => register.metadata.get("write"),
            Self::Patch(patch) => patch.metadata.get("write").and_then(Option::as_ref),
            _ => None,
        };
        mark.cloned().unwrap_or_else(|| format!("{self:?}"))
    }

    /// Returns whether the write can increase storage usage. Only such writes can be rejected by a
    /// byte quota.
    pub fn may_grow(&self) -> bool {
        matches!(
            self,
            Self::PutApp { .. }
                | Self::Register(_)
                | Self::Patch(_)
                | Self::PutOverride { state: "maintenance", .. }
                | Self::DrainHost { .. }
                | Self::PutDocument { .. }
                | Self::OpenSession { .. }
                | Self::Acquire { .. }
                | Self::Transact(_)
                | Self::PutShardSet { .. }
                | Self::Other
        )
    }

    /// Returns the log entries that a node splits this write into. No entry contains the same
    /// instance twice. If `are_tiny` is set, each entry contains one item.
    pub fn entries(&self, are_tiny: bool) -> Vec<Self> {
        let Self::Batch(items) = self else { return vec![self.clone()] };
        let mut entries = vec![Vec::new()];
        let mut keys = BTreeSet::new();
        for item in items {
            let (Self::Register(Register { key, .. }) | Self::Deregister { key, .. }) = item else {
                unreachable!("a batch has no {item:?}")
            };
            if !keys.insert(key) || (are_tiny && keys.len() > 1) {
                keys = [key].into();
                entries.push(Vec::new());
            }
            entries.last_mut().expect("there is one").push(item.clone());
        }
        entries.into_iter().map(Self::Batch).collect()
    }
}

/// The result of a write in the model. It contains only the information that a client can see
/// through the HTTP API.
pub type ModelResult = Result<Reply, Code>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Done,
    Put {
        created: bool,
    },
    Registered {
        created: bool,
        incarnation: u64,
    },
    Changed {
        incarnation: u64,
    },
    Opened(u64),
    Holds(u64),
    Waits,
    /// The error code of each item of a batch, or `None` for an item that succeeded.
    Each(Vec<Option<Code>>),
    /// A transaction has succeeded.
    Found(Vec<Found>),
    /// A transaction has failed at the operation with this index.
    FailedAt(usize),
}
