//! The network between the nodes of a cluster: a proxy in front of each node's peer port delays the
//! data, can cut any two nodes off from each other, reset their connections, and hold up a single
//! request. The same proxy can stand between the test's clients and a node.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use crate::faults::preload;

/// Stands for the test's own clients where the id of a calling node is expected.
pub const CLIENTS: u64 = 0;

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
    /// Announces pairs of nodes whose connections are to be reset.
    resets: broadcast::Sender<(u64, u64)>,
    traps: Arc<Mutex<Vec<Trap>>>,
}

/// Waits for a request that is to be held up. The proxy's side of a [`HeldRequest`].
struct Trap {
    /// The caller and the called node.
    route: (u64, u64),
    text: String,
    caught: oneshot::Sender<()>,
    /// Gets a value when the request may pass, and closes when the rest of the connection may.
    gate: mpsc::UnboundedReceiver<()>,
}

/// A request that the network holds up, with all that follows it on its connection. Dropping this
/// value lets everything pass.
pub struct HeldRequest {
    caught: oneshot::Receiver<()>,
    gate: mpsc::UnboundedSender<()>,
}

impl HeldRequest {
    /// Waits until the request was sent.
    pub async fn caught(&mut self) {
        (&mut self.caught).await.expect("the network exists");
    }

    /// Lets the request pass, but not what follows it. So the node does not learn yet whether the
    /// caller has given up.
    pub fn deliver(&self) {
        // An error means that the connection has ended.
        let _ = self.gate.send(());
    }
}

impl Network {
    /// Creates a network that adds `round_trip` to the time from each request to its answer.
    pub fn new(round_trip: Duration) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        Self {
            wires: Wires {
                one_way: round_trip / 2,
                cut: Arc::default(),
                resets: broadcast::Sender::new(64),
                traps: Arc::default(),
            },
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
                tokio::spawn(wires.clone().pass(caller, own, (node_at(from.ip()), node)));
            }
        });
        public
    }

    /// Cuts these pairs of nodes off from each other, and connects all others. Data that is sent
    /// over a cut connection arrives after the connection is restored.
    pub fn cut(&self, pairs: impl IntoIterator<Item = (u64, u64)>) {
        self.wires.cut.send_replace(pairs.into_iter().map(|(a, b)| ordered(a, b)).collect());
    }

    /// Resets the connections between two nodes (TCP RST), and drops the data that is on its way.
    pub fn reset(&self, a: u64, b: u64) {
        // An error means that there are no connections.
        drop(self.wires.resets.send(ordered(a, b)));
    }

    /// Holds up the next request from `caller` to `node` that contains `text`.
    pub fn hold_request(&self, caller: u64, node: u64, text: &str) -> HeldRequest {
        let ((is_caught, caught), (opens, gate)) = (oneshot::channel(), mpsc::unbounded_channel());
        let trap = Trap { route: (caller, node), text: text.into(), caught: is_caught, gate };
        self.wires.traps.lock().expect("no panic").push(trap);
        HeldRequest { caught, gate: opens }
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
        IpAddr::V4(address) => match address.octets() {
            [127, 0, 1, node] => node.into(),
            _ => CLIENTS,
        },
        IpAddr::V6(_) => panic!("{address} is no node"),
    }
}

impl Wires {
    async fn pass(self, mut caller: TcpStream, own: SocketAddr, route: (u64, u64)) {
        let (pair, mut resets) = (ordered(route.0, route.1), self.resets.subscribe());
        if self.cut.borrow().contains(&pair) {
            // During a real partition, this connection would not have been established. So forward
            // nothing, and close it when the partition ends, which makes the caller reconnect.
            return self.until_connected(pair).await;
        }
        // If the node is down, it refuses the connection. Returning here closes the caller's
        // connection, too.
        let Ok(mut node) = TcpStream::connect(own).await else { return };
        for stream in [&caller, &node] {
            stream.set_nodelay(true).expect("a socket");
        }
        let ((from_caller, to_caller), (from_node, to_node)) = (caller.split(), node.split());
        let carried = async {
            tokio::join!(
                self.carry(from_caller, to_node, pair, Some(route)),
                self.carry(from_node, to_caller, pair, None)
            )
        };
        let is_reset = async { while resets.recv().await != Ok(pair) {} };
        tokio::select! {
            _ = carried => return,
            () = is_reset => {}
        }
        for stream in [&caller, &node] {
            // Closing a socket that may not linger resets its connection.
            set_socket_linger(stream, Some(Duration::ZERO)).expect("a socket");
        }
    }

    /// Returns the gate of the first trap that waits for these bytes, and removes that trap.
    fn catch(&self, route: (u64, u64), bytes: &[u8]) -> Option<mpsc::UnboundedReceiver<()>> {
        let mut traps = self.traps.lock().expect("no panic");
        traps.retain(|trap| !trap.gate.is_closed());
        let waits = |trap: &Trap| {
            trap.route == route
                && bytes.windows(trap.text.len()).any(|it| it == trap.text.as_bytes())
        };
        let position = traps.iter().position(waits)?;
        let trap = traps.remove(position);
        trap.caught.send(()).ok()?;
        Some(trap.gate)
    }

    /// Carries data in one direction until the sender closes the connection. The close is delayed
    /// like the data. `route` is set for the direction of the requests.
    async fn carry(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        pair: (u64, u64),
        route: Option<(u64, u64)>,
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
                let mut gate = route.and_then(|route| self.catch(route, &bytes));
                if let Some(gate) = &mut gate {
                    gate.recv().await;
                }
                if to.write_all(&bytes).await.is_err() {
                    return;
                }
                if let Some(gate) = &mut gate {
                    gate.recv().await;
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
