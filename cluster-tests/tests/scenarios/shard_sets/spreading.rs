//! Which workers get shards, and how often shards move.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use cluster_tests::client::{NodeClient, instance};
use cluster_tests::client_in_order;
use cluster_tests::sets::{counts, shards};
use cluster_tests::{apply, simulated};
use roster_client::{Registration, ShardToken, ShardWork, ShardWorkerSettings};
use serde_json::json;
use tokio::time::sleep;

use super::{are_balanced, wait_until_assigned};
use crate::three_nodes;

/// Longer than the maximum delay of a rebalance.
const ALL_PLANNED: Duration = Duration::from_secs(7);

async fn put_static(at: &NodeClient<'_>, set: &str, shards: usize) {
    let config = json!({"workers": "workers", "shards": shards});
    at.put(&format!("/v1/shard-sets/{set}"), &config).await.expect("created");
}

/// Returns the number of shards that each worker will have in all these sets together.
async fn planned_loads(at: &NodeClient<'_>, sets: &[String]) -> Vec<usize> {
    let mut loads = BTreeMap::<_, usize>::new();
    for set in sets {
        for shard in shards(at, set).await.expect("its shards") {
            *loads.entry(shard.next.or(shard.holder)).or_default() += 1;
        }
    }
    loads.into_values().collect()
}

#[apply(simulated)]
async fn small_sets_are_spread_over_workers_that_came_before_or_after_them() {
    let cluster = three_nodes().nodes(1).start().await;
    let client = cluster.client();
    let at = client.at(1);
    for (size, before) in [(1, 5), (1, 1), (3, 1), (6, 2)] {
        let sets = Vec::from_iter((0..15).map(|number| format!("job-{number}")));
        for worker in 0..5 {
            at.register("workers", &worker.to_string(), "10m").await.expect("registered");
            if worker + 1 == before {
                for set in &sets {
                    put_static(&at, set, size).await;
                }
                sleep(ALL_PLANNED).await;
            }
        }
        sleep(ALL_PLANNED).await;
        assert_eq!(planned_loads(&at, &sets).await, [3 * size; 5], "{before} workers before");
        for set in &sets {
            at.delete(&format!("/v1/shard-sets/{set}")).await.expect("deleted");
        }
        at.delete("/v1/apps/workers?cascade=true").await.expect("deleted");
    }
}

#[apply(simulated)]
async fn a_persistent_instance_is_no_worker() {
    let mut cluster = three_nodes().nodes(1).snapshot_every(10).start().await;
    let client = cluster.client();
    let at = client.at(1);
    let persistent = json!({"persistent": true});
    at.put(&instance("workers", "earlier"), &persistent).await.expect("registered");
    at.register("workers", "real", "10m").await.expect("registered");
    put_static(&at, "jobs", 6).await;
    for _ in 0..20 {
        at.put(&instance("workers", "later"), &persistent).await.expect("registered");
    }
    wait_until_assigned(&at, "jobs", 6, 1).await;
    let rejected = at.get("/v1/shard-sets/jobs/workers/later").await.expect_err("it has no view");
    assert!(rejected.problem().detail.contains("persistent"), "{rejected}");

    cluster.kill_all();
    cluster.start_all();
    cluster.ready().await;
    assert_eq!(counts(&at, "jobs").await.expect("counts").workers, 1);
}

/// Counts how often work on a shard was started.
#[derive(Default)]
struct Starts(AtomicUsize);

#[async_trait]
impl ShardWork for Starts {
    fn start(&self, _: &ShardToken) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    async fn stop(&self, _: &ShardToken) {}
}

#[apply(simulated)]
async fn a_rollout_of_eight_workers_moves_each_shard_once() {
    let cluster = three_nodes().start().await;
    let client = client_in_order(&cluster.endpoints(0));
    let starts = Arc::<Starts>::default();
    let plain = cluster.client();
    let at = plain.at(1);
    at.put("/v1/apps/workers", &json!({})).await.expect("created");
    put_static(&at, "jobs", 64).await;
    let start = async |id| {
        let set = "jobs".into();
        let app = "workers".into();
        let registration = Registration::default();
        let settings = ShardWorkerSettings { set, app, id, registration };
        client.work_on_shards(settings, starts.clone()).await.expect("it starts")
    };
    let mut old = Vec::new();
    for number in 0..8 {
        old.push(start(format!("old-{number}")).await);
    }
    sleep(ALL_PLANNED).await;
    starts.0.store(0, Ordering::Relaxed);

    let mut new = Vec::new();
    for (number, worker) in old.into_iter().enumerate() {
        new.push(start(format!("new-{number}")).await);
        sleep(Duration::from_secs(3)).await;
        worker.leave().await.expect("it leaves");
        sleep(Duration::from_secs(1)).await;
    }
    sleep(ALL_PLANNED).await;
    assert!(are_balanced(&shards(&at, "jobs").await.expect("its shards"), 8));
    assert_eq!(starts.0.load(Ordering::Relaxed), 64);
}
