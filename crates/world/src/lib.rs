//! What a node or a client gets from outside: clocks, secrets, the network and threads.
//!
//! The functions here ask the [`World`] that the calling thread has [entered](enter), as tokio's
//! ask its runtime. Unless a simulation has handed the thread another one, that is the operating
//! system. The rest of a process's world comes by other ways:
//!
//! - The monotonic clock and timers are tokio's, which a simulation pauses and advances.
//! - Random choices that need not be secret come from `fastrand`, which a simulation seeds.
//! - A node's Raft log and history are on the `Volume` that it is started with.
//!
//! `crates/server/clippy.toml` forbids the ways around this crate.

mod system;

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use system::System;

/// The surroundings of one process. The functions of the same names describe the methods.
pub trait World {
    fn wall_time(&self) -> SystemTime;
    fn boot_time(&self) -> Duration;
    fn thread_cpu_time(&self) -> Duration;
    fn random_bytes(&self) -> io::Result<[u8; 16]>;
    fn look_up(&self, address: String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Socket>>>;
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;
    fn blocking(&self, work: Box<dyn FnOnce() + Send>);
    fn thread(&self, name: &str, nice: i32, work: BoxFuture<'static, ()>) -> io::Result<()>;
}

/// One end of a TCP connection. It sends without delay (`TCP_NODELAY`).
pub trait Socket: AsyncRead + AsyncWrite + Debug + Unpin + Send + Sync {
    /// Reads without consuming, and returns the number of bytes; 0 at the end of the stream.
    fn poll_peek(&self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>>;

    /// Returns whether the other end has closed the connection, even if data is still unread.
    fn is_closed_by_peer(&self) -> bool;

    /// Probes the idle connection at the interval `every`, and closes it after `timeout` without an
    /// answer.
    fn keep_alive(&self, every: Duration, timeout: Duration) -> io::Result<()>;

    /// Closes the connection if sent data is not acknowledged within `limit`, where the system can.
    fn limit_stalls(&self, limit: Duration);
}

/// A TCP port.
pub trait Listener: Debug + Send + Sync {
    /// Waits for a connection, and returns it with the caller's address. Cancel safe.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>>;

    fn local_addr(&self) -> io::Result<SocketAddr>;
}

thread_local! {
    static ENTERED: RefCell<Option<Arc<dyn World + Send + Sync>>> = const { RefCell::new(None) };
}

/// Calls `run` with `world` as the world of this thread.
pub fn enter<T>(world: Arc<dyn World + Send + Sync>, run: impl FnOnce() -> T) -> T {
    /// Restores the earlier world, also after a panic.
    struct Leave(Option<Arc<dyn World + Send + Sync>>);
    impl Drop for Leave {
        fn drop(&mut self) {
            ENTERED.set(self.0.take());
        }
    }
    let _leave = Leave(ENTERED.replace(Some(world)));
    run()
}

fn with<T>(ask: impl FnOnce(&dyn World) -> T) -> T {
    ENTERED.with_borrow(|entered| match entered {
        Some(world) => ask(&**world),
        None => ask(&System),
    })
}

/// Returns the time by this machine's wall clock, which may jump.
pub fn wall_time() -> SystemTime {
    with(|world| world.wall_time())
}

/// Returns [`wall_time`] in milliseconds since 1970; 0 for an earlier time.
pub fn wall_ms() -> u64 {
    let since = wall_time().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Reads a monotonic clock that, unlike tokio's, keeps running while the machine is suspended.
pub fn boot_time() -> Duration {
    with(|world| world.boot_time())
}

/// Returns the CPU time that the calling thread has used.
pub fn thread_cpu_time() -> Duration {
    with(|world| world.thread_cpu_time())
}

/// Returns 128 cryptographically secure random bits.
pub fn random_bytes() -> io::Result<[u8; 16]> {
    with(|world| world.random_bytes())
}

/// Returns the addresses of `HOST:PORT`.
pub async fn look_up(address: String) -> io::Result<Vec<SocketAddr>> {
    with(|world| world.look_up(address)).await
}

/// Connects to the first of the addresses that accepts within its share of `limit`.
///
/// # Errors
/// That of the last address; [`io::ErrorKind::TimedOut`] if it did not answer.
pub async fn connect(addresses: &[SocketAddr], limit: Duration) -> io::Result<Box<dyn Socket>> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in addresses {
        let share = limit / addresses.len() as u32;
        failure = match tokio::time::timeout(share, with(|world| world.connect(*address))).await {
            Ok(Ok(socket)) => return Ok(socket),
            Ok(Err(e)) => e,
            Err(_) => {
                io::Error::new(io::ErrorKind::TimedOut, format!("no response within {share:?}"))
            }
        };
    }
    Err(failure)
}

/// Opens a port, whose connections the current runtime drives.
pub fn listen(address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    with(|world| world.listen(address))
}

/// The result of [`blocking`] or [`thread`]; an error if the work has panicked. The work goes on if
/// this is dropped.
pub type Outcome<T> = futures::future::MapErr<oneshot::Receiver<T>, fn(Lost) -> io::Error>;

type Lost = oneshot::error::RecvError;

fn outcome<T>(result: oneshot::Receiver<T>) -> Outcome<T> {
    let lost: fn(Lost) -> io::Error = |_| io::Error::other("a thread ended without a result");
    futures::TryFutureExt::map_err(result, lost)
}

/// Starts work that waits for a disk, on the current runtime's threads for that. The work must not
/// wait for a task.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Outcome<T> {
    let (done, result) = oneshot::channel();
    with(|world| world.blocking(Box::new(move || drop(done.send(work())))));
    outcome(result)
}

/// Starts long work on a thread of its own, where it may compute and wait for a disk between its
/// awaits. `nice` lowers the priority of the thread, and of those that it starts.
///
/// # Errors
/// The system has rejected the thread.
pub fn thread<T: Send + 'static>(
    name: &str,
    nice: i32,
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<Outcome<T>> {
    let (done, result) = oneshot::channel();
    with(|world| world.thread(name, nice, Box::pin(async { drop(done.send(work.await)) })))?;
    Ok(outcome(result))
}
