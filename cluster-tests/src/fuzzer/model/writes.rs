//! The model's input and output. The checker makes them from log entries, and the clients from
//! their requests, so that both can be compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use roster_wire::error::Code;

use super::{Lock, Owner};

/// An entry of the Raft log.
#[derive(Clone, Debug)]
pub struct Entry {
    pub revision: u64,
    pub term: u64,
    /// Cluster time.
    pub time_ms: u64,
    pub author: Option<Author>,
    pub repeatable: Option<Repeatable>,
    /// The number that a node has given to a request for a lock.
    pub call: u64,
    pub write: Write,
    /// The overrides that stay even if they are due, because an entry may end only a few.
    pub postponed: BTreeSet<Key>,
}

/// A token, with its revision as the node of the request knew it.
#[derive(Clone, Debug)]
pub struct Author {
    pub name: String,
    pub known_at: u64,
}

/// An idempotency key, with the digest of its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repeatable {
    pub key: String,
    pub digest: (u64, u64),
}

/// An instance or a document.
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
    /// `current` is the revision of the object, if it exists.
    pub(super) fn check(self, current: Option<u64>, exists: Code) -> Result<(), Code> {
        match self {
            Self::Absent if current.is_some() => Err(exists),
            Self::At(revision) if current != Some(revision) => Err(Code::PreconditionFailed),
            Self::Any | Self::Absent | Self::At(_) => Ok(()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    PutApp {
        app: String,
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
    },
    CloseSession(u64),
    DrainHost(String),
    ResumeHost(String),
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
    /// Each session with the revision of its last touch.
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
        /// The model knows only tokens that may do all that clients try, or none of it.
        has_grants: bool,
        quotas: Quotas,
    },
    DeleteToken(String),
    PutShardSet {
        set: String,
        workers: String,
    },
    DeleteShardSet(String),
    /// Stands for a write that was rejected for the bytes of this token, which the model does not count.
    BeyondBytes {
        token: String,
        /// True if it may enlarge a ring, for which even a token without objects needs room.
        may_join: bool,
    },
    /// Changes nothing that the model has.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quotas {
    pub objects: Option<u64>,
    pub shard_sets: Option<u64>,
    /// True if the quota on bytes is less than any object takes.
    pub has_few_bytes: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Register {
    pub key: Key,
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
    /// Returns the text by which clients and nodes know this write: its metadata `write`, which no
    /// other one has, or else all of it.
    pub fn name(&self) -> String {
        let mark = match self {
            Self::Register(register) => register.metadata.get("write"),
            Self::Patch(patch) => patch.metadata.get("write").and_then(Option::as_ref),
            _ => None,
        };
        mark.cloned().unwrap_or_else(|| format!("{self:?}"))
    }

    /// Returns whether it may make something larger, so that a quota on bytes may reject it.
    pub fn may_grow(&self) -> bool {
        matches!(
            self,
            Self::PutApp { .. }
                | Self::Register(_)
                | Self::Patch(_)
                | Self::PutOverride { .. }
                | Self::PutDocument { .. }
                | Self::OpenSession { .. }
                | Self::Acquire { .. }
                | Self::PutShardSet { .. }
                | Self::Other
        )
    }

    /// Returns the entries that a node makes of this write. None of them has an instance twice,
    /// and tiny ones have one item.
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

/// A response, as far as the HTTP API tells it.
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
    /// The rejections of a batch's items.
    Each(Vec<Option<Code>>),
}
