//! The network between the nodes of a cluster: a proxy in front of each node's peer port delays the
//! data and can cut any two nodes off from each other.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::faults::preload;

/// Network between nodes. Dropping it closes all connections.
pub struct Network {
    wires: Wires,
    /// A runtime with its own thread, so that a test that blocks its thread does not delay the
    /// network. `None` only while this value is dropped.
    runtime: Option<Runtime>,
}

#[derive(Clone)]
struct Wires {
    one_way: Duration,
    /// Pairs of nodes that do not reach each other, the lower id first.
    cut: Arc<watch::Sender<BTreeSet<(u64, u64)>>>,
}

impl Network {
    /// Creates a network that adds `round_trip` to the time from each request to its answer.
    pub fn new(round_trip: Duration) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        Self {
            wires: Wires { one_way: round_trip / 2, cut: Arc::default() },
            runtime: Some(runtime.expect("a runtime")),
        }
    }

    /// Starts the proxy in front of a node that listens on `own`. Returns the proxy's address,
    /// which the other nodes use.
    pub fn connect(&self, node: u64, own: SocketAddr) -> SocketAddr {
        let runtime = self.runtime.as_ref().expect("it is not dropped");
        let _runtime_guard = runtime.enter();
        let listener = std::net::TcpListener::bind((own.ip(), 0)).expect("a free port");
        let public = listener.local_addr().expect("an address");
        listener.set_nonblocking(true).expect("a socket");
        let listener = TcpListener::from_std(listener).expect("a socket");
        let wires = self.wires.clone();
        runtime.spawn(async move {
            loop {
                let (caller, from) = listener.accept().await.expect("a connection");
                let pair = ordered(node_at(from.ip()), node);
                tokio::spawn(wires.clone().pass(caller, own, pair));
            }
        });
        public
    }

    /// Cuts these pairs of nodes off from each other, and connects all others. Data that is sent
    /// over a cut connection arrives after the connection is restored.
    pub fn cut(&self, pairs: impl IntoIterator<Item = (u64, u64)>) {
        self.wires.cut.send_replace(pairs.into_iter().map(|(a, b)| ordered(a, b)).collect());
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn ordered(a: u64, b: u64) -> (u64, u64) {
    (a.min(b), a.max(b))
}

/// Returns the `LD_PRELOAD` variable that makes a node open its connections from the IP address in
/// `ROSTER_TEST_ADDRESS`. The proxies identify the calling node by this source address.
pub fn preloaded(folder: &Path) -> (&'static str, OsString) {
    ("LD_PRELOAD", preload(folder, "network", include_str!("network.c")).into())
}

/// Returns the address from which a node opens its connections.
pub fn caller_address(node: u64) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1, node as u8)
}

fn node_at(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(address) => address.octets()[3].into(),
        IpAddr::V6(_) => panic!("{address} is no node"),
    }
}

impl Wires {
    async fn pass(self, caller: TcpStream, own: SocketAddr, pair: (u64, u64)) {
        if self.cut.borrow().contains(&pair) {
            // During a real partition, this connection would not have been established. So forward
            // nothing, and close it when the partition ends, which makes the caller reconnect.
            return self.until_connected(pair).await;
        }
        // If the node is down, it refuses the connection. Returning here closes the caller's
        // connection, too.
        let Ok(node) = TcpStream::connect(own).await else { return };
        for stream in [&caller, &node] {
            stream.set_nodelay(true).expect("a socket");
        }
        let ((from_caller, to_caller), (from_node, to_node)) =
            (caller.into_split(), node.into_split());
        tokio::join!(
            self.carry(from_caller, to_node, pair),
            self.carry(from_node, to_caller, pair)
        );
    }

    /// Carries data in one direction until the sender closes the connection. The close is delayed
    /// like the data.
    async fn carry(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        pair: (u64, u64),
    ) {
        let (sent, mut waiting) = mpsc::unbounded_channel();
        let read = async move {
            loop {
                let mut bytes = Vec::with_capacity(64 << 10);
                let ended = !matches!(from.read_buf(&mut bytes).await, Ok(1..));
                if sent.send((Instant::now() + self.one_way, bytes)).is_err() || ended {
                    return;
                }
            }
        };
        let write = async move {
            while let Some((arrives, bytes)) = waiting.recv().await {
                sleep_until(arrives).await;
                self.until_connected(pair).await;
                if to.write_all(&bytes).await.is_err() {
                    return;
                }
            }
            // An error means that the receiver is gone.
            drop(to.shutdown().await);
        };
        tokio::join!(read, write);
    }

    async fn until_connected(&self, pair: (u64, u64)) {
        let connected = |cut: &BTreeSet<_>| !cut.contains(&pair);
        drop(self.cut.subscribe().wait_for(connected).await);
    }
}
