//! The admin socket: a Unix socket that serves the HTTP API and requires no token. Only root and
//! the user that runs the node may connect. Operators use the socket to create the first token, and
//! to regain access if all tokens are lost.

use std::fs::{self, File, Permissions};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener as StdListener, UnixStream as StdStream};
use std::path::{Path, PathBuf};

use roster_api::{ClientConnection, ConnectionKind, InUse};
use rustix::process::geteuid;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::ConfigError;
use crate::listen::http_server::{ACCEPT_PAUSE, HttpService, RemoteEnd, serve_http};

/// Maximum length in bytes of a socket path that can be bound directly (Linux allows 107 bytes).
/// For longer paths, [`listen`] binds through `/proc/self/fd` instead.
const ADDRESS_BYTES_MAX: usize = 100;

#[derive(Debug)]
pub struct AdminSocket {
    path: PathBuf,
    listener: UnixListener,
}

impl AdminSocket {
    /// Binds the socket on `runtime`, which will serve its connections. Replaces a stale socket
    /// left by an earlier process.
    pub fn bind(path: PathBuf, runtime: &Handle) -> Result<Self, ConfigError> {
        let _runtime_guard = runtime.enter();
        match listen(&path).and_then(UnixListener::from_std) {
            Ok(listener) => Ok(Self { path, listener }),
            Err(e) => Err(ConfigError {
                setting: format!("--admin-socket {}", path.display()),
                problem: format!(
                    "cannot create this socket: {e}; use a path on a local disk that no other \
                     process uses"
                ),
            }),
        }
    }

    /// Serves until `stop` is cancelled, then removes the socket. `connections` tracks the open
    /// connections.
    pub async fn serve(
        self,
        handler: impl HttpService,
        connections: TaskTracker,
        stop: CancellationToken,
    ) {
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept() => accepted,
                () = stop.cancelled() => break,
            };
            match accepted {
                Ok((stream, _)) if is_allowed(&stream) => {
                    let handler = handler.clone();
                    let stop = stop.clone();
                    connections.spawn(async move {
                        let address = Ipv4Addr::LOCALHOST.into();
                        let connection =
                            ClientConnection { address, kind: ConnectionKind::AdminSocket };
                        let remote = RemoteEnd { connection, is_peer: false };
                        serve_http(
                            stream,
                            false,
                            remote,
                            InUse::default(),
                            &handler,
                            &stop,
                            stop.clone(),
                        )
                        .await;
                    });
                }
                Ok(_) => tracing::warn!(
                    "rejected a connection to the admin socket: only root and the node's own user \
                     may use it"
                ),
                Err(e) => {
                    tracing::debug!("cannot accept connections on the admin socket: {e}");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        // An error is ignored: the next start replaces the socket.
        drop(fs::remove_file(&self.path));
    }
}

/// Returns whether the connecting process runs as root or as the same user as this process. The
/// socket's file mode alone does not guarantee this, because the mode is set only after the socket
/// has been created.
fn is_allowed(stream: &UnixStream) -> bool {
    let uid = stream.peer_cred().map(|caller| caller.uid());
    uid.is_ok_and(|uid| uid == 0 || uid == geteuid().as_raw())
}

fn listen(path: &Path) -> io::Result<StdListener> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = File::open(dir.unwrap_or(Path::new(".")))?;
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let address = if path.as_os_str().len() > ADDRESS_BYTES_MAX {
        Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name)
    } else {
        path.to_owned()
    };
    let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    let is_refused = |e: io::Error| e.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && StdStream::connect(&address).is_err_and(is_refused) {
        fs::remove_file(path)?;
    }
    let listener = StdListener::bind(&address)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_socket_of_an_ended_process_is_replaced_and_no_other_file() {
        let dir = tempfile::tempdir().expect("a directory");
        // Also test a path that is too long for the address of a Unix socket.
        let deep = dir.path().join("d".repeat(200));
        fs::create_dir(&deep).expect("a directory");
        for dir in [dir.path(), &deep] {
            let path = dir.join("admin.sock");
            let bind = || AdminSocket::bind(path.clone(), &Handle::current());
            let socket = bind().expect("it is created");
            let mode = fs::metadata(&path).expect("it is there").permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
            let error = bind().expect_err("it is in use").to_string();
            assert!(error.contains("--admin-socket") && error.contains("in use"), "{error}");
            drop(socket);
            bind().expect("it is replaced");
            fs::remove_file(&path).expect("it is removed");
            fs::write(&path, "data").expect("it is written");
            bind().expect_err("it is no socket");
            assert_eq!(fs::read(&path).expect("it is there"), b"data");
        }
    }
}
