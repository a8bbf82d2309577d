//! Frees the disk space of removed files on a separate thread, in small steps.
//!
//! The Raft log is stored in files called chunks. The log's writer thread removes old chunks, and
//! cannot sync new writes while it does so. In measurements, freeing a 32 MiB chunk took 20 to 36
//! ms, so purging ten chunks would delay all writes by a quarter of a second.
//!
//! Removing a file that is still open only removes its name, which is fast. This module therefore
//! opens the chunks before the writer removes them, and truncates them step by step afterwards.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::thread::{self, JoinHandle};

/// The number of bytes freed per step. Small, because a sync on the same disk has to wait for the
/// current step.
const STEP_BYTES: u64 = 2 * 1024 * 1024;

/// Handles of log files that may be removed soon. Keeping a file open makes its removal fast, since
/// its disk space is not freed until [`Self::free_removed`].
pub(super) struct OpenFiles(Vec<File>);

impl OpenFiles {
    /// Opens the files, skipping any that cannot be opened. If a skipped file is later removed, its
    /// space is freed all at once instead of gradually.
    pub fn open(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let open = |path| OpenOptions::new().write(true).open(path).ok();
        Self(paths.into_iter().filter_map(open).collect())
    }

    /// Frees the space of the removed files on a new thread, and closes the other files. Returns
    /// the thread, or `None` if no file was removed. If no thread can be started, frees the space
    /// immediately and returns `None`.
    ///
    /// The thread need not be joined. If the process exits first, the operating system frees the
    /// remaining space.
    #[expect(clippy::disallowed_methods, reason = "nothing waits for the thread")]
    pub fn free_removed(self) -> Option<JoinHandle<io::Result<()>>> {
        let Self(mut files) = self;
        files.retain(|file| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0));
        if files.is_empty() {
            return None;
        }
        let freeing = thread::Builder::new().name("freeing".into());
        freeing.spawn(move || files.into_iter().try_for_each(free)).ok()
    }
}

fn free(file: File) -> io::Result<()> {
    let mut length = file.metadata()?.len();
    while length > 0 {
        length = length.saturating_sub(STEP_BYTES);
        file.set_len(length)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_removed_files_are_freed() {
        let dir = tempfile::tempdir().expect("a directory");
        let [retained, removed] = ["retained", "removed"].map(|name| dir.path().join(name));
        let length = 2 * STEP_BYTES + 1;
        for path in [&retained, &removed] {
            File::create(path).and_then(|file| file.set_len(length)).expect("disk space");
        }
        let held =
            OpenFiles::open([retained.clone(), removed.clone(), dir.path().join("never there")]);
        let seen = File::open(&removed).expect("it is there");
        std::fs::remove_file(&removed).expect("it is removed");
        let freeing = held.free_removed().expect("there is work");
        freeing.join().expect("no panic").expect("it is freed");
        assert_eq!(seen.metadata().expect("it is open").len(), 0);
        assert_eq!(std::fs::metadata(&retained).expect("it is there").len(), length);
        assert!(OpenFiles::open([retained]).free_removed().is_none());
    }
}
