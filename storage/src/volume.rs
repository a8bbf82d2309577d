//! An abstraction of the volume that holds a node's data directory. A volume provides the Raft log
//! and the database for the event history. Both use their own threads and files, so simulations use
//! this abstraction to replace them with in-memory implementations.

use std::fmt::Debug;
use std::io;
use std::path::Path;

use crate::disk::{DiskError, Log, LogFiles, LogOptions, Repair};
use crate::history::{Sled, Store, StoreError};

/// The place where a node keeps its Raft log and its event history.
pub trait Volume: Debug + Send + Sync {
    /// Opens the log in `dir`, creating the directory and the log if necessary. Also returns the
    /// repairs made: writes that a crash left incomplete are removed from the end of the log.
    fn open_log(
        &self,
        dir: &Path,
        options: LogOptions,
    ) -> Result<(Box<dyn Log>, Vec<Repair>), DiskError>;

    /// Opens the history's store in `dir`, creating the directory and the store if necessary. For
    /// `segment_bytes`, see [`crate::history::Sizes`].
    fn open_store(&self, dir: &Path, segment_bytes: usize) -> Result<Box<dyn Store>, StoreError>;

    /// Returns the free space in bytes on the file system of `dir`, excluding space reserved for
    /// root.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
}

/// The machine's file system, with raft-log for the log and sled for the history.
#[derive(Clone, Copy, Debug)]
pub struct FileSystem;

impl Volume for FileSystem {
    fn open_log(
        &self,
        dir: &Path,
        options: LogOptions,
    ) -> Result<(Box<dyn Log>, Vec<Repair>), DiskError> {
        let (log, repairs) = LogFiles::open(dir, options)?;
        Ok((Box::new(log), repairs))
    }

    fn open_store(&self, dir: &Path, segment_bytes: usize) -> Result<Box<dyn Store>, StoreError> {
        Ok(Box::new(Sled::open(dir, segment_bytes)?))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let file_system = rustix::fs::statvfs(dir)?;
        Ok(file_system.f_bavail.saturating_mul(file_system.f_frsize))
    }
}
