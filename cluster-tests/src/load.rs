//! Clients that keep working during faults: writers register new instances, readers read these
//! instances, renewers register once and then send heartbeats, and lockers compete for a lock. Each
//! client tries the next node when a node does not respond.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::client::{CallError, Client};
use crate::history::{History, Incarnation, Sent};
use crate::locks::{acquire, release};
use crate::seed::Seed;

/// Request timeout, after which a client tries the next node.
const NODE_TIMEOUT: Duration = Duration::from_millis(1_000);

/// How long a client pauses between consecutive writes, and before it retries a failed request.
/// Also how long a client holds a lock.
const PAUSE: Duration = Duration::from_millis(5);

/// TTL for the instances that the writers register, and for the sessions of the clients that
/// compete for the lock. No heartbeats are sent for these instances and sessions, so the TTL must
/// be longer than any test.
const WRITTEN_TTL: &str = "10m";

/// How long a client waits for the lock before it tries another node.
const LOCK_WAIT: &str = "500ms";

#[derive(Clone, Debug)]
pub struct Shape {
    pub app: String,
    pub writers: usize,
    /// Number of clients that poll for the writers' instances. Each reader tracks one writer, so
    /// there must not be more readers than writers.
    pub readers: usize,
    pub renewers: usize,
    pub renewer_ttl: Duration,
    /// Number of clients that compete for a lock, which is named after the app.
    pub lockers: usize,
}

/// A handle to the running load clients.
pub struct Load {
    stop: Arc<AtomicBool>,
    heartbeats: Arc<AtomicU64>,
    tasks: JoinSet<()>,
}

impl Load {
    pub fn start(client: &Client, history: &History, shape: &Shape, seed: &mut Seed) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let heartbeats = Arc::new(AtomicU64::new(0));
        let mut tasks = JoinSet::new();
        let load_client = |seed: &mut Seed| LoadClient {
            client: client.with_timeout(NODE_TIMEOUT),
            history: history.clone(),
            seed: seed.split(),
            stop: stop.clone(),
            heartbeats: heartbeats.clone(),
        };
        for writer in 0..shape.writers {
            tasks.spawn(load_client(seed).write(shape.app.clone(), writer));
        }
        for writer in 0..shape.readers {
            tasks.spawn(load_client(seed).read(shape.app.clone(), writer));
        }
        for renewer in 0..shape.renewers {
            tasks.spawn(load_client(seed).keep_alive(
                shape.app.clone(),
                renewer,
                shape.renewer_ttl,
            ));
        }
        for locker in 0..shape.lockers {
            tasks.spawn(load_client(seed).lock(shape.app.clone(), locker));
        }
        Self { stop, heartbeats, tasks }
    }

    /// Returns the number of acknowledged heartbeats.
    pub fn heartbeats(&self) -> u64 {
        self.heartbeats.load(Ordering::Relaxed)
    }

    /// Stops the clients, and waits until each has completed its current request.
    pub async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("no client panicked");
        }
    }
}

struct LoadClient {
    client: Client,
    history: History,
    seed: Seed,
    stop: Arc<AtomicBool>,
    heartbeats: Arc<AtomicU64>,
}

impl LoadClient {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    async fn write(mut self, app: String, writer: usize) {
        let mut count = 0;
        while self.is_running() {
            count += 1;
            self.register(&app, &format!("w{writer}-{count}"), WRITTEN_TTL).await;
            sleep(PAUSE).await;
        }
    }

    /// Reads the instances that the test client number `writer` registers, in registration order.
    /// Retries each read until the instance is found, then moves on to the next instance.
    async fn read(mut self, app: String, writer: usize) {
        let nodes = self.client.ids();
        let mut count = 1;
        while self.is_running() {
            let node = nodes[self.seed.below(nodes.len())];
            match self.history.read(&self.client, node, &app, &format!("w{writer}-{count}")).await {
                Ok(exists) => count += usize::from(exists),
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    async fn keep_alive(mut self, app: String, renewer: usize, ttl: Duration) {
        let id = format!("k{renewer}");
        let formatted_ttl = humantime::format_duration(ttl).to_string();
        let Some(incarnation) = self.register(&app, &id, &formatted_ttl).await else { return };
        while self.is_running() {
            self.heartbeat(&incarnation).await;
            sleep(ttl / 8).await;
        }
    }

    /// Acquires and releases a lock in a loop, using a session that outlasts any test.
    async fn lock(mut self, lock: String, locker: usize) {
        let Some(session) = self.open_session(&format!("{lock}-{locker}")).await else { return };
        while self.is_running() {
            let Some(fencing_token) = self.acquire(&lock, &session).await else { return };
            let acquired = Instant::now();
            sleep(PAUSE).await;
            self.history.held(&lock, fencing_token, acquired..Instant::now());
            self.release(&lock, fencing_token).await;
        }
    }

    async fn open_session(&mut self, name: &str) -> Option<String> {
        let body = json!({"name": name, "ttl": WRITTEN_TTL});
        for node in self.nodes() {
            match self.client.at(node).post_once("/v1/sessions", name, &body).await {
                Ok(opened) => return opened.json()["session"].as_str().map(str::to_owned),
                Err(failed) => self.failed(node, &failed).await?,
            }
        }
        None
    }

    async fn acquire(&mut self, lock: &str, session: &str) -> Option<u64> {
        for node in self.nodes() {
            match acquire(&self.client.at(node), lock, session, LOCK_WAIT).await {
                Ok(fencing_token) => return Some(fencing_token),
                Err(held) if held.code() == "lock-held" => {}
                Err(failed) => self.failed(node, &failed).await?,
            }
        }
        None
    }

    async fn release(&mut self, lock: &str, fencing_token: u64) -> Option<()> {
        for (attempt, node) in self.nodes().enumerate() {
            match release(&self.client.at(node), lock, fencing_token).await {
                Ok(_) => return Some(()),
                // An earlier attempt has released the lock, but its response was lost.
                Err(e) if e.code() == "stale-fencing-token" && attempt > 0 => return Some(()),
                Err(failed) => self.failed(node, &failed).await?,
            }
        }
        None
    }

    /// Registers an instance, retrying on other nodes. Retrying a registration is harmless.
    async fn register(&mut self, app: &str, id: &str, ttl: &str) -> Option<Incarnation> {
        for node in self.nodes() {
            let sent = Sent::now();
            match self.client.at(node).register(app, id, ttl).await {
                Ok(registered) => return Some(self.history.registered(&registered, sent)),
                Err(failed) => self.failed(node, &failed).await?,
            }
        }
        None
    }

    async fn heartbeat(&mut self, incarnation: &Incarnation) -> Option<()> {
        for node in self.nodes() {
            let sent = Sent::now();
            match self
                .client
                .at(node)
                .heartbeat(&incarnation.app, &incarnation.id, incarnation.number())
                .await
            {
                Ok(_) => {
                    self.history.renewed(incarnation, sent);
                    self.heartbeats.fetch_add(1, Ordering::Relaxed);
                    return Some(());
                }
                Err(failed) => self.failed(node, &failed).await?,
            }
        }
        None
    }

    /// Handles a failed request by waiting before the next attempt. Returns `None` if the load
    /// generator has been stopped.
    ///
    /// Panics if the node responded with a status below 500. Retrying such a request is pointless,
    /// because every node would reject it.
    async fn failed(&self, node: u64, failed: &CallError) -> Option<()> {
        assert!(failed.status().is_none_or(|status| status >= 500), "node {node}: {failed}");
        sleep(PAUSE).await;
        self.is_running().then_some(())
    }

    /// Returns an endless cycle of the node ids, starting at a random node.
    fn nodes(&mut self) -> impl Iterator<Item = u64> + use<> {
        let ids = self.client.ids();
        let first = self.seed.below(ids.len());
        (first..).map(move |at| ids[at % ids.len()])
    }
}
