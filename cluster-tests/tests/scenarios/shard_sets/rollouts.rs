//! Planned changes leave no shard unserved, and workers with unequal shards get equal loads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use cluster_tests::client_in_order;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use parking_lot::Mutex;
use roster_client::{
    PrepareError, Registration, ShardToken, ShardWork, ShardWorker, ShardWorkerSettings,
};
use serde_json::{Value, json};
use simulator::now;
use tokio::time::sleep;

use super::PLANNED_WITHIN;
use crate::three_nodes;

const SET: &str = "jobs";
const SHARDS: usize = 12;

/// The time that a shard takes to load.
const LOADING: Duration = Duration::from_secs(3);

/// What has happened to one shard.
#[derive(Debug, Default)]
struct Record {
    workers: usize,
    workers_max: usize,
    stopped_at: Option<Duration>,
    longest_gap: Duration,
}

/// The callbacks of all workers.
#[derive(Default)]
struct Work(Mutex<BTreeMap<String, Record>>);

#[async_trait]
impl ShardWork for Work {
    async fn prepare(&self, _: &ShardToken) -> Result<(), PrepareError> {
        sleep(LOADING).await;
        Ok(())
    }

    fn start(&self, shard: &ShardToken) {
        let mut records = self.0.lock();
        let record = records.entry(shard.shard.clone()).or_default();
        record.workers += 1;
        record.workers_max = record.workers_max.max(record.workers);
        let gap = record.stopped_at.take().map(|stopped_at| now() - stopped_at);
        record.longest_gap = record.longest_gap.max(gap.unwrap_or_default());
    }

    async fn stop(&self, shard: &ShardToken) {
        let mut records = self.0.lock();
        let record = records.get_mut(&shard.shard).expect("it was started");
        record.workers -= 1;
        record.stopped_at = (record.workers == 0).then(now);
    }
}

struct Scenario {
    cluster: Cluster,
    work: Arc<Work>,
    workers: BTreeMap<usize, ShardWorker>,
}

impl Scenario {
    /// Creates a set with further `settings`, and waits until three workers share it.
    async fn begin(mut settings: Value) -> Self {
        let cluster = three_nodes().start().await;
        settings["workers"] = SET.into();
        settings["shards"] = SHARDS.into();
        let client = cluster.client();
        let at = client.at(cluster.leader().await);
        at.put(&format!("/v1/apps/{SET}"), &json!({})).await.expect("an app");
        at.put(&format!("/v1/shard-sets/{SET}"), &settings).await.expect("a set");
        let mut scenario = Self { cluster, work: Arc::default(), workers: BTreeMap::new() };
        for number in 0..3 {
            scenario.start_worker(number).await;
        }
        scenario.wait_for_even_counts().await;
        scenario
    }

    async fn start_worker(&mut self, number: usize) {
        let settings = ShardWorkerSettings {
            set: SET.into(),
            app: SET.into(),
            id: format!("w{number}"),
            registration: Registration { ip: "192.0.2.1".into(), ..Registration::default() },
        };
        let client = client_in_order(&self.cluster.endpoints(number % 3));
        let worker = client.work_on_shards(settings, self.work.clone()).await.expect("registered");
        self.workers.insert(number, worker);
    }

    fn running(&self) -> Vec<Vec<String>> {
        let names = |it: &ShardWorker| Vec::from_iter(it.running().into_iter().map(|it| it.shard));
        self.workers.values().map(names).collect()
    }

    async fn wait_for_even_counts(&self) {
        until("all workers run their share", PLANNED_WITHIN, async || {
            let running = self.running();
            let is_even = running.iter().all(|shards| shards.len() == SHARDS / running.len());
            if is_even { Ok(()) } else { Err(format!("{running:?}")) }
        })
        .await;
    }

    /// Replaces each worker with a new one. Returns the longest time for which a shard was
    /// unserved, and the highest number of workers that ran one shard.
    async fn roll_out(&mut self) -> (Duration, usize) {
        for number in 0..3 {
            self.start_worker(number + 3).await;
            let old = self.workers.remove(&number).expect("a worker");
            assert!(old.drain(PLANNED_WITHIN).await.expect("a response").complete);
            assert_eq!(old.running(), []);
            old.leave().await.expect("it leaves");
            self.wait_for_even_counts().await;
        }
        let records = self.work.0.lock();
        let longest_gap = records.values().map(|it| it.longest_gap).max().expect("shards");
        (longest_gap, records.values().map(|it| it.workers_max).max().expect("shards"))
    }
}

#[apply(simulated)]
async fn by_default_a_moving_shard_is_unserved_while_it_loads() {
    let (gap, workers) = Scenario::begin(json!({})).await.roll_out().await;
    assert!(gap >= LOADING && workers == 1, "{gap:?}, {workers} workers");
}

#[apply(simulated)]
async fn a_worker_that_closes_leaves_no_longer_a_gap_than_one_that_drains() {
    let mut scenario = Scenario::begin(json!({})).await;
    let (drained, _) = scenario.roll_out().await;
    scenario.workers.remove(&3).expect("a worker").leave().await.expect("it leaves");
    scenario.wait_for_even_counts().await;
    let records = scenario.work.0.lock();
    let closed = records.values().map(|it| it.longest_gap).max().expect("shards");
    assert!(closed < drained + Duration::from_millis(50), "{closed:?} against {drained:?}");
}

#[apply(simulated)]
async fn with_prepare_a_moving_shard_is_unserved_only_during_its_release() {
    let (gap, workers) = Scenario::begin(json!({"handover": "prepare"})).await.roll_out().await;
    assert!(gap < LOADING / 10 && workers == 1, "{gap:?}, {workers} workers");
}

#[apply(simulated)]
async fn with_overlap_a_moving_shard_is_never_unserved() {
    let served = Scenario::begin(json!({"handover": "overlap"})).await.roll_out().await;
    assert_eq!(served, (Duration::ZERO, 2));
}

#[apply(simulated)]
async fn with_a_rebalance_delay_restarted_workers_get_their_shards_back() {
    let mut scenario = Scenario::begin(json!({"rebalance_delay": "30s"})).await;
    let before = scenario.running();
    for number in 0..3 {
        scenario.workers.remove(&number).expect("a worker").leave().await.expect("it leaves");
        sleep(Duration::from_secs(10)).await;
        assert!(scenario.running().iter().all(|shards| before.contains(shards)));
        scenario.start_worker(number).await;
        scenario.wait_for_even_counts().await;
    }
    assert_eq!(scenario.running(), before);
}

#[apply(simulated)]
async fn a_shard_that_is_reported_as_hot_gets_a_worker_of_its_own() {
    let scenario = Scenario::begin(json!({"cost": "reported"})).await;
    until("the hot shard is alone", 2 * PLANNED_WITHIN, async || {
        for worker in scenario.workers.values() {
            for ShardToken { shard, .. } in worker.running() {
                worker.set_cost(&shard, if shard == "0" { 20.0 } else { 1.0 }).expect("valid");
            }
        }
        let running = scenario.running();
        if running.contains(&vec!["0".into()]) { Ok(()) } else { Err(format!("{running:?}")) }
    })
    .await;
}

#[apply(simulated)]
async fn a_worker_leaves_a_frozen_node_within_the_lease_of_a_subscriber() {
    let mut scenario = Scenario::begin(json!({})).await;
    let (leader, followers) = scenario.cluster.leader_and_followers().await;
    let position = scenario.cluster.ids().iter().position(|id| *id == followers[0]);
    let stranded = position.expect("a node");
    let shard = scenario.workers[&stranded].running().remove(0);
    scenario.cluster.pause(followers[0]);

    let client = scenario.cluster.client();
    let at = client.at(leader);
    let body = json!({"shards": [shard.shard], "to": format!("w{}", (stranded + 1) % 3)});
    let request = at.request(reqwest::Method::POST, &format!("/v1/shard-sets/{SET}/move"));
    at.send(request.json(&body)).await.expect("the move begins");
    let worker = scenario.workers.remove(&stranded).expect("a worker");
    until("the worker stops the shard", roster_wire::subscriber::LEASE, async || {
        if worker.running().contains(&shard) { Err("it is running") } else { Ok(()) }
    })
    .await;
}
