//! The [`World`] implementation that gives a simulated process its clocks, sockets and threads.

use std::future::{poll_fn, ready};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use roster_world::{Listener, Socket, World};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::network::{Network, SocketId, look_up};
use crate::{Host, Process, clocks, with};

pub(crate) struct SimulatedWorld {
    host: Host,
    process: Process,
    started: Instant,
}

impl SimulatedWorld {
    /// Creates the simulated environment (clocks, sockets and threads) for a process. Must be
    /// called on that process's runtime.
    pub fn new(host: Host, process: Process) -> Self {
        Self { host, process, started: Instant::now() }
    }
}

fn network<T>(act: impl FnOnce(&mut Network) -> T) -> T {
    with(|simulation| act(&mut simulation.network))
}

impl World for SimulatedWorld {
    fn wall_time(&self) -> SystemTime {
        clocks::wall_time(self.host)
    }

    fn boot_time(&self) -> Duration {
        self.started.elapsed()
    }

    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    fn random_bytes(&self) -> io::Result<[u8; 16]> {
        Ok(fastrand::u128(..).to_le_bytes())
    }

    fn look_up(&self, address: String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let found = look_up(&address).map(|address| vec![address]);
        Box::pin(ready(found.ok_or_else(|| io::Error::other("no host has this name"))))
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
        let stream = Stream(network(|network| network.connect(self.host, self.process, address)));
        Box::pin(async move {
            poll_fn(|cx| network(|network| network.poll_connected(stream.0, cx))).await?;
            Ok(Box::new(stream) as Box<dyn Socket>)
        })
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let address = network(|network| network.listen(self.process, address))?;
        Ok(Box::new(Port { process: self.process, address }))
    }

    fn blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::spawn(async { work() });
    }

    fn thread(&self, _: &str, _: i32, work: BoxFuture<'static, ()>) -> io::Result<()> {
        tokio::spawn(work);
        Ok(())
    }
}

#[derive(Debug)]
struct Port {
    process: Process,
    address: SocketAddr,
}

impl Listener for Port {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Socket>, SocketAddr)>> {
        Box::pin(async {
            let (id, from) = poll_fn(|cx| network(|it| it.poll_accept(self.address, cx))).await;
            Ok((Box::new(Stream(id)) as Box<dyn Socket>, from))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        network(|network| network.stop_listening(self.process, self.address));
    }
}

#[derive(Debug)]
struct Stream(SocketId);

impl Socket for Stream {
    fn poll_peek(&self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        network(|network| network.poll_peek(self.0, cx, buffer))
    }

    fn is_closed_by_peer(&self) -> bool {
        network(|network| network.is_closed_by_peer(self.0))
    }

    fn keep_alive(&self, every: Duration, timeout: Duration) -> io::Result<()> {
        network(|network| network.keep_alive(self.0, every, timeout));
        Ok(())
    }

    fn limit_stalls(&self, limit: Duration) {
        network(|network| network.limit_stalls(self.0, limit));
    }

    fn limit_unsent(&self, bytes: usize) {
        network(|network| network.limit_unsent(self.0, bytes));
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_peek(cx, buffer).map_ok(|count| network(|network| network.consume(self.0, count)))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        network(|network| network.poll_write(self.0, cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        network(|network| network.shut_down(self.0));
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        network(|network| network.close(self.0));
    }
}
