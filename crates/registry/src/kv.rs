//! The types of the key-value store: entries, ranges of keys, and the operations of a transaction.
//!
//! Every write is a transaction, usually of one operation. `catalog/keys.rs` applies them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::access::Readable;
use crate::command::Condition;
use crate::names::{KeyName, Revision, SessionId, TokenName};

/// The value of a key: any bytes. Its `Debug` output is only its size, so that it cannot end up in a
/// log.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Value(pub Bytes);

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0.len())
    }
}

/// What is stored under a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub value: Value,
    /// A number that the writer stores with the value. The registry does not interpret it.
    pub flags: u64,
    /// The revision at which the key was created.
    pub created: Revision,
    /// The revision of the last change, used as the key's `ETag`.
    pub revision: Revision,
    /// The leader's wall clock at the last change, in milliseconds since 1970. Only for display.
    pub changed_at_ms: u64,
    pub holder: Option<Holder>,
    /// How often a session has acquired the key since it was created.
    pub acquisitions: u64,
    /// The token that last wrote the key, and whose quotas it counts against.
    pub token: Option<TokenName>,
}

/// The session that holds a key. Holding is advisory: it keeps other sessions from acquiring the key,
/// but not from writing or deleting it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub session: SessionId,
    /// The revision at which the session acquired the key.
    pub fencing_token: Revision,
}

/// The time for which a key cannot be acquired, because its holder's session has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockDelay {
    /// The cluster time at which the delay ends.
    pub until_ms: u64,
    /// The session's token, whose quota of bytes the delay counts against.
    pub token: Option<TokenName>,
}

impl Entry {
    /// Returns the session that holds the key.
    pub fn session(&self) -> Option<SessionId> {
        self.holder.map(|holder| holder.session)
    }

    /// Returns the approximate size of the entry in a response, in bytes.
    pub fn response_bytes(&self, key: &KeyName) -> usize {
        const FIELD_BYTES: usize = 128;
        FIELD_BYTES + key.as_str().len() + self.value.0.len()
    }
}

/// One key, or all keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyRange {
    Key(KeyName),
    /// The prefix may be empty, and need not end with `/`.
    Prefix(SmolStr),
}

impl KeyRange {
    /// Returns the key or the prefix. No key in the range sorts before it.
    pub fn start(&self) -> &str {
        match self {
            Self::Key(key) => key.as_str(),
            Self::Prefix(prefix) => prefix,
        }
    }

    pub fn contains(&self, key: &str) -> bool {
        match self {
            Self::Key(only) => only.as_str() == key,
            Self::Prefix(prefix) => key.starts_with(prefix.as_str()),
        }
    }
}

/// Formats the range as in a grant: `a/b` or `a/*`.
impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(key) => key.fmt(f),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
        }
    }
}

/// The keys of a range that a caller may read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyFilter {
    pub range: KeyRange,
    pub readable: Readable,
}

impl KeyFilter {
    /// Returns the filter that selects all keys of `range`.
    pub fn all(range: KeyRange) -> Self {
        Self { range, readable: Readable::default() }
    }

    pub fn matches(&self, key: &KeyName) -> bool {
        self.range.contains(key.as_str()) && self.readable.covers(key.as_str())
    }
}

/// One step of a transaction. If it fails, the whole transaction does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum KeyOperation {
    /// Returns the entries in a range. Fails if the range is one key, and that key does not exist.
    Get(KeyRange),
    /// Fails unless the condition holds. Returns the entry, if there is one, without its value.
    Check { key: KeyName, condition: Condition },
    /// Fails unless the session holds the key. Returns the entry without its value.
    CheckHolder { key: KeyName, session: SessionId },
    /// Returns the new entry without its value.
    Put(PutKey),
    /// Deletes a key if the condition holds. A key that does not exist is not an error.
    Delete { key: KeyName, condition: Condition },
    /// Deletes all keys with a prefix.
    DeletePrefix(SmolStr),
}

impl KeyOperation {
    /// Returns the keys that the operation may read or change.
    pub fn range(&self) -> KeyRange {
        match self {
            Self::Get(range) => range.clone(),
            Self::Check { key, .. }
            | Self::CheckHolder { key, .. }
            | Self::Put(PutKey { key, .. })
            | Self::Delete { key, .. } => KeyRange::Key(key.clone()),
            Self::DeletePrefix(prefix) => KeyRange::Prefix(prefix.clone()),
        }
    }

    pub fn is_write(&self) -> bool {
        matches!(self, Self::Put(_) | Self::Delete { .. } | Self::DeletePrefix(_))
    }
}

/// Creates or replaces a key. Writing the same value again counts as a change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PutKey {
    pub key: KeyName,
    /// The API limits its size to `VALUE_BYTES_MAX`.
    pub value: Value,
    pub flags: u64,
    pub condition: Condition,
    pub hold: Hold,
}

/// What a write does to the [`Holder`] of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hold {
    #[default]
    Unchanged,
    /// The write fails if another session holds the key.
    Acquire(SessionId),
    /// The write fails unless this session holds the key.
    Release(SessionId),
}

/// The reply to a transaction.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Transacted {
    /// The entries that the operations returned, in order.
    pub entries: Vec<(KeyName, Arc<Entry>)>,
    /// The number of keys that were deleted.
    pub deleted: u64,
}
