//! Atomic replacement of a file in a data directory: readers see either the old or the new contents.
//!
//! The temporary file has a fixed name, so repeated crashes leave at most one behind, and the next
//! write removes it. The caller must therefore be the file's only writer. Commands that write to a
//! user's directory cannot guarantee that, and use the `tempfile` crate instead.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Suffix that is appended to a file's name while its new contents are being written.
pub const TEMPORARY_SUFFIX: &str = ".tmp";

/// Whether a write must survive a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The file is fsynced before the rename, and its directory afterwards.
    Fsync,
    /// Nothing is fsynced. After a power failure, the file may be outdated, empty or truncated.
    NoFsync,
}

/// Returns the path of the temporary file through which [`replace`] writes `path`.
pub fn temporary_path(path: &Path) -> PathBuf {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(TEMPORARY_SUFFIX);
    temporary.into()
}

/// Creates or replaces the file at `path` by writing a temporary file and renaming it. Only the
/// owner can read the new file. Blocks the thread.
pub fn replace(path: &Path, contents: &[u8], durability: Durability) -> io::Result<()> {
    let temporary = temporary_path(path);
    // Never reuse an existing file: it may be a link, or have another mode.
    if let Err(error) = fs::remove_file(&temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(contents)?;
    if durability == Durability::NoFsync {
        return fs::rename(&temporary, path);
    }
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn the_new_file_is_private_and_no_temporary_file_remains() {
        for durability in [Durability::Fsync, Durability::NoFsync] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("state.json");
            fs::write(&path, "old contents").unwrap();
            fs::write(dir.path().join("state.json.tmp"), "left by a crash").unwrap();
            replace(&path, b"new", durability).unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"new");
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn a_link_at_the_temporary_name_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("target");
        fs::write(&target, "precious").unwrap();
        symlink(&target, dir.path().join("state.tmp")).unwrap();
        replace(&dir.path().join("state"), b"new", Durability::Fsync).unwrap();
        assert_eq!(fs::read(&target).unwrap(), b"precious");
    }

    #[test]
    fn a_failed_write_leaves_the_old_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        fs::write(&path, "old").unwrap();
        fs::create_dir(dir.path().join("state.tmp")).unwrap();
        let error = replace(&path, b"new", Durability::Fsync).unwrap_err();
        assert_ne!(error.kind(), io::ErrorKind::AlreadyExists, "that would hide the cause");
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }
}
