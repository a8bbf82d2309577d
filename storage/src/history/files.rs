//! Stores the large blocks of the event history in plain files, next to the sled database. A block
//! is a group of consecutive changes. A file is a sequence of blocks in the format of `block.rs`,
//! with nothing in between. sled would write each block two to three times and copy it even more
//! often; here it is written once. Small blocks, which grow and are rewritten with every sync, stay
//! in sled.
//!
//! - A block's index row in sled has its location ([`BlockLocation`]). The row is written after the
//!   block is synced, so every row refers to data that survives a power failure. Data without a row
//!   is unused.
//! - Blocks are appended to a file until it is full or the process ends. After a restart, a new
//!   file begins.
//! - A file is deleted once no row refers to it and the sled batch that removed the last row is
//!   synced.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::store::StoreError;
use crate::disk::fsync_dir;

/// The location of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BlockLocation {
    /// The file's number, from 1.
    pub file: u64,
    /// The offset of the block in the file, in bytes.
    pub offset: u64,
}

/// The files that store a history's large blocks. Only the writing thread uses this type.
#[derive(Debug)]
pub(super) struct Files {
    folder: PathBuf,
    /// The size at which a file is full, so that the next block begins a new file.
    full_bytes: u64,
    /// The numbers of all files, ascending.
    numbers: Vec<u64>,
    /// The newest file, if more blocks can be appended to it.
    open: Option<Open>,
}

#[derive(Debug)]
struct Open {
    number: u64,
    file: File,
    bytes: u64,
    /// True if the file grew since the last sync.
    grew: bool,
    /// True once the directory entry of the file is synced.
    dir_synced: bool,
}

impl Files {
    /// Lists the files in the folder.
    pub fn open(folder: &Path, full_bytes: u64) -> io::Result<Self> {
        let mut numbers = numbers(folder)?;
        numbers.sort_unstable();
        Ok(Self { folder: folder.to_owned(), full_bytes, numbers, open: None })
    }

    /// Appends a block. It is durable after the next [`Self::sync`].
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<BlockLocation> {
        if self.open.as_ref().is_some_and(|open| open.bytes >= self.full_bytes) {
            self.sync()?;
            self.open = None;
        }
        let open = match &mut self.open {
            Some(open) => open,
            None => {
                let number = self.numbers.last().map_or(1, |newest| newest + 1);
                let file = File::create_new(path(&self.folder, number))?;
                self.numbers.push(number);
                self.open.insert(Open { number, file, bytes: 0, grew: false, dir_synced: false })
            }
        };
        open.file.write_all(bytes)?;
        let offset = open.bytes;
        open.bytes += bytes.len() as u64;
        open.grew = true;
        Ok(BlockLocation { file: open.number, offset })
    }

    /// Makes all appended blocks durable: they survive a power failure.
    pub fn sync(&mut self) -> io::Result<()> {
        let Some(open) = &mut self.open else { return Ok(()) };
        if open.grew {
            open.file.sync_data()?;
            open.grew = false;
        }
        if !open.dir_synced {
            fsync_dir(&self.folder).map_err(io::Error::other)?;
            open.dir_synced = true;
        }
        Ok(())
    }

    /// Deletes files, oldest first, and stops before the first one that is needed or still open.
    pub fn trim(&mut self, is_needed: impl Fn(u64) -> bool) -> io::Result<()> {
        while let Some(oldest) = self.closed().first().copied() {
            if is_needed(oldest) {
                break;
            }
            self.delete(oldest)?;
        }
        Ok(())
    }

    /// Deletes all files except the `needed` ones and the one that is open for appending.
    pub fn keep(&mut self, needed: &BTreeSet<u64>) -> io::Result<()> {
        let closed = self.closed().to_vec();
        closed.into_iter().filter(|n| !needed.contains(n)).try_for_each(|n| self.delete(n))
    }

    /// Returns the numbers of all files except the one that is open for appending.
    fn closed(&self) -> &[u64] {
        &self.numbers[..self.numbers.len() - usize::from(self.open.is_some())]
    }

    fn delete(&mut self, number: u64) -> io::Result<()> {
        match fs::remove_file(path(&self.folder, number)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            Ok(()) | Err(_) => self.numbers.retain(|n| *n != number),
        }
        Ok(())
    }

    /// Returns whether all appended blocks are durable.
    #[cfg(test)]
    pub fn is_synced(&self) -> bool {
        self.open.as_ref().is_none_or(|open| open.dir_synced && !open.grew)
    }
}

/// Reads a block of `bytes` bytes.
pub(super) fn read(
    folder: &Path,
    location: BlockLocation,
    bytes: u64,
) -> Result<Vec<u8>, StoreError> {
    let path = path(folder, location.file);
    let classify = |e: io::Error| {
        let why = format!("cannot read {}: {e}", path.display());
        match Errno::from_io_error(&e) {
            // A bad sector or a missing file affects only some blocks, so report `Damaged`. An `Io`
            // error would disable the whole history.
            Some(Errno::NOENT | Errno::IO | Errno::BADMSG | Errno::UCLEAN) => {
                StoreError::Damaged(why)
            }
            None if e.kind() == io::ErrorKind::UnexpectedEof => StoreError::Damaged(why),
            Some(_) | None => StoreError::Io(why),
        }
    };
    let file = File::open(&path).map_err(classify)?;
    // Check the length before allocating.
    let length = file.metadata().map_err(classify)?.len();
    if location.offset.checked_add(bytes).is_none_or(|end| end > length) {
        return Err(StoreError::Damaged(format!("{} is cut short", path.display())));
    }
    let mut block = vec![0; bytes as usize];
    file.read_exact_at(&mut block, location.offset).map_err(classify)?;
    Ok(block)
}

/// The size of all files in the folder, in bytes.
pub(super) fn bytes_on_disk(folder: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for number in numbers(folder)? {
        match fs::metadata(path(folder, number)) {
            Ok(file) => bytes += file.len(),
            // The file was deleted meanwhile.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
    }
    Ok(bytes)
}

const PREFIX: &str = "blocks-";

fn path(folder: &Path, number: u64) -> PathBuf {
    folder.join(file_name(number))
}

fn file_name(number: u64) -> String {
    format!("{PREFIX}{number:08}")
}

fn numbers(folder: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        let number = number.and_then(|number| number.parse::<u64>().ok());
        // Files with other names do not belong to the history, and stay.
        numbers.extend(number.filter(|n| (1..u64::MAX).contains(n) && name == *file_name(*n)));
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(folder: &Path) -> Files {
        Files::open(folder, 10).expect("it opens")
    }

    fn location(file: u64, offset: u64) -> BlockLocation {
        BlockLocation { file, offset }
    }

    #[test]
    fn blocks_can_be_read_back_and_a_restart_begins_a_new_file() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        let mut first = files(temp_dir.path());
        let spots: Vec<_> =
            [&b"seven b"[..], b"six by", b"x"].map(|b| first.append(b).expect("room")).into();
        assert_eq!(spots, [location(1, 0), location(1, 7), location(2, 0)], "10 bytes fill a file");
        first.sync().expect("it works");
        let mut second = files(temp_dir.path());
        assert_eq!(second.append(b"y").expect("room"), location(3, 0));
        let block = |location, bytes| read(temp_dir.path(), location, bytes).expect("it is there");
        assert_eq!(block(spots[0], 7), b"seven b");
        assert_eq!(block(spots[1], 6), b"six by");
        assert_eq!(bytes_on_disk(temp_dir.path()).expect("it works"), 15);
    }

    #[test]
    fn a_missing_or_truncated_block_is_damage() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        files(temp_dir.path()).append(b"abc").expect("room");
        for (location, bytes) in [
            (location(1, 0), 4),
            (location(1, 3), 1),
            (location(1, u64::MAX), 2),
            (location(2, 0), 1),
        ] {
            let read = read(temp_dir.path(), location, bytes);
            assert!(matches!(read, Err(StoreError::Damaged(_))), "{location:?} {read:?}");
        }
    }

    #[test]
    fn trimming_stops_at_a_needed_file_and_keeps_the_open_one() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        let mut files = files(temp_dir.path());
        for _ in 0..4 {
            files.append(&[0; 10]).expect("room");
        }
        files.trim(|number| number == 3).expect("it works");
        assert_eq!(numbers(temp_dir.path()).expect("it works").len(), 2);
        files.trim(|_| false).expect("it works");
        assert_eq!(numbers(temp_dir.path()).expect("it works"), [4]);
        assert_eq!(files.append(b"more").expect("room"), location(5, 0));
    }

    #[test]
    fn unneeded_files_are_deleted_and_foreign_files_stay() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        for other in
            ["blocks-0000000x", "blocks-7", "blocks-00000000", "blocks-18446744073709551615"]
        {
            fs::write(temp_dir.path().join(other), "not ours").expect("written");
        }
        let mut files = files(temp_dir.path());
        for _ in 0..5 {
            files.append(&[0; 10]).expect("room");
        }
        files.keep(&[2, 4].into()).expect("it works");
        let mut left = numbers(temp_dir.path()).expect("it works");
        left.sort_unstable();
        assert_eq!(left, [2, 4, 5], "the newest takes more");
        assert_eq!(fs::read_dir(temp_dir.path()).expect("a folder").count(), 3 + 4);
    }

    #[test]
    fn appended_blocks_are_durable_after_a_sync() {
        let temp_dir = tempfile::tempdir().expect("a folder");
        let mut files = files(temp_dir.path());
        files.append(b"abc").expect("room");
        assert!(!files.is_synced());
        files.sync().expect("it works");
        assert!(files.is_synced());
        files.append(b"def").expect("room");
        assert!(!files.is_synced());
    }
}
