//! Measures outages caused by killed nodes and leadership transfers. This includes how long writes
//! and heartbeats fail until a new leader takes over, and how long a restarted node takes to serve
//! reads.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::Method;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::connection::{Endpoint, Request};
use crate::scale::fleet;
use crate::servers::{NODES, Servers};

/// How long a probe pauses between a response and its next request. A probe is a task that sends
/// requests continuously to detect outages.
const PROBE_EVERY: Duration = Duration::from_millis(2);

/// Time to wait for a response before the next node is tried. A request that is in flight when the
/// leader is killed may never get a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum duration of an outage. A longer outage fails the measurement.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// How long to keep measuring after a leadership transfer, in order to catch an outage that starts
/// just after the transfer.
const AFTER_TRANSFER: Duration = Duration::from_millis(200);

/// Maximum time for a node to load its state.
const RESTART_TIMEOUT: Duration = Duration::from_secs(180);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub type Probe = Arc<dyn Fn(usize) -> Request + Send + Sync>;

/// Returns a request that registers an instance with `number` in its metadata, so that each new
/// number changes the state.
pub fn write(number: usize) -> Request {
    let path = format!("/v1/apps/probe/instances/writer-{}", number % NODES);
    Request::new(Method::PUT, path).json(format!(
        r#"{{"ip":"10.0.0.1","port":8080,"metadata":{{"n":"{number}"}},"ttl":"24h"}}"#
    ))
}

/// Kills the leader repeatedly. Returns the sorted outage durations in seconds, one per kill. An
/// outage is the time during which no request succeeded.
pub async fn after_kills(
    servers: &mut Servers,
    kills: usize,
    probe: &Probe,
) -> Result<Vec<f64>, String> {
    let mut outages = Vec::new();
    for _ in 0..kills {
        servers.ensure_up().await;
        outages.push(after_kill(servers, probe).await?);
    }
    servers.ensure_up().await;
    outages.sort_by(f64::total_cmp);
    Ok(outages)
}

async fn after_kill(servers: &mut Servers, probe: &Probe) -> Result<f64, String> {
    let leader = servers.cluster.leader().await;
    let (_probes, mut probed) = start_probes(servers, probe);
    probed.wait_for(Option::is_some).await.map_err(broken)?;
    sleep(Duration::from_millis(fastrand::u64(100..300))).await;
    servers.cluster.kill(leader);
    let killed = Instant::now();
    let last = probed.borrow().map_or(killed, |call: Call| call.responded);
    let first = probed.wait_for(|call| call.is_some_and(|call| call.sent > killed));
    let first = timeout(OUTAGE_MAX, first)
        .await
        .map_err(|_| format!("no request succeeded for {} s after a kill", OUTAGE_MAX.as_secs()))?
        .map_err(broken)?
        .map_or(killed, |call| call.responded);
    Ok(first.saturating_duration_since(last).as_secs_f64())
}

/// Transfers leadership repeatedly. Returns the sorted outage durations in seconds, one per
/// transfer. An outage is the longest time without a successful request.
pub async fn during_transfers(
    servers: &mut Servers,
    transfers: usize,
    probe: &Probe,
) -> Result<Vec<f64>, String> {
    servers.ensure_up().await;
    let (_probes, mut probed) = start_probes(servers, probe);
    let mut outages = Vec::new();
    for _ in 0..transfers {
        let next = servers.follower().await;
        let lead = Request::new(Method::POST, format!("/v1/cluster/nodes/{next}/lead"));
        let transfer = async {
            servers.node(next).send(lead).await?;
            sleep(AFTER_TRANSFER).await;
            Ok(())
        };
        let outage = timeout(OUTAGE_MAX, longest_outage(&mut probed, transfer)).await;
        outages.push(outage.map_err(|_| "no request succeeded after a transfer")??.as_secs_f64());
    }
    outages.sort_by(f64::total_cmp);
    Ok(outages)
}

/// Runs `work` and measures the longest outage, which is the longest time without a successful
/// probe request. The measurement covers the whole run of `work`, plus some time before and after.
async fn longest_outage(
    probed: &mut Probed,
    work: impl Future<Output = Result<(), String>>,
) -> Result<Duration, String> {
    let mut work = pin!(work);
    let mut is_done = false;
    let mut last = Instant::now();
    let mut longest = Duration::ZERO;
    loop {
        tokio::select! {
            done = &mut work, if !is_done => is_done = done.map(|()| true)?,
            changed = probed.changed() => {
                changed.map_err(broken)?;
                longest = longest.max(last.elapsed());
                last = Instant::now();
                if is_done {
                    return Ok(longest);
                }
            }
        }
    }
}

/// A channel that holds the most recent successful call made by any probe task (see
/// [`start_probes`]).
type Probed = watch::Receiver<Option<Call>>;

/// Starts one task per node that sends requests continuously. The tasks end when the returned
/// `JoinSet` is dropped.
fn start_probes(servers: &Servers, probe: &Probe) -> (JoinSet<()>, Probed) {
    let (acknowledged, probed) = watch::channel(None);
    let probe_at =
        |first| probe_steadily(servers.nodes.clone(), first, probe.clone(), acknowledged.clone());
    ((0..NODES).map(probe_at).collect(), probed)
}

fn broken(_: watch::error::RecvError) -> String {
    "the probes have ended".into()
}

/// A successful call.
#[derive(Clone, Copy)]
struct Call {
    sent: Instant,
    responded: Instant,
}

/// Sends requests continuously, and moves to the next node after a failure. Publishes each
/// successful call to the `acknowledged` channel, which all probe tasks share.
async fn probe_steadily(
    nodes: Vec<Endpoint>,
    first: usize,
    probe: Probe,
    acknowledged: watch::Sender<Option<Call>>,
) {
    let mut number = fastrand::usize(0..1 << 40);
    for node in nodes.iter().cycle().skip(first) {
        // Prevents a busy loop if attempts fail immediately.
        sleep(Duration::from_millis(1)).await;
        let Ok(mut connection) = node.connect().await else { continue };
        loop {
            number += 1;
            let request = probe(number);
            let sent = Instant::now();
            match timeout(RESPONSE_TIMEOUT, connection.send(&request)).await {
                Ok(Ok(response)) if response.status.is_success() => {
                    let call = Call { sent, responded: Instant::now() };
                    acknowledged.send_modify(|last| match last {
                        Some(last) if last.sent > sent => {}
                        Some(_) | None => *last = Some(call),
                    });
                }
                Ok(_) | Err(_) => break,
            }
            sleep(PROBE_EVERY).await;
        }
    }
}

/// The recovery times of a killed node, in seconds since it was started again.
pub struct Restart {
    /// Time until the node reports the correct number of instances in a linearizable read.
    pub counted: f64,
    /// Time from the restart until a client has downloaded all instances from the node. The
    /// download starts after the node has reported the correct number of instances.
    pub read: f64,
}

/// Kills a follower and starts it again.
pub async fn restart(servers: &mut Servers, fleet: usize) -> Result<Restart, String> {
    servers.ensure_up().await;
    let node = servers.follower().await;
    servers.cluster.kill(node);
    let begun = Instant::now();
    servers.cluster.start(node, &[]);
    wait_for_fleet(servers, node, fleet).await?;
    let counted = begun.elapsed().as_secs_f64();
    let read = fleet::read_all(&servers.node(node)).await?;
    if read != fleet {
        return Err(format!("only {read} of {fleet} instances were read"));
    }
    Ok(Restart { counted, read: begun.elapsed().as_secs_f64() })
}

/// Waits until a starting node serves a linearizable read. Fails unless the node then reports
/// `fleet` instances.
pub async fn wait_for_fleet(servers: &Servers, node: u64, fleet: usize) -> Result<(), String> {
    let begun = Instant::now();
    loop {
        match fleet::count(&servers.node(node)).await {
            Ok(count) if count == fleet => return Ok(()),
            Ok(count) => return Err(format!("only {count} of {fleet} instances are left")),
            Err(e) if begun.elapsed() > RESTART_TIMEOUT => return Err(e),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
