//! DNS on UDP and TCP: A, AAAA and SRV for `APP.service.ZONE`, from a copy of the instances that one
//! watch keeps. Nothing is ever forwarded. docs/dns.md says what real resolvers need, and why.

mod directory;
mod zone;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

pub use zone::{Transport, Zone};

use crate::{Agent, AgentError};

/// Maximum size of a query. One with the longest name and the usual options has a tenth of it.
const QUERY_BYTES_MAX: usize = 4096;

/// Maximum number of TCP connections, and the time that one gets for each query and its answer.
const CONNECTIONS_MAX: usize = 256;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause after a failure of a port, such as a lack of file descriptors.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Maximum number of free TCP ports to try for one whose UDP port is free, too.
const PORTS_TRIED_MAX: usize = 16;

/// What the agent answers.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The domain, such as `roster` or `consul`.
    pub zone: String,
    /// The apps that are shown: names, or their beginnings followed by `*`. DNS has no tokens, so
    /// everybody who reaches the port sees these.
    pub apps: Vec<String>,
    /// Time for which resolvers may keep the instances of an app, in whole seconds.
    pub ttl: Duration,
    /// Whether an answer that is too long for UDP tells the resolver to ask again by TCP.
    pub truncates: bool,
}

impl Settings {
    /// Returns the defaults for showing these apps.
    pub fn of(apps: Vec<String>) -> Self {
        Self { zone: "roster".into(), apps, ttl: Duration::ZERO, truncates: true }
    }
}

/// Answers at `address` until the agent stops, and returns that address with its port, which is a
/// free one for 0.
///
/// The port stays closed until the agent has its first copy, so that resolvers ask their next server
/// at once instead of learning that no service exists.
///
/// # Errors
/// The settings are not valid, or the port is not available.
pub async fn serve(
    agent: &Agent,
    address: SocketAddr,
    settings: Settings,
) -> Result<SocketAddr, AgentError> {
    let bound = bind(address).await.and_then(|(tcp, _)| tcp.local_addr());
    let address = bound.map_err(|source| AgentError::Listen { callers: "DNS", address, source })?;
    start(agent, address, Zone::follow(agent, settings)?);
    Ok(address)
}

/// Spawns the server. Not a part of [`serve`], since the tasks of an async function are compiled in
/// the crate that calls it.
fn start(agent: &Agent, address: SocketAddr, zone: Arc<Zone>) {
    let connections = agent.clone();
    agent.spawn(async move {
        zone.loaded().await;
        let (tcp, udp) = loop {
            match bind(address).await {
                Ok(sockets) => break sockets,
                Err(e) => tracing::error!("cannot listen for DNS on {address}: {e}"),
            }
            sleep(EXCHANGE_TIMEOUT).await;
        };
        tracing::info!("answering DNS on {address}");
        tokio::join!(serve_udp(&udp, &zone), serve_tcp(&tcp, &zone, &connections));
    });
}

async fn bind(address: SocketAddr) -> io::Result<(TcpListener, UdpSocket)> {
    let both = async || {
        let tcp = TcpListener::bind(address).await?;
        let udp = UdpSocket::bind(tcp.local_addr()?).await?;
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

async fn serve_udp(socket: &UdpSocket, zone: &Zone) {
    let mut query = vec![0; QUERY_BYTES_MAX];
    loop {
        let Ok((length, asker)) = socket.recv_from(&mut query).await else {
            sleep(RETRY_AFTER).await;
            continue;
        };
        if let Some(answer) = zone.answer(&query[..length], asker.ip(), Transport::Udp) {
            // The asker repeats a query whose answer is lost.
            drop(socket.send_to(&answer, asker).await);
        }
    }
}

async fn serve_tcp(listener: &TcpListener, zone: &Arc<Zone>, agent: &Agent) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(place) = places.clone().acquire_owned().await {
        let Ok((mut stream, asker)) = listener.accept().await else {
            sleep(RETRY_AFTER).await;
            continue;
        };
        let zone = zone.clone();
        agent.spawn(async move {
            drop(stream.set_nodelay(true));
            while let Ok(Ok(())) =
                timeout(EXCHANGE_TIMEOUT, exchange(&mut stream, asker.ip(), &zone)).await
            {
            }
            drop(place);
        });
    }
}

/// Answers one query. By TCP, each message begins with its length.
async fn exchange(stream: &mut TcpStream, asker: IpAddr, zone: &Zone) -> io::Result<()> {
    let length = usize::from(stream.read_u16().await?);
    if length > QUERY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; length];
    stream.read_exact(&mut query).await?;
    let answer = zone.answer(&query, asker, Transport::Tcp).ok_or(io::ErrorKind::InvalidData)?;
    let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes()[..], &answer].concat()).await
}
