//! A DNS server for UDP and TCP that serves A, AAAA and SRV records for `APP.service.ZONE` from the
//! agent's cache. It never forwards queries. docs/guides/dns.md describes what real resolvers need,
//! and why.

mod addresses;
mod names;
mod query_log;
mod settings;
mod target;
mod udp;
mod zone;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use roster_util::weak_map::WeakMap;
use roster_world::{Listener, Socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

pub(crate) use names::{Node, origin_of};
pub use settings::Settings;
pub(crate) use settings::{DEFAULT_ZONE, matches_any};
use udp::Udp;
pub use zone::{Transport, Zone};

use crate::agent::Agent;
use crate::connections::{Connection, RETRY_AFTER, accept};
use crate::error::AgentError;
use crate::metrics::Metrics;
use crate::tasks::Tasks;
use crate::yield_queue::YieldQueue;

/// Maximum size of a query. This leaves a wide margin: a query with the longest possible name and
/// typical EDNS options is about a tenth of this size.
const QUERY_BYTES_MAX: usize = 4096;

/// Maximum number of TCP connections.
const CONNECTIONS_MAX: u64 = 256;
/// Timeout for receiving one TCP query and sending its response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of UDP queries that may be waiting for uncached data at the same time. Further
/// queries get SERVFAIL.
const WAITING_MAX: usize = 1_024;
/// Like [`WAITING_MAX`], but for the queries of a single client.
const WAITING_PER_CLIENT_MAX: usize = 256;

/// When binding port 0, the maximum number of attempts to find a port that is free for both TCP and
/// UDP.
const PORTS_TRIED_MAX: usize = 16;

/// Serves DNS on `address` until the agent stops, and returns the bound address. Port 0 selects a
/// free port.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn serve(
    agent: &Agent,
    address: SocketAddr,
    zone: Arc<Zone>,
) -> Result<SocketAddr, AgentError> {
    let failed = |source| AgentError::Listen { callers: "DNS", address, source };
    let (tcp, udp) = bind(address).await.map_err(failed)?;
    let address = tcp.local_addr().map_err(failed)?;
    start(agent.tasks(), agent.metrics(), tcp, udp, zone);
    Ok(address)
}

/// Spawns the server's tasks. This function is not async, so the code of the tasks is compiled in
/// this crate. If the async [`serve`] spawned them directly, that code would be compiled in the
/// crate that calls `serve`.
fn start(tasks: &Tasks, metrics: &Metrics, tcp: Box<dyn Listener>, udp: Udp, zone: Arc<Zone>) {
    tasks.spawn(serve_udp(tasks.clone(), Arc::new(udp), zone.clone()));
    let queue = Arc::new(YieldQueue::new());
    accept(
        tasks,
        metrics,
        tcp,
        ("dns_connections", CONNECTIONS_MAX),
        move |mut socket, connection| {
            let zone = zone.clone();
            let queue = queue.clone();
            async move {
                while let Ok(Ok(())) =
                    timeout(EXCHANGE_TIMEOUT, exchange(&mut socket, &connection, &zone, &queue))
                        .await
                {}
            }
        },
    );
}

async fn bind(address: SocketAddr) -> io::Result<(Box<dyn Listener>, Udp)> {
    let both = async || {
        let tcp = roster_world::listen(address)?;
        let udp = Udp::bind(tcp.local_addr()?).await?;
        Ok((tcp, udp))
    };
    for _ in 1..PORTS_TRIED_MAX {
        match both().await {
            Err(_) if address.port() == 0 => {}
            bound => return bound,
        }
    }
    both().await
}

async fn serve_udp(tasks: Tasks, socket: Arc<Udp>, zone: Arc<Zone>) {
    let mut packet = vec![0; QUERY_BYTES_MAX];
    let mut control = Udp::control_buffer();
    let total = Arc::new(Semaphore::new(WAITING_MAX));
    let per_client = WeakMap::default();
    let try_acquire = |client| {
        let of_total = total.clone().try_acquire_owned().ok()?;
        let limit =
            per_client.get_or_insert_with(client, || Semaphore::new(WAITING_PER_CLIENT_MAX));
        Some((of_total, limit.try_acquire_owned().ok()?))
    };
    loop {
        let Ok((length, route)) = socket.receive(&mut packet, &mut control).await else {
            sleep(RETRY_AFTER).await;
            continue;
        };
        let query = &packet[..length];
        let client = route.client.ip();
        let Some(mut reply) = zone.try_respond(query, client, Transport::Udp) else { continue };
        let Some(permits) = reply.miss.as_ref().and_then(|_| try_acquire(client)) else {
            reply.explain_unawaited_miss();
            socket.send(&zone.finish(reply), route);
            continue;
        };
        let socket = socket.clone();
        let zone = zone.clone();
        let query = query.to_vec();
        tasks.spawn(async move {
            if let Some(response) = zone.respond(&query, client, Transport::Udp).await {
                socket.send(&response, route);
            }
            drop(permits);
        });
    }
}

/// Reads one query from a TCP connection and sends the response. Both are prefixed with their
/// length.
async fn exchange(
    socket: &mut Box<dyn Socket>,
    connection: &Connection,
    zone: &Zone,
    queue: &YieldQueue,
) -> io::Result<()> {
    let length = usize::from(socket.read_u16().await?);
    if length > QUERY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; length];
    socket.read_exact(&mut query).await?;
    let response = connection.busy_with(async {
        queue.wait().await;
        zone.respond(&query, connection.client, Transport::Tcp).await
    });
    let response = response.await.ok_or(io::ErrorKind::InvalidData)?;
    let length = u16::try_from(response.len()).map_err(io::Error::other)?;
    socket.write_all(&[&length.to_be_bytes()[..], &response].concat()).await
}
