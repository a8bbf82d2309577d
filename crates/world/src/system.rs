//! The implementation of `World` for the real operating system.

use std::fs::File;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use rustix::net::sockopt;
use rustix::time::{ClockId, clock_gettime};
use tokio::io::ReadBuf;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::{Listener, Socket, World};

/// Length of the listen backlog. When it is full, a connecting client is delayed by a second until
/// TCP retries. tokio's default of 128 is too low for a restart, when all clients reconnect
/// together.
const BACKLOG: u32 = 4096;

/// A clock that keeps running while the machine is suspended. On Linux, the monotonic clock stops
/// during a suspension.
#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::Monotonic;

pub(crate) struct System;

impl World for System {
    fn wall_time(&self) -> SystemTime {
        SystemTime::now()
    }

    fn boot_time(&self) -> Duration {
        read(BOOT_CLOCK)
    }

    fn thread_cpu_time(&self) -> Duration {
        read(ClockId::ThreadCPUTime)
    }

    fn random_bytes(&self) -> io::Result<[u8; 16]> {
        let mut bytes = [0; 16];
        File::open("/dev/urandom")?.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn look_up(&self, address: String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        Box::pin(async { Ok(tokio::net::lookup_host(address).await?.collect()) })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        Box::pin(async move { Ok(socket(TcpStream::connect(address).await?)) })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Box::new(socket.listen(BACKLOG)?))
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }

    fn thread(&self, name: &str, nice: i32, work: BoxFuture<'static, ()>) -> io::Result<()> {
        let run = move || {
            // On Linux this affects only the calling thread. If it fails, the work is done at the
            // normal priority.
            let _ = rustix::process::nice(nice);
            // A runtime without an I/O driver needs no system resources, so building it should not
            // fail.
            if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_time().build()
            {
                runtime.block_on(work);
            }
        };
        std::thread::Builder::new().name(name.into()).spawn(run).map(drop)
    }
}

/// Returns the current value of `clock`. The clock must count up from zero, as a CPU time clock
/// does.
fn read(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

fn socket(stream: TcpStream) -> Box<dyn Socket> {
    // This fails only if the connection is already closed, which its next use will report.
    let _ = stream.set_nodelay(true);
    Box::new(stream)
}

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        Box::pin(async { self.accept().await.map(|(stream, from)| (socket(stream), from)) })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }
}

impl Socket for TcpStream {
    fn poll_peek(&self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        self.poll_peek(cx, buffer)
    }

    #[cfg(target_os = "linux")]
    fn is_closed_by_peer(&self) -> bool {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};
        poll(&mut [PollFd::new(self, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
    }

    /// Always returns false. Operating systems other than Linux report a closed connection only
    /// after all data has been read.
    #[cfg(not(target_os = "linux"))]
    fn is_closed_by_peer(&self) -> bool {
        false
    }

    fn keep_alive(&self, every: Duration, timeout: Duration) -> io::Result<()> {
        sockopt::set_tcp_keepidle(self, every)?;
        sockopt::set_tcp_keepintvl(self, every)?;
        sockopt::set_tcp_keepcnt(self, timeout.div_duration_f64(every).ceil() as u32)?;
        Ok(sockopt::set_socket_keepalive(self, true)?)
    }

    fn limit_stalls(&self, limit: Duration) {
        let _ = sockopt::set_tcp_user_timeout(self, limit.as_millis() as u32);
    }

    #[cfg(target_os = "linux")]
    fn limit_unsent(&self, bytes: usize) {
        let _ = socket2::SockRef::from(self).set_tcp_notsent_lowat(bytes as u32);
    }

    #[cfg(not(target_os = "linux"))]
    fn limit_unsent(&self, _: usize) {}
}
