//! Opens the directory of the event history. A damaged directory is set aside: it is renamed, and an
//! empty one takes its place.
//!
//! ```text
//! history/             the files of the sled database (`conf`, `db`, `snap.<n>`, `blobs/`)
//! history.opening      the number of attempts to open it since the last success
//! history.broken       the reason why it must be set aside at the next start
//! history.damaged-<n>  a directory that was set aside
//! ```

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::keys::{GapRecord, Key, Row, Unreadable};
use super::section::Section;
use super::store::StoreError;
use super::{HistoryError, Sizes};
use crate::disk::fsync_dir;
use crate::volume::Volume;
use roster_registry::names::Revision;

/// If the process crashes or is killed this many times in a row while opening the history
/// directory, the directory is treated as damaged and set aside.
pub const OPENINGS_MAX: u32 = 5;

/// The number of damaged directories to keep. Older ones are deleted.
pub const SET_ASIDE_MAX: usize = 2;

/// The data that [`open`] loads from the directory for one history.
pub(super) struct Contents {
    pub store: Section,
    pub rows: Vec<Row>,
    pub gap_records: Vec<(Revision, GapRecord)>,
    /// The blocks whose index row is unreadable, each identified by its first revision. The next
    /// [`super::History::sync`] deletes these blocks.
    pub lost: Vec<Revision>,
}

/// Opens the directory that holds the event history. If the history is damaged, renames the
/// directory and creates an empty directory in its place. Adds messages for the operator to
/// `notes`.
pub(super) fn open(
    volume: &dyn Volume,
    dir: &Path,
    sizes: Sizes,
    histories: usize,
    notes: &mut Vec<String>,
) -> Result<Vec<Contents>, HistoryError> {
    let failed = |e: String| HistoryError::Failed { dir: dir.to_owned(), why: e };
    if let Some(why) = damage_marker(dir) {
        notes.push(set_aside(dir, &why).map_err(|e| failed(e.to_string()))?);
    }
    match opened(volume, dir, sizes, histories, notes) {
        Ok(contents) => Ok(contents),
        Err(e) if is_damage(&e) => {
            notes.push(set_aside(dir, &e.to_string()).map_err(|e| failed(e.to_string()))?);
            opened(volume, dir, sizes, histories, notes).map_err(|e| failed(e.to_string()))
        }
        Err(StoreError::Busy(why)) => Err(HistoryError::Busy { dir: dir.to_owned(), why }),
        Err(e) => Err(HistoryError::of(dir, e)),
    }
}

/// Returns whether the error means that the directory is damaged and should be replaced.
pub(super) fn is_damage(e: &StoreError) -> bool {
    match e {
        StoreError::Damaged(_) | StoreError::Panicked(_) => true,
        StoreError::Busy(_) | StoreError::Io(_) | StoreError::OtherVersion(_) => false,
    }
}

/// Returns whether [`mark_broken`] has marked the history directory as damaged.
pub(super) fn is_marked_broken(dir: &Path) -> bool {
    sibling_path(dir, "broken").exists()
}

/// Marks the history directory as damaged, so that the next [`open`] replaces it with an empty one.
pub(super) fn mark_broken(dir: &Path, why: &str) -> io::Result<()> {
    fs::write(sibling_path(dir, "broken"), why)
}

fn opened(
    volume: &dyn Volume,
    dir: &Path,
    sizes: Sizes,
    histories: usize,
    notes: &mut Vec<String>,
) -> Result<Vec<Contents>, StoreError> {
    let opening = sibling_path(dir, "opening");
    let tries = tries(&opening) + 1;
    // Counts the attempt on disk, so that repeated crashes while opening are noticed. A failure to
    // write the count is harmless.
    let _ = fs::write(&opening, tries.to_string());
    let store = volume.open_store(dir, sizes.segment_bytes);
    let read = store.and_then(|store| {
        Section::all_of(store).take(histories).map(|one| read(dir, one, notes)).collect()
    });
    let _ = fs::remove_file(&opening);
    read
}

fn read(dir: &Path, store: Section, notes: &mut Vec<String>) -> Result<Contents, StoreError> {
    let mut rows = Vec::new();
    let mut gap_records = Vec::new();
    let mut lost = Vec::new();
    let mut unreadable = |what: &str, key: &[u8], why: Unreadable| {
        notes.push(format!(
            "cannot read {what} key {key:02x?} in the history in {}: {why}",
            dir.display()
        ));
    };
    for (key, value) in store.all(&Key::all_rows())? {
        match Row::read(&key, &value) {
            Ok(row) => rows.push(row),
            Err(why) if why.is_of_other_version() => {
                return Err(StoreError::OtherVersion(why.to_string()));
            }
            Err(why) => {
                unreadable("the block at", &key, why);
                lost.extend(first_of(&key));
            }
        }
    }
    for (key, value) in store.all(&Key::all_gap_records())? {
        match GapRecord::read(&key, &value) {
            Ok(record) => gap_records.push(record),
            Err(why) => unreadable("the gap at", &key, why),
        }
    }
    Ok(Contents { store, rows, gap_records, lost })
}

fn first_of(key: &[u8]) -> Option<Revision> {
    match Key::read(key)? {
        Key::Row { first } | Key::GapRecord { first } | Key::Part { first, .. } => Some(first),
    }
}

fn damage_marker(dir: &Path) -> Option<String> {
    if let Ok(why) = fs::read_to_string(sibling_path(dir, "broken")) {
        return Some(why);
    }
    let tries = tries(&sibling_path(dir, "opening"));
    (tries >= OPENINGS_MAX).then(|| {
        format!(
            "the process crashed or was killed {tries} times in a row while opening the history"
        )
    })
}

fn tries(opening: &Path) -> u32 {
    fs::read_to_string(opening).ok().and_then(|count| count.trim().parse().ok()).unwrap_or(0)
}

/// Renames a damaged history directory to `<directory>.damaged-<n>`, and removes the marker files
/// `<directory>.opening` and `<directory>.broken`. Returns the message for the operator.
fn set_aside(dir: &Path, why: &str) -> io::Result<String> {
    let mut numbers = set_aside_before(dir)?;
    let number = numbers.last().map_or(1, |last| last + 1);
    let new_path = sibling_path(dir, &format!("damaged-{number}"));
    if dir.exists() {
        fs::rename(dir, &new_path)?;
        numbers.push(number);
    }
    for marker in ["opening", "broken"] {
        match fs::remove_file(sibling_path(dir, marker)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            Ok(()) | Err(_) => {}
        }
    }
    for old in numbers.iter().rev().skip(SET_ASIDE_MAX) {
        fs::remove_dir_all(sibling_path(dir, &format!("damaged-{old}")))?;
    }
    dir.parent().map_or(Ok(()), fsync_dir)?;
    Ok(format!(
        "the history in {} cannot be used ({why}); it was renamed to {} and an empty history was \
         created. Earlier changes are missing on this node; other nodes may have them. The registry \
         itself is not affected. Delete the renamed directory if you do not need to examine it",
        dir.display(),
        new_path.display()
    ))
}

/// Returns the `<n>` of each existing `<directory>.damaged-<n>`, in ascending order.
fn set_aside_before(dir: &Path) -> io::Result<Vec<u64>> {
    let Some(parent) = dir.parent().filter(|parent| parent.is_dir()) else {
        return Ok(Vec::new());
    };
    let prefix = format!("{}.damaged-", name(dir));
    let mut numbers = Vec::new();
    for entry in fs::read_dir(parent)? {
        let entry = entry?.file_name();
        let number = entry.to_str().and_then(|entry| entry.strip_prefix(&prefix));
        numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn sibling_path(dir: &Path, what: &str) -> PathBuf {
    dir.with_file_name(format!("{}.{what}", name(dir)))
}

fn name(dir: &Path) -> String {
    dir.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}
