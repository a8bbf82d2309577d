//! Tests that heartbeats and traffic between nodes take priority over lists, searches and watches
//! (invariant L3 in ARCHITECTURE.md).

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cluster_tests::client::{CallResult, Client};
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Stream};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::three_nodes;

/// Number of instances that exist only to be searched.
const INSTANCES: usize = 50_000;

/// Number of instances that are registered in one batch. Each batch fills one app.
const IN_ONE_BATCH: usize = 2_500;

/// Number of instances that each send their own heartbeats.
const SINGLE: usize = 24;

/// TTL of the instances with heartbeats.
const TTL: &str = "10s";
const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);

/// Numbers of clients, spread over all nodes.
const SEARCHERS: usize = 24;
const READERS: usize = 24;
const WATCHERS: usize = 1_000;

/// Number of watches that are being opened at the same time.
const OPENED_AT_ONCE: usize = 25;

/// Minimum number of searches that have to complete during the test.
const SEARCHES: u64 = 30;

/// Minimum number of heartbeats per instance. Sending that many takes longer than the TTL.
const ROUNDS: u64 = 12;

/// Timeout for completing [`SEARCHES`] searches and [`ROUNDS`] rounds of heartbeats.
const WITHIN: Duration = Duration::from_secs(240);

/// Tasks that generate load in a loop until they are stopped.
#[derive(Default)]
struct LoadTasks {
    tasks: JoinSet<()>,
    successes: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl LoadTasks {
    /// Starts `count` tasks that each run `work` in a loop.
    fn of<W: Future<Output = bool> + Send + 'static>(
        count: usize,
        work: impl Fn(usize) -> W + Clone + Send + 'static,
    ) -> Self {
        let mut load = Self::default();
        for number in 0..count {
            let work = work.clone();
            let successes = load.successes.clone();
            let stop = load.stop.clone();
            load.tasks.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    successes.fetch_add(work(number).await.into(), Ordering::Relaxed);
                }
            });
        }
        load
    }

    fn successes(&self) -> u64 {
        self.successes.load(Ordering::Relaxed)
    }

    /// Stops the tasks, and waits until each has completed its current request.
    async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("no load task panicked");
        }
    }
}

fn node_of(client: &Client, number: usize) -> u64 {
    let ids = client.ids();
    ids[number % ids.len()]
}

async fn register(client: &Client, app: &str, ids: impl Iterator<Item = usize>, ttl: &str) {
    let item = |id| {
        json!({"op": "register", "app": app, "id": format!("i{id}"), "ip": "192.0.2.1",
               "port": 8719, "hostname": format!("host-{id}"), "ttl": ttl})
    };
    let items: Vec<Value> = ids.map(item).collect();
    let batch = client.at(node_of(client, 0)).request(reqwest::Method::POST, "/v1/instances:batch");
    let response = client.at(node_of(client, 0)).send(batch.json(&json!({"items": items}))).await;
    let response = response.expect("it is accepted").json();
    let results = response["results"].as_array().expect("results");
    assert!(results.iter().all(|result| result["code"].is_null()), "{results:?}");
}

/// Returns true if the request succeeded. Pauses and returns false if the node was overloaded or
/// did not respond in time, which can happen on a busy machine. Any other error fails the test.
async fn succeeded(result: CallResult) -> bool {
    match result {
        Ok(_) => true,
        Err(failed) => {
            assert!(["overloaded", "no-response"].contains(&failed.code()), "{failed}");
            sleep(Duration::from_millis(100)).await;
            false
        }
    }
}

fn searchers(client: &Client) -> LoadTasks {
    let client = client.clone();
    LoadTasks::of(SEARCHERS, move |number| {
        let client = client.clone();
        async move {
            // Neither the search term nor the selector matches any instance, so each search scans
            // all of them.
            let what = ["q=nowhere", "filter=hostname=none"][number % 2];
            let at = client.at(node_of(&client, number));
            succeeded(at.get(&format!("/v1/instances?limit=10000&{what}")).await).await
        }
    })
}

fn readers(client: &Client) -> LoadTasks {
    let client = client.clone();
    LoadTasks::of(READERS, move |number| {
        let client = client.clone();
        async move {
            let app = format!("crowd-{}", number % (INSTANCES / IN_ONE_BATCH));
            let at = client.at(node_of(&client, number));
            succeeded(at.get(&format!("/v1/apps/{app}/instances?limit=10000")).await).await
        }
    })
}

/// Updates instances that all watchers watch.
fn churn(client: &Client) -> LoadTasks {
    let client = client.clone();
    LoadTasks::of(2, move |number| {
        let client = client.clone();
        async move {
            let at = client.at(node_of(&client, number));
            at.register("churn", &format!("c{number}"), "10m").await.expect("it is accepted");
            sleep(Duration::from_millis(50)).await;
            true
        }
    })
}

/// Opens the watches, and returns the tasks that read them.
async fn watchers(client: &Client) -> JoinSet<()> {
    let mut watchers = JoinSet::new();
    while watchers.len() < WATCHERS {
        let open = |number| {
            let client = client.clone();
            async move {
                let at = client.at(node_of(&client, number));
                Stream::open(&at, "app=churn", Form::Lines).await.expect("a watch")
            }
        };
        for mut stream in (0..OPENED_AT_ONCE).map(open).collect::<JoinSet<_>>().join_all().await {
            watchers.spawn(async move { while stream.next().await.is_ok() {} });
        }
    }
    watchers
}

/// Sends heartbeats; a failed one fails the test.
fn heartbeats(client: &Client) -> LoadTasks {
    let client = client.clone();
    LoadTasks::of(SINGLE, move |number| {
        let client = client.clone();
        async move {
            let at = client.at(node_of(&client, number));
            let path = format!("/v1/apps/beating/instances/i{number}/heartbeat");
            let response = at.send(at.request(reqwest::Method::PUT, &path)).await;
            response.unwrap_or_else(|failed| panic!("a heartbeat failed: {failed}"));
            sleep(HEARTBEAT_EVERY).await;
            true
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heavy_reads_fail_no_heartbeat_and_cause_no_election() {
    // Long timeouts, because a debug build shares few cores with its clients and other tests. The
    // test is about priorities, not speed.
    let cluster = three_nodes().set("--election-timeout", "1500ms").start().await;
    let client = cluster.client().with_timeout(Duration::from_secs(30));
    for batch in 0..INSTANCES / IN_ONE_BATCH {
        register(&client, &format!("crowd-{batch}"), 0..IN_ONE_BATCH, "1h").await;
    }
    // Open the watches before the heartbeats begin. A node accepts connections on the threads that
    // also serve heartbeats, and a debug build on a busy machine needs seconds to accept so many.
    let watching = watchers(&client).await;
    register(&client, "beating", 0..SINGLE, TTL).await;
    let leader = cluster.leader().await;
    let before = client.at(leader).node().await.expect("it responds");

    let heartbeat_load = heartbeats(&client);
    let others = [readers(&client), churn(&client)];
    let searching = searchers(&client);
    until("enough searches and heartbeats have completed", WITHIN, async || {
        let searches = searching.successes();
        let rounds = heartbeat_load.successes() / SINGLE as u64;
        let is_enough = searches >= SEARCHES && rounds >= ROUNDS;
        if is_enough { Ok(()) } else { Err(format!("{searches} searches, {rounds} rounds")) }
    })
    .await;
    drop(watching);
    searching.stop().await;
    for load in others {
        load.stop().await;
    }

    let after = client.at(leader).node().await.expect("it responds");
    assert_eq!((after.term, after.leader), (before.term, before.leader), "the leader changed");
    let (_, alive) = client.at(leader).list("beating").await.expect("it is listed");
    heartbeat_load.stop().await;
    assert_eq!(alive.len(), SINGLE);
    let survived = alive.iter().all(|instance| instance.incarnation.0 <= before.applied);
    assert!(survived, "an instance was evicted and registered again");
}
