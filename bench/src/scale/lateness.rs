//! Measures the delay with which silent instances are evicted: the time from the end of their TTL
//! until a watcher on another node is notified. The TTL starts when the last acknowledged heartbeat
//! is sent.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::connection::{Connection, Lines};
use crate::scale::roster::Roster;
use crate::scale::servers::{NODES, Servers};

/// Number of instances that are registered together and then left to expire.
const AT_ONCE: usize = 25;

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
        let numbers = first..first + AT_ONCE.min(count - late.len());
        late.extend(round(servers, numbers).await?);
    }
    late.sort_by(f64::total_cmp);
    Ok(late)
}

/// For each node, a map from an instance's number to the time at which the watcher on that node saw
/// the instance's eviction.
type Seen = Arc<[Mutex<std::collections::BTreeMap<usize, Instant>>; NODES]>;

async fn round(servers: &Servers, numbers: Range<usize>) -> Result<Vec<f64>, String> {
    let addresses = servers.addresses();
    let seen = Seen::default();
    let (woken, mut wakeups) = mpsc::unbounded_channel();
    let mut watchers = JoinSet::new();
    for (node, address) in addresses.iter().enumerate() {
        let lines = follow(&servers.roster, address, numbers.clone()).await?;
        watchers.spawn(note(servers.roster.clone(), lines, node, seen.clone(), woken.clone()));
    }
    let mut instances = JoinSet::new();
    for number in numbers.clone() {
        let (roster, address) = (servers.roster.clone(), addresses[number % NODES].clone());
        instances.spawn(async move {
            run_instance(&roster, &address, number).await.map(|end| (number, end))
        });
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
        let time_limit = end.saturating_duration_since(Instant::now()) + EVICTION_TIMEOUT;
        let at = timeout(time_limit, notified).await.map_err(|_| {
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

async fn follow(roster: &Roster, address: &str, numbers: Range<usize>) -> Result<Lines, String> {
    let mut lines = Connection::open(address).await?.follow(&roster.watch(numbers)).await?;
    while !roster.is_following(&lines.next().await?) {}
    Ok(lines)
}

/// Records when each eviction was reported.
async fn note(
    roster: Roster,
    mut lines: Lines,
    node: usize,
    seen: Seen,
    woken: mpsc::UnboundedSender<()>,
) {
    while let Ok(line) = lines.next().await {
        let now = Instant::now();
        for number in roster.evictions(&line) {
            seen[node].lock().entry(number).or_insert(now);
            // Sending fails only if `round` has returned and no longer waits for evictions.
            let _ = woken.send(());
        }
    }
}

/// Registers an instance, sends a few heartbeats, and returns the time at which its TTL will end.
async fn run_instance(roster: &Roster, address: &str, number: usize) -> Result<Instant, String> {
    let mut connection = Connection::open(address).await?;
    sleep(HEARTBEAT_EVERY.mul_f64(fastrand::f64())).await;
    let mut sent = Instant::now();
    let lease = roster.register_short_lived(&mut connection, number, TTL).await?;
    for _ in 0..fastrand::u32(HEARTBEATS) {
        sleep(HEARTBEAT_EVERY.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        let begun = Instant::now();
        if connection.send(&lease.heartbeat).await?.status.is_success() {
            sent = begun;
        }
    }
    Ok(sent + lease.ttl)
}
