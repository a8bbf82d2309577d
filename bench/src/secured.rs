//! `roster-bench secured`: what tokens and TLS cost, and heartbeats during a flood of unfinished TLS
//! handshakes.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use roster_cli::output::{CommandError, print};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::{interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::basic::{App, heartbeat, registration};
use crate::connection::{Endpoint, Request};
use crate::load::percentile;
use crate::servers::{Security, Servers};
use crate::turns::{Options, compare};

/// Number of connections over which the cost of a handshake is averaged.
const HANDSHAKES: u32 = 2_000;

/// Number of connections in the flood, and the time between two of them.
const UNFINISHED: u32 = 50_000;
const FLOOD_EVERY: Duration = Duration::from_micros(200);

/// Number of loopback addresses that the flood comes from. Each has its own ports.
const FLOODERS: u32 = 5;

/// The first bytes of a TLS handshake.
const HELLO_BEGIN: &[u8] = b"\x16\x03\x01";

const HEARTBEAT_EVERY: Duration = Duration::from_millis(10);

/// Runs the measurements and prints a line for each.
pub async fn run(options: &Options) -> Result<(), CommandError> {
    let program = options.servers.program()?;
    let in_transition = |with_token| Security::InTransition { with_token };
    for (what, sides) in [
        ("tokens", [in_transition(false), in_transition(true)]),
        ("tokens and TLS", [Security::Open, Security::Secured]),
    ] {
        let line = compare(sides.map(|side| (&*program, side)), App::heartbeats, options).await?;
        print(&format!("{what}, {line}"))?;
    }
    let servers = Servers::start(&program, &options.servers.folder()?, Security::Secured).await?;
    print(&format!("full handshake: {:.2} ms of CPU", handshake_ms(&servers).await?))?;
    let [kept, new] = heartbeats_during_flood(&servers.nodes[0]).await?;
    print(&format!(
        "heartbeats during {UNFINISHED} unfinished handshakes, p99: {kept:.0} ms on a kept \
         connection, {new:.0} ms on new ones"
    ))
}

/// Returns the nodes' CPU time for a connection with a full handshake.
async fn handshake_ms(servers: &Servers) -> Result<f64, String> {
    let before = servers.cpu_seconds();
    for _ in 0..HANDSHAKES {
        servers.nodes[0].connect().await?;
    }
    Ok((servers.cpu_seconds() - before) / f64::from(HANDSHAKES) * 1e3)
}

/// Returns the 99th percentile of the milliseconds that a heartbeat takes on a kept connection and
/// on new ones, while the node is flooded.
async fn heartbeats_during_flood(node: &Endpoint) -> Result<[f64; 2], String> {
    let request: Request = heartbeat(&node.send(registration("flooded", 0, 0)).await?.json()?);
    let mut connection = node.connect().await?;
    let target = node.host().parse().map_err(|e| format!("{}: {e}", node.host()))?;
    let stop = CancellationToken::new();
    let _stops_the_flood = stop.clone().drop_guard();
    let flood = std::thread::spawn(move || flood(target, &stop));
    let (mut kept, mut new) = (Vec::new(), Vec::new());
    while !flood.is_finished() {
        let begun = Instant::now();
        connection.send(&request).await?.ok()?;
        kept.push(begun.elapsed().as_secs_f64() * 1e3);
        let begun = Instant::now();
        node.send(request.clone()).await?;
        new.push(begun.elapsed().as_secs_f64() * 1e3);
        sleep(HEARTBEAT_EVERY).await;
    }
    let flooded = flood.join().map_err(|_| "the flood's thread has panicked")?;
    flooded.map_err(|e| format!("the flood is not complete: {e}"))?;
    Ok([kept, new].map(|mut took| {
        took.sort_by(f64::total_cmp);
        percentile(&took, 0.99)
    }))
}

/// Opens connections, and finishes no handshake. Half of them send nothing. Each stays open until
/// the node closes it or the flood ends.
fn flood(target: SocketAddr, stop: &CancellationToken) -> io::Result<()> {
    // An attacker has a machine of its own, so the nodes get the CPU before this thread.
    rustix::process::nice(19)?;
    let opening = async {
        let mut ticks = interval(FLOOD_EVERY);
        for count in (0..UNFINISHED).take_while(|_| !stop.is_cancelled()) {
            ticks.tick().await;
            let socket = TcpSocket::new_v4()?;
            socket.bind((Ipv4Addr::new(127, 0, 1, (count % FLOODERS + 1) as u8), 0).into())?;
            let mut stream = socket.connect(target).await?;
            tokio::spawn(async move {
                if count % 2 == 1 {
                    stream.write_all(HELLO_BEGIN).await?;
                }
                stream.read_to_end(&mut Vec::new()).await
            });
        }
        Ok(())
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(opening)
}
