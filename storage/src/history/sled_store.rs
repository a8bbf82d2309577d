//! A wrapper around the sled database that turns all its failures, including panics, into errors.
//!
//! A panic inside sled is treated as database corruption. After a panic, sled is never called
//! again, not even to close it, because the call could hang.
//!
//! # Durability
//!
//! sled's `flush` writes its buffers with `sync_file_range`, which does not protect against a power
//! failure. The wrapper therefore calls `fdatasync` on sled's data file after each flush, using its
//! own file handle. When the store is opened, the wrapper syncs the directory entries of sled's
//! files. It also syncs the file `conf`, which sled writes once and never syncs.
//!
//! sled divides its data file into segments. It reuses a segment as soon as newer copies of the
//! segment's data have been flushed. If those copies are not synced yet, a power failure could lose
//! both the old and the new data. To prevent this, the wrapper writes only one batch between two
//! syncs, and does not flush until the whole batch is written. It also disables sled's background
//! flusher.
//!
//! sled stores up to 17 values in one page. If a page is larger than a quarter of a segment, sled
//! writes it to a separate file that is never synced. [`super::Sizes`] keeps pages below that size.

use std::any::Any;
use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use sled::Db;

use super::store::{Batch, Pairs, Store, StoreError};
use crate::disk::{ensure_dir, fsync_dir};

/// The size of sled's page cache, which holds the pages that were last written or read.
const CACHE_BYTES: u64 = 16 * 1024 * 1024;

/// An open sled database.
pub(crate) struct Sled {
    sled: ManuallyDrop<Db>,
    /// The file with sled's log, which contains all of its data.
    data: File,
}

impl Sled {
    /// Opens the directory, creating it if it does not exist.
    pub fn open(dir: &Path, segment_bytes: usize) -> Result<Self, StoreError> {
        ensure_dir(dir).map_err(|e| StoreError::Io(e.to_string()))?;
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .segment_size(segment_bytes);
        let sled = call_sled(|| config.open())?;
        let sled = ManuallyDrop::new(sled);
        let data = sync_files(dir).map_err(|e| StoreError::Io(e.to_string()))?;
        Ok(Self { sled, data })
    }
}

impl Store for Sled {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        call_sled(|| Ok(self.sled.get(key)?.map(|value| value.to_vec())))
    }

    fn all(&self, prefix: &[u8]) -> Result<Pairs, StoreError> {
        let copy = |(key, value): (sled::IVec, sled::IVec)| (key.to_vec(), value.to_vec());
        call_sled(|| self.sled.scan_prefix(prefix).map(|pair| pair.map(copy)).collect())
    }

    fn keys(&self, range: RangeInclusive<Vec<u8>>) -> Result<Vec<Vec<u8>>, StoreError> {
        call_sled(|| self.sled.range(range).keys().map(|key| Ok(key?.to_vec())).collect())
    }

    fn write(&self, Batch(changes): Batch) -> Result<(), StoreError> {
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        call_sled(|| {
            self.sled.apply_batch(batch)?;
            self.sled.flush()
        })?;
        self.data.sync_data().map_err(|e| StoreError::Io(format!("cannot sync its file: {e}")))
    }

    fn bytes_on_disk(&self) -> Result<u64, StoreError> {
        call_sled(|| self.sled.size_on_disk())
    }

    fn close(self: Box<Self>) -> Result<(), StoreError> {
        let sled = ManuallyDrop::into_inner(self.sled);
        call_sled(move || {
            drop(sled);
            Ok(())
        })
    }
}

/// Syncs sled's files and their directory entries.
fn sync_files(dir: &Path) -> io::Result<File> {
    File::open(dir.join("conf"))?.sync_all()?;
    let data = File::options().read(true).write(true).open(dir.join("db"))?;
    data.sync_all()?;
    fsync_dir(dir)?;
    dir.parent().map_or(Ok(()), fsync_dir)?;
    Ok(data)
}

/// Calls sled, and turns panics and errors into [`StoreError`].
fn call_sled<T>(enter: impl FnOnce() -> sled::Result<T>) -> Result<T, StoreError> {
    match catch_unwind(AssertUnwindSafe(enter)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(sled::Error::Io(e))) if e.to_string().contains("could not acquire lock") => {
            Err(StoreError::Busy(e.to_string()))
        }
        Ok(Err(sled::Error::Io(e))) if e.kind() != io::ErrorKind::UnexpectedEof => {
            Err(StoreError::Io(e.to_string()))
        }
        Ok(Err(e)) => Err(StoreError::Damaged(e.to_string())),
        Err(panic) => Err(StoreError::Panicked(panic_message(&*panic))),
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "no message".to_owned())
}
