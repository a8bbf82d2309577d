//! DNS on UDP and TCP: A, AAAA and SRV for `APP.service.ZONE`, from the agent's cache.
//! No query is ever forwarded. docs/guides/dns.md says what real resolvers need, and why.

mod addresses;
mod names;
mod target;
mod udp;
mod zone;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use roster_world::{Listener, Socket};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use udp::Udp;
pub use zone::{Transport, Zone};

use crate::connections::{Connection, RETRY_AFTER, Turns, accept};
use crate::{Agent, AgentError};

/// Maximum size of a query. One with the longest name and the usual options has a tenth of it.
const QUERY_BYTES_MAX: usize = 4096;

/// Maximum number of TCP connections, and the time that one gets for each query and its response.
const CONNECTIONS_MAX: u64 = 256;
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of queries by UDP that wait for the nodes, in all and of one asker. Further ones get
/// SERVFAIL.
const WAITING_MAX: usize = 1_024;
const WAITING_OF_ONE_MAX: usize = 256;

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
    /// Whether a response that is too long for UDP tells the resolver to ask again by TCP.
    pub truncates: bool,
}

impl Settings {
    /// Returns the defaults for showing these apps.
    pub fn of(apps: Vec<String>) -> Self {
        Self { zone: "roster".into(), apps, ttl: Duration::ZERO, truncates: true }
    }

    /// Returns whether a name is among the apps that are shown, if texts are compared by `equals`.
    fn shows(&self, name: &str, equals: fn(&str, &str) -> bool) -> bool {
        self.apps.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(beginning) => name.get(..beginning.len()).is_some_and(|it| equals(it, beginning)),
            None => equals(name, pattern),
        })
    }
}

/// Answers at `address` until the agent stops, and returns that address with its port, which is a
/// free one for 0.
///
/// # Errors
/// The port is not available.
pub async fn serve(
    agent: &Agent,
    address: SocketAddr,
    zone: Arc<Zone>,
) -> Result<SocketAddr, AgentError> {
    let failed = |source| AgentError::Listen { callers: "DNS", address, source };
    let (tcp, udp) = bind(address).await.map_err(failed)?;
    let address = tcp.local_addr().map_err(failed)?;
    start(agent, tcp, udp, zone);
    Ok(address)
}

/// Spawns the server. Not a part of [`serve`], since the tasks of an async function are compiled in
/// the crate that calls it.
fn start(agent: &Agent, tcp: Box<dyn Listener>, udp: Udp, zone: Arc<Zone>) {
    agent.spawn(serve_udp(agent.clone(), Arc::new(udp), zone.clone()));
    let turns = Arc::new(Turns::new());
    accept(agent, tcp, CONNECTIONS_MAX, move |mut socket, connection| {
        let zone = zone.clone();
        let turns = turns.clone();
        async move {
            while let Ok(Ok(())) =
                timeout(EXCHANGE_TIMEOUT, exchange(&mut socket, &connection, &zone, &turns)).await
            {
            }
        }
    });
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

async fn serve_udp(agent: Agent, socket: Arc<Udp>, zone: Arc<Zone>) {
    let mut packet = vec![0; QUERY_BYTES_MAX];
    let mut control = Udp::control_buffer();
    // Each query that waits has a clone of its asker's entry, and one of `all`.
    let all = Arc::new(());
    let mut askers = BTreeMap::<IpAddr, Arc<()>>::new();
    loop {
        let Ok((length, route)) = socket.receive(&mut packet, &mut control).await else {
            sleep(RETRY_AFTER).await;
            continue;
        };
        let query = &packet[..length];
        let asker = route.asker.ip();
        let Some(reply) = zone.respond_at_once(query, asker, Transport::Udp) else { continue };
        let has_room = || {
            Arc::strong_count(&all) <= WAITING_MAX
                && askers.get(&asker).is_none_or(|it| Arc::strong_count(it) <= WAITING_OF_ONE_MAX)
        };
        if reply.lacks.is_none() || !has_room() {
            socket.send(&zone.counted(reply), route);
            continue;
        }
        askers.retain(|_, waiting| Arc::strong_count(waiting) > 1);
        let places = (all.clone(), askers.entry(asker).or_default().clone());
        let socket = socket.clone();
        let zone = zone.clone();
        let query = query.to_vec();
        agent.spawn(async move {
            if let Some(response) = zone.respond(&query, asker, Transport::Udp).await {
                socket.send(&response, route);
            }
            drop(places);
        });
    }
}

/// Answers one query. By TCP, each message begins with its length.
async fn exchange(
    socket: &mut Box<dyn Socket>,
    connection: &Connection,
    zone: &Zone,
    turns: &Turns,
) -> io::Result<()> {
    let length = usize::from(socket.read_u16().await?);
    if length > QUERY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut query = vec![0; length];
    socket.read_exact(&mut query).await?;
    let response = connection.busy_with(async {
        turns.take().await;
        zone.respond(&query, connection.client, Transport::Tcp).await
    });
    let response = response.await.ok_or(io::ErrorKind::InvalidData)?;
    let length = u16::try_from(response.len()).map_err(io::Error::other)?;
    socket.write_all(&[&length.to_be_bytes()[..], &response].concat()).await
}
