//! Clients that keep changing apps, instances, sessions and documents, even during faults, and
//! record the acknowledged writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::client::{ApiResponse, CallError, CallResult, Client, NodeClient, instance};
use crate::seed::Seed;
use crate::watch::{WatchHistory, Write};

/// The apps that the test clients write to.
pub const APPS: [&str; 3] = ["ads", "orders", "pay"];

/// Number of instance ids that each client uses in each app.
const IDS: usize = 4;

/// Number of instances that share one session, so that closing the session removes them together.
const ON_A_SESSION: usize = 5;

/// Request timeout, which limits how long a dead node can hold up a client.
const NODE_TIMEOUT: Duration = Duration::from_millis(1_000);

/// How long a client pauses between two changes.
const PAUSE: Duration = Duration::from_millis(5);

/// A handle to the running churn clients.
pub struct Churn {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Churn {
    pub fn start(
        client: &Client,
        watch_history: &WatchHistory,
        clients: usize,
        seed: &mut Seed,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for number in 0..clients {
            let churn_client = ChurnClient {
                number,
                count: 0,
                client: client.with_timeout(NODE_TIMEOUT),
                watch_history: watch_history.clone(),
                seed: seed.split(),
            };
            tasks.spawn(churn_client.work(stop.clone()));
        }
        Self { stop, tasks }
    }

    /// Stops the clients, and waits until each has completed its current request.
    pub async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("no client panicked");
        }
    }
}

struct ChurnClient {
    number: usize,
    count: usize,
    client: Client,
    watch_history: WatchHistory,
    seed: Seed,
}

impl ChurnClient {
    async fn work(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            if let Err(failed) = self.change().await {
                // Expected: the object may be missing or may exist already, and nodes may be down.
                let planned = failed.status().is_none_or(|s| s >= 500 || [404, 409].contains(&s));
                assert!(planned, "a change was rejected: {failed}");
            }
            self.count += 1;
            sleep(PAUSE).await;
        }
    }

    async fn change(&mut self) -> Result<(), CallError> {
        let ids = self.client.ids();
        let client = self.client.clone();
        let at = client.at(ids[self.seed.below(ids.len())]);
        let app = APPS[self.seed.below(APPS.len())];
        let id = format!("c{}-{}", self.number, self.seed.below(IDS));
        let path = instance(app, &id);
        match self.seed.below(14) {
            0..=2 => self.put(&at, app, &id, "", &self.record("10m")).await,
            3 => self.patch(&at, app, &id).await,
            4 => self.put(&at, app, &id, "?takeover=true", &self.record("10m")).await,
            5 => {
                let deleted = at.delete(&path).await?;
                self.record_write(app, &id, "delete", &deleted);
                Ok(())
            }
            6 => at.put(&format!("{path}/override"), &self.random_override()).await.map(drop),
            7 => at.delete(&format!("{path}/override")).await.map(drop),
            // This instance gets no heartbeats and expires after a second.
            8 => self.put(&at, app, &format!("brief-{id}"), "", &self.record("1s")).await,
            9 => self.register_batch_and_close_session(&at, app).await,
            10 => at.put(&format!("/v1/apps/{app}"), &json!({"ttl": "1m"})).await.map(drop),
            11 => {
                let body = json!({"count": self.count});
                at.put(&document(app, self.number), &body).await.map(drop)
            }
            12 => at.delete(&document(app, self.number)).await.map(drop),
            _ => self.create_and_delete_app(&at).await,
        }
    }

    /// Returns a registration body that differs from the previous one that this client sent.
    fn record(&self, ttl: &str) -> Value {
        let port = 1_000 + self.count % 7;
        json!({"ip": "192.0.2.1", "port": port, "ttl": ttl, "metadata": {"count": self.count.to_string()}})
    }

    fn random_override(&mut self) -> Value {
        match self.seed.below(3) {
            0 => json!({"state": "draining", "expires": "300ms"}),
            1 => json!({"state": "draining"}),
            _ => json!({"state": "maintenance", "reason": "a test"}),
        }
    }

    async fn put(
        &self,
        at: &NodeClient<'_>,
        app: &str,
        id: &str,
        how: &str,
        record: &Value,
    ) -> Result<(), CallError> {
        let put = at.put(&format!("{}{how}", instance(app, id)), record).await?;
        self.record_write(app, id, "put", &put);
        Ok(())
    }

    async fn patch(&self, at: &NodeClient<'_>, app: &str, id: &str) -> Result<(), CallError> {
        let body = json!({"weight": 1 + self.count % 9, "metadata": {"patched": "yes"}});
        let request = at.request(reqwest::Method::PATCH, &instance(app, id));
        let patched: CallResult = at.send(request.json(&body)).await;
        self.record_write(app, id, "put", &patched?);
        Ok(())
    }

    /// Registers several instances on one session in one batch. Then closes the session, which
    /// removes all of them in one revision.
    async fn register_batch_and_close_session(
        &self,
        at: &NodeClient<'_>,
        app: &str,
    ) -> Result<(), CallError> {
        let key = format!("{}-{}", self.number, self.count);
        let session = at.post_once("/v1/sessions", &key, &json!({"ttl": "1m"})).await?.json();
        let items: Vec<_> = (0..ON_A_SESSION)
            .map(|i| {
                json!({"op": "register", "app": app, "id": format!("s{key}-{i}"), "ip": "192.0.2.9",
                       "port": 1, "session": session["session"]})
            })
            .collect();
        at.post_once("/v1/instances:batch", &format!("b{key}"), &json!({"items": items})).await?;
        let session = session["session"].as_str().expect("a session");
        at.delete(&format!("/v1/sessions/{session}")).await.map(drop)
    }

    async fn create_and_delete_app(&self, at: &NodeClient<'_>) -> Result<(), CallError> {
        let app = format!("own-{}", self.number);
        self.put(at, &app, "only", "", &self.record("10m")).await?;
        at.delete(&format!("/v1/apps/{app}?cascade=true")).await.map(drop)
    }

    fn record_write(&self, app: &str, id: &str, event: &'static str, response: &ApiResponse) {
        let revision = response.json()["revision"].as_u64().expect("a write has a revision");
        let app = app.to_owned();
        let id = id.to_owned();
        self.watch_history.acknowledged(Write { app, id, revision, event });
    }
}

fn document(app: &str, client: usize) -> String {
    format!("/v1/apps/{app}/documents/rules-{client}")
}
