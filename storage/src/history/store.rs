//! The ordered key-value store that holds the event history on disk.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The reason why a call to a [`Store`] failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("it is in use: {0}")]
    Busy(String),
    /// Data on the disk is unreadable.
    #[error("damaged: {0}")]
    Damaged(String),
    /// Data matches its checksum but cannot be decoded, so another version must have written it.
    #[error("{0}")]
    OtherVersion(String),
    /// sled panicked and must not be called again.
    #[error("sled panicked: {0}")]
    Panicked(String),
    #[error("{0}")]
    Io(String),
}

/// Keys and their values, in the order of the keys.
pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// An ordered key-value store on disk. All methods may block on disk I/O.
pub trait Store: Send + Sync {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError>;

    /// All keys with this prefix, and their values.
    fn all(&self, prefix: &[u8]) -> Result<Pairs, StoreError>;

    /// All keys in this range.
    fn keys(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Vec<u8>>, StoreError>;

    /// Writes a batch durably: once this returns, the batch survives a power failure.
    fn write(&self, batch: Batch) -> Result<(), StoreError>;

    /// The size of all files of the store, in bytes.
    fn bytes_on_disk(&self) -> Result<u64, StoreError>;

    /// Closes the store. If a store is dropped without this call, it may stay open.
    fn close(self: Box<Self>) -> Result<(), StoreError>;
}

/// Changes that are written together: the new value of each key, or `None` to remove it.
#[derive(Debug, Default)]
pub struct Batch(pub BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl Batch {
    pub(super) fn insert(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.0.insert(key.into(), Some(value.into()));
    }

    pub(super) fn remove(&mut self, key: impl Into<Vec<u8>>) {
        self.0.insert(key.into(), None);
    }
}
