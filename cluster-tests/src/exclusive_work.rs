//! Detects when two processes work on the same shard, using one folder of lock files per shard.
//!
//! A worker creates its own file in the shard's folder when it starts work, and removes the file
//! when it stops. If the worker finds a second file there, the process with the older fencing token
//! must be dead or frozen, and the worker removes that process's file. Anything else is a
//! violation, and is recorded for the test to find. Each file is named after its process and
//! fencing token, so a frozen process that resumes cannot remove the file of its successor.

use std::cmp::min_by_key;
use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use rustix::time::{ClockId, clock_gettime};

/// Folder of the lock files, shared by all processes of a test.
#[derive(Clone, Debug)]
pub struct LockFiles(PathBuf);

/// The two parts of a lock file's name: the worker's pid and its fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockEntry {
    pub pid: u32,
    pub fencing_token: u64,
}

impl LockFiles {
    /// Keeps the lock files in `folder`, which must exist.
    pub fn in_folder(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    /// Takes the lock of a shard. If another live process has it, records this violation and
    /// returns its description.
    pub fn take(&self, shard: &str, own: LockEntry) -> Result<(), String> {
        fs::create_dir_all(self.folder(shard)).expect("a folder");
        fs::write(self.file(shard, own), "").expect("written");
        for other in self.entries(shard).filter(|entry| *entry != own) {
            let older = min_by_key(own, other, |entry| entry.fencing_token);
            let is_same_token = own.fencing_token == other.fencing_token;
            // Check that the other file still exists: its process may have just finished its work.
            if (is_same_token || !self.may_be_replaced(older.pid))
                && self.file(shard, other).exists()
            {
                return Err(self.violated(shard, own, other));
            }
            self.unlock(shard, older);
        }
        Ok(())
    }

    /// Removes a lock file, unless another process has done so.
    pub fn unlock(&self, shard: &str, entry: LockEntry) {
        if let Err(e) = fs::remove_file(self.file(shard, entry)) {
            assert_eq!(e.kind(), ErrorKind::NotFound, "the lock of {shard}: {e}");
        }
    }

    /// Returns all locked shards.
    pub fn all(&self) -> BTreeMap<String, LockEntry> {
        let shards =
            names_in(&self.0).filter_map(|name| Some(unescaped(name.strip_prefix("shard-")?)));
        let newest = |shard: &str| self.entries(shard).max_by_key(|entry| entry.fencing_token);
        shards.filter_map(|shard| Some((shard.clone(), newest(&shard)?))).collect()
    }

    /// Returns the recorded violations, if there are any.
    pub fn violations(&self) -> Option<String> {
        fs::read_to_string(self.0.join("VIOLATIONS")).ok()
    }

    /// Allows other processes to take over the locks of process `pid`. Call before freezing it.
    pub fn will_be_frozen(&self, pid: u32) {
        fs::write(self.frozen(pid), "").expect("noted");
    }

    /// Reverts [`will_be_frozen`](Self::will_be_frozen). Call after the resumed process has stopped
    /// its former work.
    pub fn has_resumed(&self, pid: u32) {
        fs::remove_file(self.frozen(pid)).expect("it was noted");
    }

    fn entries(&self, shard: &str) -> impl Iterator<Item = LockEntry> {
        names_in(&self.folder(shard)).map(|name| {
            let (pid, fencing_token) = name.split_once('-').expect("a name has two numbers");
            LockEntry { pid: number(pid), fencing_token: number(fencing_token) }
        })
    }

    fn may_be_replaced(&self, pid: u32) -> bool {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The state follows the process name, which is in parentheses. `T` means stopped, `Z`
        // zombie and `X` dead.
        let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.trim_start().chars().next());
        state.is_none_or(|state| "TZX".contains(state)) || self.frozen(pid).exists()
    }

    fn violated(&self, shard: &str, own: LockEntry, other: LockEntry) -> String {
        let text = format!("two workers on {shard}: {other:?} and {own:?}");
        let file = self.0.join("VIOLATIONS");
        let file = OpenOptions::new().create(true).append(true).open(file);
        file.and_then(|mut file| writeln!(file, "{text}")).expect("written down");
        text
    }

    fn file(&self, shard: &str, entry: LockEntry) -> PathBuf {
        self.folder(shard).join(format!("{}-{}", entry.pid, entry.fencing_token))
    }

    fn folder(&self, shard: &str) -> PathBuf {
        self.0.join(format!("shard-{}", escaped(shard)))
    }

    fn frozen(&self, pid: u32) -> PathBuf {
        self.0.join(format!("frozen-{pid}"))
    }
}

fn names_in(folder: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(folder).expect("the folder");
    entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("a text"))
}

/// Escapes a shard's name for use as a file name and as a single word.
pub fn escaped(shard: &str) -> String {
    shard.replace('%', "%25").replace('/', "%2F").replace(' ', "%20")
}

/// Reverses [`escaped`].
pub fn unescaped(name: &str) -> String {
    name.replace("%20", " ").replace("%2F", "/").replace("%25", "%")
}

/// Parses a number; panics if the text is not a number.
pub fn number<N: FromStr>(text: &str) -> N {
    text.trim().parse().unwrap_or_else(|_| panic!("{text:?} is not a number"))
}

/// Returns the monotonic time in microseconds, which all processes of a machine share.
pub fn now_us() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1_000
}
