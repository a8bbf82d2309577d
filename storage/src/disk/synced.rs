//! The file `SYNCED` in the log's directory stores a high-water mark: the position up to which the
//! log is known to be durable. A log that ends before this position has lost acknowledged data.
//!
//! The position is written after each fsync of the log, but is not synced itself, which would double
//! the cost of a write. So it is exact after a crash of the process, and may be too low after a
//! power failure. It is never too high.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::{DiskError, fsync_dir};

const FILE: &str = "SYNCED";

/// An open `SYNCED` file, which stores the position up to which the Raft log is durable. The
/// position is a byte offset from the start of the log. It counts the bytes of all log files,
/// including deleted ones.
#[derive(Debug)]
pub(super) struct Synced(File);

impl Synced {
    /// Reads the `SYNCED` file in `dir`, and returns the byte offset up to which the log is known
    /// to be durable. Returns 0 if the file is missing or damaged.
    pub fn read(dir: &Path) -> Result<u64, DiskError> {
        let path = dir.join(FILE);
        match std::fs::read(&path) {
            Ok(bytes) => Ok(decode(&bytes).unwrap_or(0)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(e) => Err(DiskError::io("read", &path)(e)),
        }
    }

    /// Opens or creates the file, and stores `position` durably.
    pub fn open(dir: &Path, position: u64) -> Result<Self, DiskError> {
        let path = dir.join(FILE);
        let open = || {
            let file = File::options().write(true).create(true).truncate(false).open(&path)?;
            file.write_all_at(encode(position).as_flattened(), 0)?;
            file.sync_all().map(|()| file)
        };
        let file = open().map_err(DiskError::io("write", &path))?;
        fsync_dir(dir)?;
        Ok(Self(file))
    }

    /// Records that the log is durable up to `position`. Write errors are ignored, because the file
    /// then keeps the previous position, and a position that is too low is safe.
    pub fn advance(&self, position: u64) {
        drop(self.0.write_all_at(encode(position).as_flattened(), 0));
    }
}

/// Encodes the position followed by its bitwise complement, which serves to detect damage.
fn encode(position: u64) -> [[u8; 8]; 2] {
    [position, !position].map(u64::to_be_bytes)
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let position = u64::from_be_bytes(*bytes.first_chunk()?);
    (bytes == encode(position).as_flattened()).then_some(position)
}
