//! A load balancer: one address in front of several nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use roster_world::Socket;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::READY_WITHIN;
use crate::{ports, simulation};

/// How the balancer handles a connection that has been idle for too long. A connection is idle
/// while it carries no data, even if a request on it is waiting for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silent {
    /// The balancer closes its connections to both the client and the server, as a proxy would.
    Closed,
    /// Data is dropped without notifying either side, like a firewall that has forgotten the
    /// connection.
    Dropped,
}

/// A round-robin TCP load balancer. Dropping the balancer closes all connections.
#[derive(Debug)]
pub struct Balancer {
    pub address: SocketAddr,
    silenced: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

impl Balancer {
    /// Starts listening. The `silence` argument is the idle timeout, and `then` specifies whether a
    /// connection that exceeds it is closed or silently dropped.
    pub async fn start(nodes: Vec<SocketAddr>, silence: Duration, then: Silent) -> Self {
        let bind_address = if simulator::is_running() {
            simulator::network::address(simulation::CLIENTS, fastrand::u16(1..))
        } else {
            (ports::own_host(), 0).into()
        };
        let listener = roster_world::listen(bind_address).expect("a free port");
        let address = listener.local_addr().expect("an address");
        let silenced = Arc::new(AtomicUsize::new(0));
        let count = silenced.clone();
        let accepting = async move {
            let mut connections = JoinSet::new();
            for node in nodes.iter().cycle() {
                let Ok((client, _)) = listener.accept().await else { return };
                let node = *node;
                let count = count.clone();
                connections.spawn(async move {
                    let Ok(node) = roster_world::connect(&[node], READY_WITHIN).await else {
                        return;
                    };
                    relay(client, node, silence, then, &count).await;
                });
            }
        };
        Self { address, silenced, _task: JoinSet::from_iter([accepting]) }
    }

    /// Returns the number of connections that were closed or dropped because they were idle.
    pub fn silenced(&self) -> usize {
        self.silenced.load(Ordering::Relaxed)
    }
}

async fn relay(
    mut client: Box<dyn Socket>,
    mut node: Box<dyn Socket>,
    silence: Duration,
    then: Silent,
    silenced: &AtomicUsize,
) {
    let mut request = [0; 16 * 1024];
    let mut response = [0; 16 * 1024];
    loop {
        let passed = tokio::select! {
            read = client.read(&mut request) => pass_on(read, &request, &mut node).await,
            read = node.read(&mut response) => pass_on(read, &response, &mut client).await,
            () = sleep(silence) => break,
        };
        if passed.is_none() {
            return;
        }
    }
    silenced.fetch_add(1, Ordering::Relaxed);
    if then == Silent::Dropped {
        std::future::pending::<()>().await;
    }
}

/// Forwards the data that was just read into `bytes` to the other side of the connection. Returns
/// `None` once either side has closed the connection.
async fn pass_on(
    read: std::io::Result<usize>,
    bytes: &[u8],
    to: &mut Box<dyn Socket>,
) -> Option<()> {
    let count = read.ok().filter(|count| *count > 0)?;
    to.write_all(&bytes[..count]).await.ok()
}
