//! Writes files atomically: under a temporary name first, then renamed, so that no reader sees an
//! incomplete file.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// Mode of files with secrets: only their owner can read them.
pub(crate) const PRIVATE: u32 = 0o600;

/// A file that is completely written, but still has a temporary name.
pub(crate) struct StagedFile<'a> {
    path: &'a Path,
    file: NamedTempFile,
    replaces: bool,
}

impl<'a> StagedFile<'a> {
    /// Writes the text to a temporary file in the folder of `path`. Fails if `path` exists, unless
    /// `replaces` is set.
    pub fn write(path: &'a Path, mode: u32, text: &str, replaces: bool) -> Result<Self, String> {
        if !replaces && path.exists() {
            return Err(format!("{} exists already", path.display()));
        }
        let write = || {
            let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
            let mut file = tempfile::Builder::new()
                .permissions(Permissions::from_mode(mode))
                .tempfile_in(folder.unwrap_or(Path::new(".")))?;
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            Ok(file)
        };
        let file = write().map_err(|e| problem(path, &e))?;
        Ok(Self { path, file, replaces })
    }

    /// Copies the owner, group and mode from the file that will be replaced, if there is one, so
    /// that everyone who could read the old file can read the new one.
    pub fn with_access_of_replaced(self) -> Result<Self, String> {
        if let Ok(replaced) = fs::metadata(self.path) {
            copy_access(&replaced, self.file.as_file()).map_err(|e| problem(self.path, &e))?;
        }
        Ok(self)
    }

    /// Renames the file to its final path.
    pub fn persist(self) -> Result<(), String> {
        let persisted = match self.replaces {
            true => self.file.persist(self.path),
            false => self.file.persist_noclobber(self.path),
        };
        persisted.map(drop).map_err(|e| problem(self.path, &e.error))
    }
}

fn copy_access(from: &Metadata, to: &File) -> io::Result<()> {
    let own = to.metadata()?;
    if (own.uid(), own.gid()) != (from.uid(), from.gid()) {
        fchown(to, Some(from.uid()), Some(from.gid()))?;
    }
    to.set_permissions(from.permissions())
}

fn problem(path: &Path, e: &io::Error) -> String {
    format!("cannot write {}: {e}", path.display())
}

/// Writes a file atomically. Fails if the file exists, unless `replaces` is set.
pub(crate) fn write(path: &Path, mode: u32, text: &str, replaces: bool) -> Result<(), String> {
    StagedFile::write(path, mode, text, replaces)?.persist()
}

/// Adds `.old` to the name of a file, and a number if that name is taken, so that another file can
/// take its place. Returns the new name; `None` if there is no such file.
pub(crate) fn set_aside(path: &Path) -> Option<PathBuf> {
    let named = |number: u32| {
        let mut old = path.as_os_str().to_owned();
        old.push(".old");
        if number > 1 {
            old.push(number.to_string());
        }
        PathBuf::from(old)
    };
    let old = (1..).map(named).find(|old| !old.exists())?;
    fs::rename(path, &old).ok().map(|()| old)
}

/// Creates a directory and any missing parents.
pub(crate) fn create_folder(path: &Path) -> Result<(), String> {
    fs::create_dir_all(path).map_err(|e| format!("cannot create {}: {e}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_can_get_the_mode_of_the_one_that_it_replaces() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("token");
        write(&path, PRIVATE, "old", false).expect("written");
        fs::set_permissions(&path, Permissions::from_mode(0o640)).expect("a mode");
        let file = StagedFile::write(&path, PRIVATE, "new", true).expect("written");
        file.with_access_of_replaced().and_then(StagedFile::persist).expect("replaced");
        let mode = fs::metadata(&path).expect("a file").permissions().mode();
        assert_eq!((mode & 0o777, fs::read_to_string(&path).expect("text")), (0o640, "new".into()));
    }
}
