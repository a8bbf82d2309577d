//! Checks that all nodes always report the same owners for the same epoch of a ring. The epoch is
//! the ring's version: the revision of its last change.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::client::{CallError, Client, NodeClient};
use crate::seed::Seed;
use crate::watch::EventRun;

/// Request timeout, after which a reader tries another node.
const NODE_TIMEOUT: Duration = Duration::from_millis(1_000);

/// How long a reader pauses between two requests.
const PAUSE: Duration = Duration::from_millis(5);

/// Number of keys whose owners are looked up in one request.
const KEYS_PER_REQUEST: usize = 40;

/// Collects the responses of all readers of a test. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RingHistory(Arc<Mutex<Seen>>);

#[derive(Debug, Default)]
struct Seen {
    /// First ring description seen for each app and epoch, with the name of the client that saw it.
    rings: BTreeMap<(String, u64), (Value, String)>,
    /// The first response to each ring lookup, indexed by `(app, ring epoch, key)`. Each value
    /// holds the workers that own the key, and the name of the client that received the response.
    owners: BTreeMap<(String, u64, String), (Value, String)>,
    /// Number of responses compared so far.
    responses: usize,
}

impl RingHistory {
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().expect("no test task panicked meanwhile")
    }

    /// Checks that a ring description equals earlier ones with the same epoch.
    pub fn described(&self, who: &str, app: &str, description: &Value) {
        let epoch = epoch_of(description);
        let reported = (computed_from(description), who.to_owned());
        let mut seen = self.lock();
        seen.responses += 1;
        let first = seen.rings.entry((app.to_owned(), epoch)).or_insert_with(|| reported.clone());
        assert_eq!(
            first.0, reported.0,
            "two assignments in epoch {epoch} of ring {app}: the left by {}, the right by {}",
            first.1, reported.1
        );
    }

    /// Checks that each key has the same owners as in earlier responses with the same ring epoch.
    fn owned(&self, who: &str, app: &str, keys: &[String], response: &Value) {
        let epoch = epoch_of(response);
        let results = response["results"].as_array().expect("results");
        assert_eq!(results.len(), keys.len(), "{who}: one result per key");
        let mut seen = self.lock();
        seen.responses += 1;
        for (key, result) in keys.iter().zip(results) {
            let reported = (result["owners"].clone(), who.to_owned());
            let entry_key = (app.to_owned(), epoch, key.clone());
            let first = seen.owners.entry(entry_key).or_insert_with(|| reported.clone());
            assert_eq!(
                first.0, reported.0,
                "two owners of key {key} in epoch {epoch} of ring {app}: the left by {}, the right by {}",
                first.1, reported.1
            );
        }
    }

    /// Checks the ring updates that a watch received. A ring's epoch (version) must equal the
    /// revision of the update event. Any two copies of a ring with the same epoch must be
    /// identical.
    pub fn record_run(&self, run: &EventRun) {
        for (revision, events) in &run.revisions {
            for event in events.iter().filter(|event| event["event"] == "put") {
                let app = event["app"].as_str().expect("an app");
                assert_eq!(epoch_of(&event["value"]), *revision, "{}: {event}", run.who);
                self.described(&run.who, app, &event["value"]);
            }
        }
    }

    /// Returns all observed epochs (versions) of an app's ring, in ascending order.
    pub fn epochs(&self, app: &str) -> Vec<u64> {
        self.lock().rings.keys().filter(|(of, _)| of == app).map(|(_, epoch)| *epoch).collect()
    }

    /// Returns the number of responses compared so far.
    pub fn responses(&self) -> usize {
        self.lock().responses
    }

    /// Calls the closure for each epoch (version) of each ring. Passes the ring's description and
    /// the owners that nodes returned for each key.
    pub fn for_each_epoch(&self, mut with: impl FnMut(&Value, &[(&str, &Value)])) {
        let seen = self.lock();
        for ((app, epoch), (description, _)) in &seen.rings {
            let from = (app.clone(), *epoch, String::new());
            let of_epoch = seen.owners.range(from..);
            let named: Vec<_> = of_epoch
                .take_while(|((of, at, _), _)| of == app && at == epoch)
                .map(|((_, _, key), (owners, _))| (key.as_str(), owners))
                .collect();
            with(description, &named);
        }
    }
}

/// Returns the ring's epoch from a ring description or from the response to an owner lookup.
pub fn epoch_of(response: &Value) -> u64 {
    response["epoch"].as_u64().unwrap_or_else(|| panic!("there is no epoch in {response}"))
}

/// Returns the fields of a ring description that determine the owners of keys.
pub fn computed_from(description: &Value) -> Value {
    let names = ["v", "kind", "group", "epoch", "seed", "replicas", "workers", "slots"];
    let fields = names.iter().map(|name| ((*name).to_owned(), description[*name].clone()));
    Value::Object(fields.collect())
}

/// Requests an app's ring description.
pub async fn ring(at: &NodeClient<'_>, app: &str) -> Result<Value, CallError> {
    Ok(at.get(&format!("/v1/apps/{app}/ring")).await?.json())
}

/// Requests the owners of keys. `replicas` is the number of owners per key; `None` uses the ring's
/// setting.
pub async fn owners(
    at: &NodeClient<'_>,
    app: &str,
    keys: &[String],
    replicas: Option<u8>,
) -> Result<Value, CallError> {
    let mut body = json!({ "keys": keys });
    if let Some(replicas) = replicas {
        body["replicas"] = replicas.into();
    }
    let request = at.request(reqwest::Method::POST, &format!("/v1/apps/{app}/ring/owners"));
    Ok(at.send(request.json(&body)).await?.json())
}

/// Returns `key-0`, `key-1` and so on.
pub fn keys(count: usize) -> Vec<String> {
    (0..count).map(|i| format!("key-{i}")).collect()
}

/// Clients that continuously query all nodes for hash rings and for the instances that own given
/// keys.
pub struct RingReaders {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl RingReaders {
    pub fn start(
        client: &Client,
        ring_history: &RingHistory,
        apps: &[&'static str],
        readers: usize,
        seed: &mut Seed,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for number in 0..readers {
            let reader = Reader {
                number,
                client: client.with_timeout(NODE_TIMEOUT),
                ring_history: ring_history.clone(),
                apps: apps.to_vec(),
                newest: BTreeMap::new(),
                seed: seed.split(),
            };
            tasks.spawn(reader.read(stop.clone()));
        }
        Self { stop, tasks }
    }

    /// Stops the readers, and waits until each has completed its current request.
    pub async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("no reader panicked");
        }
    }
}

struct Reader {
    number: usize,
    client: Client,
    ring_history: RingHistory,
    apps: Vec<&'static str>,
    /// Highest epoch (version) of each app's ring that this reader has seen on any node.
    newest: BTreeMap<&'static str, u64>,
    seed: Seed,
}

impl Reader {
    async fn read(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            if let Err(failed) = self.ask().await {
                // Expected: some scenarios kill nodes, or leave the cluster without a leader.
                let planned = failed.status().is_none_or(|status| status >= 500);
                assert!(planned, "reader {} was rejected: {failed}", self.number);
            }
            sleep(PAUSE).await;
        }
    }

    async fn ask(&mut self) -> Result<(), CallError> {
        let ids = self.client.ids();
        let node = ids[self.seed.below(ids.len())];
        let app = self.apps[self.seed.below(self.apps.len())];
        let client = self.client.clone();
        let at = client.at(node);
        let who = format!("reader {} at node {node}", self.number);
        let response = if self.seed.below(2) == 0 {
            let description = ring(&at, app).await?;
            self.ring_history.described(&who, app, &description);
            description
        } else {
            let keys = keys(KEYS_PER_REQUEST);
            let response = owners(&at, app, &keys, Some(2)).await?;
            self.ring_history.owned(&who, app, &keys, &response);
            response
        };
        self.check_epoch(&who, app, epoch_of(&response));
        Ok(())
    }

    /// Checks that the ring's epoch (its version) is not lower than one that this reader saw
    /// before. That must hold across nodes, since reads are linearizable.
    fn check_epoch(&mut self, who: &str, app: &'static str, epoch: u64) {
        let newest = self.newest.entry(app).or_default();
        assert!(epoch >= *newest, "{who}: the ring of {app} went back from {newest} to {epoch}");
        *newest = epoch;
    }
}
