//! Measures how late instances are evicted after they stop sending heartbeats. The delay runs from
//! the end of an instance's TTL until a watcher on another node is notified. The TTL is counted
//! from the time at which the last acknowledged heartbeat was sent.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::Method;
use parking_lot::Mutex;
use roster_wire::event::{Action, EventView};
use roster_wire::instance::RegisteredView;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::connection::{Endpoint, Lines, Request};
use crate::requests::heartbeat;
use crate::servers::{NODES, Servers};

/// Number of instances that are registered together and then left to expire.
const ROUND_SIZE: usize = 25;

/// The shortest TTL that Roster accepts.
const TTL: Duration = Duration::from_secs(1);

/// Heartbeat interval.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(300);

/// Range for the random number of heartbeats that an instance sends before it falls silent.
const HEARTBEATS: Range<u32> = 2..5;

/// Time to wait for an eviction after the TTL has ended, before the measurement fails.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the delays of all evictions in seconds, sorted. Negative delays mean early evictions.
pub async fn evictions(servers: &Servers, count: usize) -> Result<Vec<f64>, String> {
    let mut late = Vec::new();
    while late.len() < count {
        let first = fastrand::usize(1..1 << 30);
        let numbers = first..first + ROUND_SIZE.min(count - late.len());
        late.extend(round(servers, numbers).await?);
    }
    late.sort_by(f64::total_cmp);
    Ok(late)
}

/// The times at which each node's watcher saw the evictions. There is one map per node, keyed by
/// instance number.
type Seen = Arc<[Mutex<std::collections::BTreeMap<usize, Instant>>; NODES]>;

async fn round(servers: &Servers, numbers: Range<usize>) -> Result<Vec<f64>, String> {
    let seen = Seen::default();
    let (woken, mut wakeups) = mpsc::unbounded_channel();
    let mut watchers = JoinSet::new();
    for (node, endpoint) in servers.nodes.iter().enumerate() {
        let lines = open_watch(endpoint, numbers.clone()).await?;
        watchers.spawn(note(lines, node, seen.clone(), woken.clone()));
    }
    let mut instances = JoinSet::new();
    for number in numbers.clone() {
        let node = servers.nodes[number % NODES];
        instances.spawn(async move { run_instance(&node, number).await.map(|end| (number, end)) });
    }
    let mut late = Vec::new();
    while let Some(joined) = instances.join_next().await {
        let (number, end) = joined.map_err(|e| e.to_string())??;
        let watcher = (number + 1) % NODES;
        let notified = async {
            loop {
                if let Some(at) = seen[watcher].lock().get(&number) {
                    return Ok(*at);
                }
                if wakeups.recv().await.is_none() {
                    return Err("a watch has closed".to_owned());
                }
            }
        };
        let max_wait = end.saturating_duration_since(Instant::now()) + EVICTION_TIMEOUT;
        let at = timeout(max_wait, notified).await.map_err(|_| {
            format!(
                "an instance was not evicted within {} s after its TTL",
                EVICTION_TIMEOUT.as_secs()
            )
        })??;
        late.push(match at.checked_duration_since(end) {
            Some(late) => late.as_secs_f64(),
            None => -end.duration_since(at).as_secs_f64(),
        });
    }
    Ok(late)
}

/// Watches the instances of the apps named `late-N`, for each N in `numbers`. Skips the watch's
/// initial state.
async fn open_watch(node: &Endpoint, numbers: Range<usize>) -> Result<Lines, String> {
    let apps: String = numbers.map(|number| format!("&app=late-{number}")).collect();
    let watch = Request::get(format!("/v1/watch?kind=instance{apps}"));
    let mut lines = node.connect().await?.stream(&watch).await?;
    while !lines.next().await?.contains("initial-state-end") {}
    Ok(lines)
}

/// Records when each eviction was reported.
async fn note(mut lines: Lines, node: usize, seen: Seen, woken: mpsc::UnboundedSender<()>) {
    while let Ok(line) = lines.next().await {
        let now = Instant::now();
        if let Some(number) = deleted(&line) {
            seen[node].lock().entry(number).or_insert(now);
            // Sending fails only if `round` has returned and no longer waits for evictions.
            let _ = woken.send(());
        }
    }
}

/// Parses a line from a watch. If it reports a deleted instance, returns that instance's number.
fn deleted(line: &str) -> Option<usize> {
    let event =
        serde_json::from_str(line).ok().filter(|event: &EventView| event.action == Action::Delete);
    event?.id.parse().ok()
}

/// Registers an instance, sends a few heartbeats, and returns the time at which its TTL will end.
/// Each instance has its own app, so that evicting many of them does not trigger self-preservation.
async fn run_instance(node: &Endpoint, number: usize) -> Result<Instant, String> {
    let mut connection = node.connect().await?;
    sleep(HEARTBEAT_EVERY.mul_f64(fastrand::f64())).await;
    let mut sent = Instant::now();
    let body = format!(r#"{{"ip":"10.0.0.1","port":8080,"ttl":"{}s"}}"#, TTL.as_secs());
    let path = format!("/v1/apps/late-{number}/instances/{number}");
    let registration = Request::new(Method::PUT, path).json(body);
    let registered: RegisteredView = connection.send(&registration).await?.ok()?.json()?;
    let ttl = Duration::from_millis(registered.ttl.0);
    for _ in 0..fastrand::u32(HEARTBEATS) {
        sleep(HEARTBEAT_EVERY.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        let begun = Instant::now();
        if connection.send(&heartbeat(&registered)).await?.status.is_success() {
            sent = begun;
        }
    }
    Ok(sent + ttl)
}
