//! Registers the fleet, which is the large set of instances that stays registered throughout the
//! benchmark, and sends its heartbeats.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::connection::{Connection, Request};
use crate::scale::servers::Servers;

/// Number of connections over which [`HeartbeatLoad`] sends its heartbeats.
const HEARTBEAT_CONNECTIONS: usize = 6;

/// Time to wait before memory is measured, so that the nodes' allocators can return unused memory
/// to the system.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// CPU usage, in cores, below which the servers count as idle. Applies to all servers together,
/// averaged over `REST_SAMPLE_TIME`. Three idle nodes use a few hundredths of a core, and several
/// times as much in a debug build.
const CORES_AT_REST: f64 = if cfg!(debug_assertions) { 0.6 } else { 0.15 };
const REST_SAMPLE_TIME: Duration = Duration::from_millis(400);
const REST_WITHIN: Duration = Duration::from_secs(60);

/// Parameters for registering many instances in batches.
pub struct FillOptions {
    /// Number of instances per batched registration.
    pub at_once: usize,
    pub connections: usize,
}

/// Registers one instance for each of `numbers` and returns how long it took.
pub async fn fill(
    servers: &Servers,
    numbers: Range<usize>,
    filling: &FillOptions,
) -> Result<Duration, String> {
    let next = Arc::new(AtomicUsize::new(numbers.start));
    let begun = Instant::now();
    let mut workers = JoinSet::new();
    for address in servers.addresses().into_iter().cycle().take(filling.connections) {
        let (roster, next) = (servers.roster.clone(), next.clone());
        let (at_once, end) = (filling.at_once, numbers.end);
        workers.spawn(async move {
            let mut connection = Connection::open(&address).await?;
            loop {
                let first = next.fetch_add(at_once, Ordering::Relaxed);
                if first >= end {
                    return Ok::<_, String>(());
                }
                let request = roster.registrations(first..end.min(first + at_once));
                connection.send(&request).await?.ok()?;
            }
        });
    }
    while let Some(done) = workers.join_next().await {
        done.map_err(|e| e.to_string())??;
    }
    let took = begun.elapsed();
    let count = servers.roster.count(&servers.addresses()[0]).await?;
    match count == numbers.end {
        true => Ok(took),
        false => Err(format!("{} instances were registered, but {count} exist", numbers.end)),
    }
}

/// Sends each call once, distributed over the connections, and returns how long it took.
pub async fn send_each(
    addresses: &[String],
    calls: &[Request],
    connections: usize,
) -> Result<Duration, String> {
    let next = AtomicUsize::new(0);
    let begun = Instant::now();
    let workers = addresses.iter().cycle().take(connections).map(async |address| {
        let mut connection = Connection::open(address).await?;
        while let Some(call) = calls.get(next.fetch_add(1, Ordering::Relaxed)) {
            connection.send(call).await?.ok()?;
        }
        Ok::<_, String>(())
    });
    try_join_all(workers).await?;
    Ok(begun.elapsed())
}

/// Returns the resident memory of each node after a quiet period.
pub async fn memory_when_idle(servers: &Servers) -> Vec<u64> {
    sleep(SETTLE_TIME).await;
    servers.memory()
}

/// Waits until the servers have finished earlier work, such as the snapshot after registrations,
/// whose CPU time must not count towards the next load. Gives up after [`REST_WITHIN`].
pub async fn wait_until_idle(servers: &Servers) {
    let begun = Instant::now();
    while begun.elapsed() < REST_WITHIN {
        let (busy, since) = (servers.cpu_seconds(), Instant::now());
        sleep(REST_SAMPLE_TIME).await;
        let cores = (servers.cpu_seconds() - busy) / since.elapsed().as_secs_f64();
        if cores < CORES_AT_REST {
            return;
        }
    }
}

/// Sends heartbeats for all registered instances at a steady rate until dropped.
pub struct HeartbeatLoad {
    sent: Arc<AtomicUsize>,
    failed: Arc<AtomicUsize>,
    begun: Instant,
    per_call: usize,
    _workers: JoinSet<()>,
}

impl HeartbeatLoad {
    /// Starts sending each of `calls` once per `period`, spread evenly over the period. `per_call`
    /// is the number of heartbeats in each call.
    pub async fn start(
        addresses: &[String],
        calls: Vec<Request>,
        per_call: usize,
        period: Duration,
    ) -> Result<Self, String> {
        let (sent, failed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let calls = Arc::new(calls);
        let begun = tokio::time::Instant::now();
        let mut workers = JoinSet::new();
        for worker in 0..HEARTBEAT_CONNECTIONS {
            let mut connection = Connection::open(&addresses[worker % addresses.len()]).await?;
            let (calls, sent, failed) = (calls.clone(), sent.clone(), failed.clone());
            workers.spawn(async move {
                for turn in (worker..).step_by(HEARTBEAT_CONNECTIONS) {
                    let call = &calls[turn % calls.len()];
                    sleep_until(begun + period.mul_f64(turn as f64 / calls.len() as f64)).await;
                    match connection.send(call).await {
                        Ok(answer) if answer.status.is_success() => {
                            sent.fetch_add(1, Ordering::Relaxed);
                        }
                        Ok(_) => {
                            failed.fetch_add(1, Ordering::Relaxed);
                        }
                        Err(_) => return,
                    }
                }
            });
        }
        Ok(Self { sent, failed, begun: begun.into(), per_call, _workers: workers })
    }

    /// Returns the heartbeats per second so far and the number of failed calls.
    pub fn rate(&self) -> (f64, usize) {
        let sent = self.sent.load(Ordering::Relaxed) * self.per_call;
        (sent as f64 / self.begun.elapsed().as_secs_f64(), self.failed.load(Ordering::Relaxed))
    }
}
