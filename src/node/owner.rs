//! Lets root work on a node's data folder with the rights of the node's user. That user decides what
//! is in the folder, also while root works on it, and must gain nothing by it.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;

use roster_storage::disk::LOG_DIR;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// Calls `work` with a path of `folder`. If this process is root's and the folder is another user's,
/// `work` and the threads that it starts run as that user. The caller stays root, so it can write
/// the result wherever it was asked to.
pub(super) fn as_owner<T: Send>(
    folder: &Path,
    work: impl FnOnce(&Path) -> Result<T, String> + Send,
) -> Result<T, String> {
    if !geteuid().is_root() {
        return work(folder);
    }
    let name = folder.display().to_string();
    let opened = rustix::fs::open(folder, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let opened = opened.map_err(|e| format!("--data-dir {name}: {e}; name the folder of a node"));
    let opened = File::from(opened?);
    // The owner may not be allowed to pass the folders above its own, as with systemd's
    // `DynamicUser`. This path leads past them, and always to the same folder.
    let direct = format!("/proc/self/fd/{}", opened.as_raw_fd());
    let failed = |e: io::Error| {
        format!("--data-dir {name}: cannot act as its owner: {e}; run this as the node's user")
    };
    let Some((user, group)) = owner(Path::new(&direct)).map_err(failed)? else {
        if opened.metadata().map_err(failed)?.mode() & 0o022 != 0 {
            return Err(failed(io::Error::other("it is root's, but others can write to it")));
        }
        return work(folder);
    };
    thread::scope(|scope| {
        let working = scope.spawn(|| {
            become_user(user, group).map_err(failed)?;
            work(Path::new(&direct)).map_err(|problem| problem.replace(&direct, &name))
        });
        working.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// If this process is root's and `folder` is another user's, makes it that user's for good. Call it
/// before any other thread is started.
///
/// # Errors
/// The process may not change its user.
pub fn become_owner(folder: &Path) -> Result<(), String> {
    // A folder that does not exist yet becomes root's own.
    let other = geteuid().is_root().then(|| owner(folder).ok().flatten()).flatten();
    let Some((user, group)) = other else { return Ok(()) };
    let name = folder.display();
    tracing::info!("running as user {}, who owns {name}", user.as_raw());
    become_user(user, group).map_err(|e| {
        format!("--data-dir {name}: cannot act as its owner: {e}; run this as the node's user")
    })
}

/// Returns the user and the group of the node; `None` if that user is root. The top folder of a
/// volume may belong to root although the node does not run as root, so the log's folder counts too.
fn owner(folder: &Path) -> io::Result<Option<(Uid, Gid)>> {
    let (top, log) = (fs::metadata(folder)?, fs::symlink_metadata(folder.join(LOG_DIR)));
    let owned = [Some(top), log.ok()].into_iter().flatten().find(|it| it.uid() != 0);
    Ok(owned.map(|it| (Uid::from_raw(it.uid()), Gid::from_raw(it.gid()))))
}

/// Gives up the rights of root for good. On Linux, this affects only the calling thread.
fn become_user(user: Uid, group: Gid) -> io::Result<()> {
    set_thread_groups(&[])?;
    set_thread_res_gid(group, group, group)?;
    Ok(set_thread_res_uid(user, user, user)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};

    use super::*;

    #[test]
    fn root_has_only_the_owners_rights_in_a_folder_and_keeps_its_own_outside() {
        if !geteuid().is_root() {
            return;
        }
        let above = tempfile::tempdir().expect("a folder");
        fs::set_permissions(above.path(), fs::Permissions::from_mode(0o700)).expect("closed");
        let (data, of_root) = (above.path().join("data"), above.path().join("of-root"));
        fs::create_dir(&data).expect("made");
        chown(&data, Some(1), Some(2)).expect("another owner");
        fs::write(&of_root, "precious").expect("written");
        symlink(&of_root, data.join("link")).expect("a link");
        let write = |name: &str| {
            as_owner(&data, |data| {
                let file = data.join(name);
                fs::write(&file, "new").map_err(|e| format!("{}: {:?}", file.display(), e.kind()))
            })
        };

        assert_eq!(write("link"), Err(format!("{}/link: PermissionDenied", data.display())));
        assert_eq!(fs::read_to_string(&of_root).expect("root still reads it"), "precious");
        write("file").expect("the owner may");
        let file = fs::metadata(data.join("file")).expect("it is there");
        assert_eq!((file.uid(), file.gid()), (1, 2));
    }
}
