//! The environment of a node or client (clocks, secure random numbers, the network and threads),
//! abstracted so that it can be simulated.
//!
//! The functions here call the [`World`] that the current thread has [entered](enter), just as
//! tokio's functions use the current runtime. By default this is the operating system; a simulation
//! substitutes its own. Other parts of the environment are simulated in other ways:
//!
//! - The monotonic clock and timers are tokio's, which a simulation pauses and advances.
//! - Random choices that need not be secret come from `fastrand`, which a simulation seeds.
//! - A node's Raft log and history are on the `Volume` that it is started with.
//!
//! `crates/server/clippy.toml` forbids calls that would bypass this crate.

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

/// The environment of one process: the real operating system or a simulation. Each method is
/// documented on the free function of the same name.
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

/// One end of a TCP connection, with `TCP_NODELAY` enabled.
pub trait Socket: AsyncRead + AsyncWrite + Debug + Unpin + Send + Sync {
    /// Reads data without consuming it. Returns the number of bytes read, which is 0 at the end of
    /// the stream.
    fn poll_peek(&self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>>;

    /// Returns whether the other end has closed the connection, even if data is still unread.
    fn is_closed_by_peer(&self) -> bool;

    /// Enables TCP keepalive. The `every` argument is the interval between probes on an idle
    /// connection. The connection is closed if the peer does not respond within `timeout`.
    fn keep_alive(&self, every: Duration, timeout: Duration) -> io::Result<()>;

    /// Closes the connection if sent data is not acknowledged within `limit` (`TCP_USER_TIMEOUT`).
    /// Has no effect on systems that do not support this.
    fn limit_stalls(&self, limit: Duration);

    /// Makes writes wait while more than `bytes` have not been sent yet (`TCP_NOTSENT_LOWAT`). Data
    /// in flight does not count. Has no effect on systems that do not support this.
    fn limit_unsent(&self, bytes: usize);
}

/// A listening TCP socket.
pub trait Listener: Debug + Send + Sync {
    /// Waits for a connection, and returns it with the peer's address. Cancel safe.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>>;

    fn local_addr(&self) -> io::Result<SocketAddr>;
}

thread_local! {
    static ENTERED: RefCell<Option<Arc<dyn World + Send + Sync>>> = const { RefCell::new(None) };
}

/// Calls `run` with `world` as the current thread's [`World`].
pub fn enter<T>(world: Arc<dyn World + Send + Sync>, run: impl FnOnce() -> T) -> T {
    /// A guard that restores the thread's previous [`World`] when dropped, even during a panic.
    struct Leave(Option<Arc<dyn World + Send + Sync>>);
    impl Drop for Leave {
        fn drop(&mut self) {
            ENTERED.set(self.0.take());
        }
    }
    let _leave = Leave(ENTERED.replace(Some(world)));
    run()
}

fn with<T>(call: impl FnOnce(&dyn World) -> T) -> T {
    ENTERED.with_borrow(|entered| match entered {
        Some(world) => call(&**world),
        None => call(&System),
    })
}

/// Returns the current time on this machine's wall clock, which may jump.
pub fn wall_time() -> SystemTime {
    with(|world| world.wall_time())
}

/// Returns [`wall_time`] in milliseconds since 1970, or 0 if the clock is set before 1970.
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

/// Resolves `HOST:PORT` to socket addresses.
pub async fn look_up(address: String) -> io::Result<Vec<SocketAddr>> {
    with(|world| world.look_up(address)).await
}

/// Tries the addresses in order, and returns the first connection that succeeds. The timeout
/// `limit` is divided equally among the addresses.
///
/// # Errors
/// If all addresses fail, returns the error for the last one. That error is
/// [`io::ErrorKind::TimedOut`] if the address did not respond.
pub async fn connect(addresses: &[SocketAddr], limit: Duration) -> io::Result<Box<dyn Socket>> {
    let mut failure =
        io::Error::new(io::ErrorKind::NotFound, "the name did not resolve to any address");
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

/// Binds a listening socket to `address`. Its connections are driven by the current runtime.
pub fn listen(address: SocketAddr) -> io::Result<Box<dyn Listener>> {
    with(|world| world.listen(address))
}

/// A future for the result of [`blocking`] or [`thread`]. It resolves to an error if the work
/// panicked. Dropping it does not cancel the work.
pub type Outcome<T> = futures::future::MapErr<oneshot::Receiver<T>, fn(Lost) -> io::Error>;

type Lost = oneshot::error::RecvError;

fn outcome<T>(result: oneshot::Receiver<T>) -> Outcome<T> {
    let lost: fn(Lost) -> io::Error = |_| io::Error::other("a thread exited without a result");
    futures::TryFutureExt::map_err(result, lost)
}

/// Runs blocking work, such as disk I/O, on the current runtime's blocking thread pool. The work
/// must not wait for an async task.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Outcome<T> {
    let (done, result) = oneshot::channel();
    with(|world| world.blocking(Box::new(move || drop(done.send(work())))));
    outcome(result)
}

/// Runs a long-lived future on a dedicated thread, where it may do CPU-heavy work and blocking disk
/// I/O between its awaits. `nice` lowers the priority of the thread and of any threads that it
/// spawns.
///
/// # Errors
/// Fails if the operating system cannot create the thread.
pub fn thread<T: Send + 'static>(
    name: &str,
    nice: i32,
    work: impl Future<Output = T> + Send + 'static,
) -> io::Result<Outcome<T>> {
    let (done, result) = oneshot::channel();
    with(|world| world.thread(name, nice, Box::pin(async { drop(done.send(work.await)) })))?;
    Ok(outcome(result))
}
