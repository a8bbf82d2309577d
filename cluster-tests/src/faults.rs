//! Damages files and stalls threads.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SECTOR_BYTES: usize = 512;

/// Returns the files in a directory, sorted by name.
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let mut files: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.sort();
    files
}

/// Flips one bit of the byte at `offset`.
pub fn flip_a_bit(file: &Path, offset: usize) {
    let mut bytes = fs::read(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    bytes[offset] ^= 0x10;
    fs::write(file, bytes).expect("it is written");
}

/// Returns the newest file of the Raft log in a data directory.
pub fn newest_log_file(data: &Path) -> PathBuf {
    let is_chunk = |file: &PathBuf| file.extension().is_some_and(|it| it == "wal");
    files_in(&data.join("log")).into_iter().rfind(is_chunk).expect("a file of the log")
}

/// Overwrites the sector in the middle of a file with zeros.
pub fn zero_a_sector(file: &Path) {
    let mut bytes = fs::read(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    let at = bytes.len() / 2 / SECTOR_BYTES * SECTOR_BYTES;
    bytes[at..at + SECTOR_BYTES].fill(0);
    fs::write(file, bytes).expect("it is written");
}

/// Recursively copies a directory to a new location, as a snapshot of the machine would.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap_or_else(|e| panic!("{}: {e}", to.display()));
    for path in files_in(from) {
        let copy = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy_dir(&path, &copy);
        } else if path.is_file() {
            fs::copy(&path, copy).expect("it is copied");
        }
    }
}

/// Returns the environment variables that let a test pause some of a node's threads. The threads
/// stay paused while the corresponding [`stall_file`] exists.
pub fn stalls(dir: &Path) -> [(&'static str, OsString); 2] {
    let library = preload(dir, "stalls", include_str!("stalls.c"));
    [("LD_PRELOAD", library.into()), ("ROSTER_TEST_STALL", stall_file(dir, "").into())]
}

pub fn stall_file(dir: &Path, part: impl std::fmt::Display) -> PathBuf {
    dir.join(format!("stalled-{part}"))
}

/// Compiles C source into a library for `LD_PRELOAD`. Uses `cc`, which Rust needs anyway as its
/// linker.
pub fn preload(dir: &Path, name: &str, source: &str) -> PathBuf {
    let file = dir.join(name).with_extension("c");
    let library = dir.join(name).with_extension("so");
    fs::write(&file, source).expect("the source is written");
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"]).args([&library, &file]).arg("-ldl");
    assert!(cc.status().expect("cc starts").success(), "cannot compile {}", file.display());
    library
}
