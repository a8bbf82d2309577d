//! Writes files atomically. Each file is written under a temporary name and then renamed, so that
//! no reader sees an incomplete file.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;
use tempfile::NamedTempFile;

/// Unix permissions for files that contain secrets. Only the file's owner has access.
pub(crate) const PRIVATE: u32 = 0o600;

/// The Unix permission bits that give write access to the group and to other users.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// The reason why a file was not written.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{} already exists", .0.display())]
    Exists(PathBuf),
    #[error("{} is not a regular file, so it is not replaced; choose another path", .0.display())]
    NotRegular(PathBuf),
    #[error(
        "{} is a link or belongs to another user, and others can write to its directory; use a directory \
         that only its owner can write to",
        .0.display()
    )]
    Untrusted(PathBuf),
    #[error("cannot write {}: {}", .0.display(), .1)]
    Write(PathBuf, io::Error),
    #[error("cannot create {}: {}", .0.display(), .1)]
    Create(PathBuf, io::Error),
}

/// A file that is completely written, but still has a temporary name.
pub(crate) struct StagedFile<'a> {
    path: &'a Path,
    file: NamedTempFile,
    replaces: bool,
}

impl<'a> StagedFile<'a> {
    /// Writes `text` to a temporary file in the same directory as `path`. Fails if `path` exists,
    /// unless `replaces` is set and it is a regular file.
    pub fn write(path: &'a Path, mode: u32, text: &str, replaces: bool) -> Result<Self, FileError> {
        if !replaces && path.exists() {
            return Err(FileError::Exists(path.into()));
        }
        if is_special(path) {
            return Err(FileError::NotRegular(path.into()));
        }
        let write = || {
            let mut file = tempfile::Builder::new()
                .permissions(Permissions::from_mode(mode))
                .tempfile_in(dir_of(path))?;
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            Ok(file)
        };
        let file = write().map_err(|e| FileError::Write(path.into(), e))?;
        Ok(Self { path, file, replaces })
    }

    /// Copies the owner, group and mode from the file that will be replaced, if there is one. Fails
    /// if another user may have planted that file, since copying its permissions would let that
    /// user read the new contents.
    pub fn with_access_of_replaced(self) -> Result<Self, FileError> {
        let Some(replaced) = trusted_metadata(self.path)? else { return Ok(self) };
        copy_access(&replaced, self.file.as_file())
            .map_err(|e| FileError::Write(self.path.into(), e))?;
        Ok(self)
    }

    /// Renames the file to its final path.
    pub fn persist(self) -> Result<(), FileError> {
        let persisted = if self.replaces {
            self.file.persist(self.path)
        } else {
            self.file.persist_noclobber(self.path)
        };
        persisted.map(drop).map_err(|e| FileError::Write(self.path.into(), e.error))
    }
}

/// Returns whether `path` is a device, a pipe, a socket or a directory, or a link to an open file,
/// such as `/dev/stdout`. A rename would replace it instead of writing to it.
fn is_special(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|it| !it.is_file())
        || fs::read_link(path).is_ok_and(|target| target.starts_with("/proc"))
}

/// Returns a file's metadata, or `None` if the file does not exist.
///
/// Fails if another user may have planted the file. That is possible only in a directory that other
/// users can write to. In such a directory, the file must not be a link, and must belong to the
/// current user or to the directory's owner.
fn trusted_metadata(path: &Path) -> Result<Option<Metadata>, FileError> {
    let Ok(dir) = fs::metadata(dir_of(path)) else { return Ok(None) };
    if dir.mode() & WRITABLE_BY_OTHERS == 0 {
        return Ok(fs::metadata(path).ok());
    }
    let Ok(file) = fs::symlink_metadata(path) else { return Ok(None) };
    let trusted_owners = [geteuid().as_raw(), dir.uid()];
    if file.is_symlink() || file.nlink() > 1 || !trusted_owners.contains(&file.uid()) {
        return Err(FileError::Untrusted(path.into()));
    }
    Ok(Some(file))
}

fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn copy_access(from: &Metadata, to: &File) -> io::Result<()> {
    let current = to.metadata()?;
    if (current.uid(), current.gid()) != (from.uid(), from.gid()) {
        fchown(to, Some(from.uid()), Some(from.gid()))?;
    }
    to.set_permissions(from.permissions())
}

/// Writes a file atomically. Fails if the file exists, unless `replaces` is set.
pub(crate) fn write(path: &Path, mode: u32, text: &str, replaces: bool) -> Result<(), FileError> {
    StagedFile::write(path, mode, text, replaces)?.persist()
}

/// Renames a file by appending `.old`, plus a number if that name is taken. Returns the new path,
/// or `None` if the file does not exist or cannot be renamed.
pub(crate) fn rename_to_old(path: &Path) -> Option<PathBuf> {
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
pub(crate) fn create_dir(path: &Path) -> Result<(), FileError> {
    fs::create_dir_all(path).map_err(|e| FileError::Create(path.into(), e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_can_get_the_mode_of_the_one_that_it_replaces() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("token");
        write(&path, PRIVATE, "old", false).expect("written");
        fs::set_permissions(&path, Permissions::from_mode(0o640)).expect("a mode");
        let file = StagedFile::write(&path, PRIVATE, "new", true).expect("written");
        file.with_access_of_replaced().and_then(StagedFile::persist).expect("replaced");
        let mode = fs::metadata(&path).expect("a file").permissions().mode();
        assert_eq!((mode & 0o777, fs::read_to_string(&path).expect("text")), (0o640, "new".into()));
    }

    #[test]
    fn only_a_regular_file_is_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let [socket, stdout] = ["socket", "stdout"].map(|name| dir.path().join(name));
        let _listener = std::os::unix::net::UnixListener::bind(&socket).expect("a socket");
        std::os::unix::fs::symlink("/proc/self/exe", &stdout).expect("a link to a regular file");
        for path in [&socket, &stdout] {
            let result = write(path, PRIVATE, "new", true);
            assert!(matches!(result, Err(FileError::NotRegular(_))), "{path:?}: {result:?}");
        }
    }

    #[test]
    fn a_planted_file_is_rejected_in_a_directory_that_others_can_write_to() {
        let dir = tempfile::tempdir().expect("a directory");
        let set_mode = |mode| fs::set_permissions(dir.path(), Permissions::from_mode(mode));
        let is_accepted = |path: &Path| {
            let file = StagedFile::write(path, PRIVATE, "new", true).expect("written");
            file.with_access_of_replaced().is_ok()
        };
        let [path, link] = ["token", "link"].map(|name| dir.path().join(name));
        write(&path, PRIVATE, "old", false).expect("written");
        std::os::unix::fs::symlink(&path, &link).expect("a link");
        set_mode(0o1777).expect("a mode");
        assert!(is_accepted(&path) && !is_accepted(&link));
        // Only root can change the owner of a file.
        if geteuid().is_root() {
            std::os::unix::fs::chown(&path, Some(1), None).expect("another owner");
            assert!(!is_accepted(&path));
            set_mode(0o755).expect("a mode");
            assert!(is_accepted(&path));
        }
    }
}
