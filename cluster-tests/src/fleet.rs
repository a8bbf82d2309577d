//! Simulates thousands of sessions that send heartbeats independently of each other. The sessions
//! use the same heartbeat schedule as Roster's client library. They all keep retrying while the
//! cluster is slow or unavailable.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt, stream};
use reqwest::Method;
use roster_client::HeartbeatSchedule;
use roster_wire::heartbeat::RenewedView;
use roster_wire::session::{SessionBody, SessionOpened};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::client::{CallError, Client, millis};
use crate::seed::Seed;

/// Maximum number of concurrent requests, each on its own connection. With a lower limit,
/// heartbeats would queue up behind requests that hang during an outage. They would all be sent
/// when the outage ends, a burst that independent clients would not cause.
const CONNECTIONS: usize = 2_500;

/// Number of sessions opened concurrently. More would overload the nodes and starve the heartbeats
/// of sessions that are already open.
const OPENED_AT_ONCE: usize = 64;

/// Request timeout of a heartbeat. Longer than the nodes' own timeout, so that their error response
/// arrives first.
const RESPONSE_WITHIN: Duration = Duration::from_secs(3);

/// Length of the time slots in which requests are counted.
pub const SLOT: Duration = Duration::from_millis(100);

/// Number of heartbeat counters. Each counter covers 100 ms, so together they cover five minutes.
const SLOTS: usize = 3_000;

/// A running fleet of sessions.
pub struct Fleet {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    client: Client,
    connections: Semaphore,
    begun: Instant,
    /// Number of heartbeats sent in each time slot. Each slot lasts for [`SLOT`], and the first
    /// slot starts at `self.begun`.
    calls: Vec<AtomicU64>,
    acknowledged: AtomicU64,
    /// The errors returned for sessions that have expired.
    lost: Mutex<Vec<String>>,
    stop: AtomicBool,
}

impl Fleet {
    /// Opens `count` sessions. Each starts its heartbeats as soon as it is open.
    pub async fn start(client: &Client, count: usize, ttl: &str, seed: &mut Seed) -> Self {
        let shared = Arc::new(Shared {
            client: client.with_timeout(RESPONSE_WITHIN),
            connections: Semaphore::new(CONNECTIONS),
            begun: Instant::now(),
            calls: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            acknowledged: AtomicU64::new(0),
            lost: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let opening = (0..count).map(|_| HeartbeatLoad::open(shared.clone(), seed.split(), ttl));
        let mut opened = stream::iter(opening).buffer_unordered(OPENED_AT_ONCE);
        let mut tasks = JoinSet::new();
        while let Some(session) = opened.next().await {
            tasks.spawn(session.run());
        }
        drop(opened);
        Self { shared, tasks }
    }

    /// Returns the number of acknowledged heartbeats.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns an error message for each session that expired even though it kept sending
    /// heartbeats.
    pub fn lost(&self) -> Vec<String> {
        self.shared.lost.lock().expect("no panic meanwhile").clone()
    }

    /// Returns the index of the current time slot. Slots are [`SLOT`] long and count from the
    /// fleet's start.
    pub fn slot(&self) -> usize {
        self.shared.slot()
    }

    /// Returns the number of heartbeats sent in each time slot of the range `slots`. The duration
    /// of a slot is [`SLOT`].
    pub fn calls(&self, slots: std::ops::Range<usize>) -> Vec<u64> {
        self.shared.calls[slots].iter().map(|calls| calls.load(Ordering::Relaxed)).collect()
    }

    /// Stops all sessions.
    pub async fn stop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.tasks.abort_all();
        while let Some(ended) = self.tasks.join_next().await {
            assert!(!ended.is_err_and(|e| e.is_panic()), "a session's task panicked");
        }
    }
}

impl Shared {
    fn slot(&self) -> usize {
        (self.begun.elapsed().as_millis() / SLOT.as_millis()) as usize
    }

    fn count_call(&self) {
        self.calls[self.slot().min(SLOTS - 1)].fetch_add(1, Ordering::Relaxed);
    }
}

/// A session that sends heartbeats.
struct HeartbeatLoad {
    shared: Arc<Shared>,
    seed: Seed,
    path: String,
    schedule: HeartbeatSchedule,
    ttl: Duration,
    renewed_at: Instant,
}

impl HeartbeatLoad {
    async fn open(shared: Arc<Shared>, mut seed: Seed, ttl: &str) -> Self {
        let body = SessionBody { ttl: Some(millis(ttl)), name: None, ..Default::default() };
        loop {
            let permit = shared.connections.acquire().await.expect("never closed");
            let sent = Instant::now();
            let at = shared.client.at(any_node(&shared.client, &mut seed));
            let request = at.request(Method::POST, "/v1/sessions").json(&body);
            if let Ok(response) = at.send(request).await {
                drop(permit);
                let SessionOpened { session, ttl, heartbeat_interval, .. } = response.parse();
                return Self {
                    shared,
                    seed,
                    path: format!("/v1/sessions/{session}/heartbeat"),
                    schedule: HeartbeatSchedule::new(heartbeat_interval.duration()),
                    ttl: ttl.duration(),
                    renewed_at: sent,
                };
            }
            drop(permit);
            sleep(SLOT).await;
        }
    }

    async fn run(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            let safe_for = self.ttl.saturating_sub(self.renewed_at.elapsed());
            let chance = self.seed.draw() as f64 / u64::MAX as f64;
            sleep(self.schedule.pause(safe_for, chance)).await;
            let sent = Instant::now();
            match self.heartbeat().await {
                Ok(terms) => {
                    self.schedule.succeeded(terms.heartbeat_interval.duration(), sent.elapsed());
                    self.ttl = terms.ttl.duration();
                    self.renewed_at = sent;
                }
                Err(failed) if failed.status() == Some(404) => {
                    let lost = format!("{}: {failed}", self.path);
                    return self.shared.lost.lock().expect("no panic meanwhile").push(lost);
                }
                Err(failed) => self.schedule.failed(failed.problem().retry_after),
            }
        }
    }

    async fn heartbeat(&mut self) -> Result<RenewedView, CallError> {
        let _permit = self.shared.connections.acquire().await.expect("never closed");
        let at = self.shared.client.at(any_node(&self.shared.client, &mut self.seed));
        self.shared.count_call();
        let terms: RenewedView = at.send(at.request(Method::PUT, &self.path)).await?.parse();
        self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
        Ok(terms)
    }
}

fn any_node(client: &Client, seed: &mut Seed) -> u64 {
    let ids = client.ids();
    ids[seed.below(ids.len())]
}
