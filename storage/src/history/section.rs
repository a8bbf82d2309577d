//! Stores several histories in one database. Each history has its own section: the keys that are
//! prefixed with its number.

use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::HistoryError;
use super::store::{Batch, Pairs, Store, StoreError};

/// An open database that several event histories share. It is closed when the last `Section` that
/// refers to it is dropped.
struct Database {
    /// `None` only while the database is being dropped.
    store: Option<Box<dyn Store>>,
    /// Serializes writes, so that each batch is synced to disk before the next batch is written.
    /// See `sled_store.rs` for the reason.
    writing: Mutex<()>,
    /// The error that disabled the database, if any. It also disables every history that is stored
    /// in the database.
    failed: OnceLock<HistoryError>,
}

impl Drop for Database {
    /// Closes sled, unless an error has occurred. Closing sled after an error could hang.
    fn drop(&mut self) {
        if self.failed.get().is_none()
            && let Some(store) = self.store.take()
        {
            // An error cannot be returned from here; the next start checks the directory.
            let _ = store.close();
        }
    }
}

/// The part of a shared database that stores one event history. A section has the same methods as
/// [`Store`]. It prefixes every key with `number`, which keeps its keys separate from those of
/// other sections.
pub(super) struct Section {
    database: Arc<Database>,
    number: u8,
}

impl Section {
    /// Returns all sections of a store, starting with number 0.
    pub fn all_of(store: Box<dyn Store>) -> impl Iterator<Item = Self> {
        let database = Arc::new(Database {
            store: Some(store),
            writing: Mutex::default(),
            failed: OnceLock::new(),
        });
        (0..=u8::MAX).map(move |number| Self { database: database.clone(), number })
    }

    /// The error that has disabled the database. Once it is set, the store is not called again.
    pub fn failed(&self) -> &OnceLock<HistoryError> {
        &self.database.failed
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.store()?.get(&self.with_number(key))
    }

    pub fn all(&self, prefix: &[u8]) -> Result<Pairs, StoreError> {
        let pairs = self.store()?.all(&self.with_number(prefix))?;
        Ok(pairs.into_iter().map(|(key, value)| (without_number(key), value)).collect())
    }

    pub fn keys(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Vec<u8>>, StoreError> {
        let range = self.with_number(range.start())..=self.with_number(range.end());
        Ok(self.store()?.keys(range)?.into_iter().map(without_number).collect())
    }

    pub fn write(&self, Batch(changes): Batch) -> Result<(), StoreError> {
        let changes = changes.into_iter().map(|(key, value)| (self.with_number(&key), value));
        let _writing = self.database.writing.lock();
        self.store()?.write(Batch(changes.collect()))
    }

    /// The size of the whole database.
    pub fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        self.store()?.bytes_on_disk()
    }

    fn store(&self) -> Result<&dyn Store, StoreError> {
        match (&self.database.store, self.failed().get()) {
            (Some(store), None) => Ok(&**store),
            (_, Some(error)) => Err(StoreError::Io(error.to_string())),
            (None, None) => Err(StoreError::Io("it is closed".into())),
        }
    }

    fn with_number(&self, key: &[u8]) -> Vec<u8> {
        [&[self.number], key].concat()
    }
}

fn without_number(key: Vec<u8>) -> Vec<u8> {
    key.into_iter().skip(1).collect()
}
