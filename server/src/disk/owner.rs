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

/// The group `nogroup`. It replaces that of root, which a folder keeps after `chown USER`.
const NO_GROUP: u32 = 65_534;

/// Calls `work` with a path of `folder`. If this process is root's and the folder is another user's,
/// `work` and the threads that it starts run as that user. The caller stays root, so it can write
/// the result wherever it was asked to.
pub(crate) fn as_owner<T: Send>(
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
/// The process may not change its user, or the folder is root's and others can write to it.
pub fn become_owner(folder: &Path) -> Result<(), String> {
    // A folder that does not exist yet becomes root's own.
    if !geteuid().is_root() || !folder.exists() {
        return Ok(());
    }
    let name = folder.display();
    let failed = |e: io::Error| {
        format!("--data-dir {name}: cannot act as its owner: {e}; run this as the node's user")
    };
    let Some((user, group)) = owner(folder).map_err(failed)? else { return Ok(()) };
    tracing::info!("running as user {}, who owns {name}", user.as_raw());
    become_user(user, group).map_err(failed)
}

/// Returns the user and the group of the node; `None` if that user is root. The top folder of a
/// volume may belong to root although the node does not run as root, so the log's folder counts too.
fn owner(folder: &Path) -> io::Result<Option<(Uid, Gid)>> {
    let (top, log) = (fs::metadata(folder)?, fs::symlink_metadata(folder.join(LOG_DIR)));
    let is_shared = top.mode() & 0o022 != 0;
    let Some(owned) = [Some(top), log.ok()].into_iter().flatten().find(|it| it.uid() != 0) else {
        let why = "it is root's, but others can write to it (`chmod go-w` ends that)";
        return if is_shared { Err(io::Error::other(why)) } else { Ok(None) };
    };
    let group = if owned.gid() == 0 { NO_GROUP } else { owned.gid() };
    Ok(Some((Uid::from_raw(owned.uid()), Gid::from_raw(group))))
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

    use rustix::process::getegid;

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

    #[test]
    fn a_node_that_root_starts_keeps_neither_its_user_nor_its_group() {
        if !geteuid().is_root() {
            return;
        }
        let data = tempfile::tempdir().expect("a folder");
        let started = || {
            let ids = || (geteuid().as_raw(), getegid().as_raw());
            let start = || become_owner(data.path()).map(|()| ids());
            thread::scope(|scope| scope.spawn(start).join().expect("no panic"))
        };
        assert_eq!(started(), Ok((0, 0)));
        fs::set_permissions(data.path(), fs::Permissions::from_mode(0o775)).expect("opened");
        for refused in [started().map(drop), as_owner(data.path(), |_| Ok(()))] {
            assert!(refused.is_err_and(|why| why.contains("others can write to it")));
        }
        chown(data.path(), Some(1), None).expect("another owner");
        assert_eq!(started(), Ok((1, NO_GROUP)));
    }
}
