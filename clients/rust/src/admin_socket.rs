//! Connects to a node's admin socket and verifies which user owns the listening process. The path
//! alone proves nothing: anyone who can write to its directory can put a socket there, or a link to
//! another cluster's socket.

use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::process::geteuid;
use tokio::net::UnixStream;

/// The file mode bit for world-writable.
const WRITABLE_BY_ALL: u32 = 0o002;

/// The user ids of systemd's `DynamicUser` services. Since systemd 257, the directories of these
/// services appear to other processes as owned by [`NOBODY`].
const DYNAMIC_USERS: RangeInclusive<u32> = 61_184..=65_519;
const NOBODY: u32 = 65_534;

/// The process listening on the socket belongs to an unexpected user.
#[derive(Debug, thiserror::Error)]
#[error(
    "the process listening on this socket belongs to user {peer}, but the socket's directory \
     belongs to user {owner}; use a socket in a directory owned by the node's user, or run this \
     command as that user"
)]
pub(super) struct WrongPeer {
    peer: u32,
    owner: u32,
}

pub(super) async fn connect(path: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(path).await?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = fs::metadata(dir.unwrap_or(Path::new(".")))?;
    let peer = stream.peer_cred()?.uid();
    let owner = dir.uid();
    if is_expected(peer, (owner, dir.mode()), geteuid().as_raw()) {
        return Ok(stream);
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, WrongPeer { peer, owner }))
}

/// Returns whether the process listening on the socket can be trusted to be the node. `peer` is the
/// user id of that process, and `caller` is the user id of this process. `owner` and `mode`
/// describe the socket's directory.
fn is_expected(peer: u32, (owner, mode): (u32, u32), caller: u32) -> bool {
    match owner {
        // The root directory of a volume, `/run` or `/tmp`. Group write access is acceptable,
        // because root chose the group.
        0 => mode & WRITABLE_BY_ALL == 0 || peer == caller,
        NOBODY => peer == owner || DYNAMIC_USERS.contains(&peer),
        _ => peer == owner,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[test]
    fn only_the_owner_of_a_directory_may_listen_in_it() {
        for (peer, dir, caller, expected) in [
            (1, (1, 0o700), 0, true),
            (2, (1, 0o700), 0, false),
            (0, (1, 0o700), 0, false),
            (1, (0, 0o755), 0, true),
            (1, (0, 0o2775), 0, true),
            (1, (0, 0o1777), 1, true),
            (2, (0, 0o1777), 1, false),
            (61_200, (NOBODY, 0o700), 0, true),
            (0, (NOBODY, 0o700), 0, false),
        ] {
            assert_eq!(is_expected(peer, dir, caller), expected, "{peer} in {dir:?}");
        }
    }

    #[tokio::test]
    async fn a_link_to_the_socket_of_another_user_is_rejected() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let [socket, link] = [&own, &other].map(|dir| dir.path().join("admin.sock"));
        let _listener = UnixListener::bind(&socket).expect("a socket");
        std::os::unix::fs::symlink(&socket, &link).expect("a link");
        connect(&link).await.expect("both directories are this user's");
        // Only root can change the owner of a file.
        if geteuid().is_root() {
            std::os::unix::fs::chown(other.path(), Some(1), None).expect("another owner");
            let rejected = connect(&link).await.expect_err("it is rejected").to_string();
            assert!(rejected.contains("belongs to user 1"), "{rejected}");
        }
    }
}
