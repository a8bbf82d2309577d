//! No two workers work on the same shard while workers, transports and Raft leaders come and go. A
//! transport is an instance that the workers look after; each is one shard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_tests::client::{Client, instance};
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::sets::{put_set, shards};
use cluster_tests::wait::until;
use cluster_tests::workers::{TTL, Worker, Workers};
use cluster_tests::{apply, simulated};
use roster_client::{Client as Registering, KeepAlive, Registration};
use roster_wire::assignment::SetShardView;

use super::{PLANNED_WITHIN, are_balanced, by_id, loads};
use crate::three_nodes;

const SET: &str = "poll";
const WORKERS_APP: &str = "fetchers";
const APPS: [&str; 3] = ["ads", "orders", "pay"];
const ZONES: [&str; 2] = ["east", "west"];
const WORKERS: usize = 6;
const TRANSPORTS: usize = 60;
const TRANSPORT_TTL: Duration = Duration::from_secs(3);

/// A fault or change during the test. The seed decides the order of the steps.
#[derive(Clone, Copy, Debug)]
enum Step {
    AWorkerIsKilled,
    AWorkerLeaves,
    AWorkerIsFrozen,
    TheLeaderIsKilled,
    TransportsComeAndGo,
}

const STEPS: [Step; 9] = [
    Step::AWorkerIsKilled,
    Step::AWorkerIsKilled,
    Step::AWorkerLeaves,
    Step::AWorkerIsFrozen,
    Step::AWorkerIsFrozen,
    Step::TheLeaderIsKilled,
    Step::TransportsComeAndGo,
    Step::TransportsComeAndGo,
    Step::TransportsComeAndGo,
];

#[apply(simulated)]
async fn every_shard_has_exactly_one_worker_despite_failures() {
    let mut scenario = Scenario::begin().await;
    scenario.wait_until_balanced().await;
    let mut steps = STEPS;
    fastrand::shuffle(&mut steps);
    for step in steps {
        simulator::log(format!("{step:?}"));
        match step {
            Step::AWorkerIsKilled => scenario.a_worker_is_killed().await,
            Step::AWorkerLeaves => scenario.a_worker_leaves().await,
            Step::AWorkerIsFrozen => scenario.a_worker_is_frozen().await,
            Step::TheLeaderIsKilled => scenario.the_leader_is_killed().await,
            Step::TransportsComeAndGo => scenario.transports_come_and_go().await,
        }
    }
    scenario.wait_until_balanced().await;
    scenario.workers_do_as_all_nodes_say().await;
    scenario.each_departed_shard_was_deleted_once().await;
    assert!(scenario.workers.pieces() > 1_000, "too little work");
}

/// The cluster of a test, its workers, and the instances that are their shards (`transports`).
struct Scenario {
    cluster: Cluster,
    client: Client,
    registering: Registering,
    workers: Workers,
    running: BTreeMap<String, Worker>,
    transports: BTreeMap<(String, String), KeepAlive>,
    /// Removed registrations by app, id and incarnation.
    departed: BTreeSet<(String, String, u64)>,
    transports_created: usize,
}

impl Scenario {
    async fn begin() -> Self {
        // Self-preservation would delay the evictions that the test waits for.
        let cluster = three_nodes().set("--self-preservation-min-sessions", "1000").start().await;
        let client = cluster.client();
        let leader = client.at(cluster.leader().await);
        leader.put(&format!("/v1/apps/{WORKERS_APP}"), &serde_json::json!({})).await.expect("made");
        put_set(&leader, SET, WORKERS_APP, &APPS).await;
        let mut scenario = Self {
            client,
            registering: Registering::new(&cluster.endpoints(0)).expect("a client"),
            workers: Workers::of(&cluster),
            running: BTreeMap::new(),
            transports: BTreeMap::new(),
            departed: BTreeSet::new(),
            transports_created: 0,
            cluster,
        };
        for number in 0..WORKERS {
            scenario.start_worker(format!("w{number}"));
        }
        for _ in 0..TRANSPORTS {
            scenario.add_transport().await;
        }
        scenario
    }

    fn start_worker(&mut self, id: String) {
        let zone = fastrand::choice(ZONES).expect("a zone");
        let worker = self.workers.start_on_shards(SET, WORKERS_APP, &id, zone);
        self.running.insert(id, worker);
    }

    /// Removes a random active worker from `running` and returns it.
    fn any_worker(&mut self) -> (String, Worker) {
        let at_work = self.running.iter().filter(|(_, worker)| !worker.held().is_empty());
        let id = fastrand::choice(Vec::from_iter(at_work)).expect("somebody works").0.clone();
        self.running.remove_entry(&id).expect("it is there")
    }

    async fn a_worker_is_killed(&mut self) {
        let (id, worker) = self.any_worker();
        worker.kill();
        self.keeps_its_shards_until_evicted(&id, &worker).await;
        self.start_worker(id);
    }

    async fn a_worker_leaves(&mut self) {
        let (id, worker) = self.any_worker();
        worker.leave().await;
        self.start_worker(id);
    }

    /// Freezes a worker until others work on its shards. It has to stop when it resumes.
    async fn a_worker_is_frozen(&mut self) {
        let (id, worker) = self.any_worker();
        let at = self.client.at(self.cluster.leader().await);
        let others_take_over = async {
            self.keeps_its_shards_until_evicted(&id, &worker).await;
            until("others work on its shards", PLANNED_WITHIN, async || {
                let mut left = self.not_taken_from(&worker);
                let existing = by_id(&at, SET).await;
                left.retain(|shard| existing.contains_key(shard));
                if left.is_empty() { Ok(()) } else { Err(format!("not on {left:?}")) }
            })
            .await;
        };
        worker.freeze_while(others_take_over).await;
        self.running.insert(id, worker);
    }

    /// Returns the shards of a worker that no other worker has started since.
    fn not_taken_from(&self, worker: &Worker) -> Vec<String> {
        let mut held = worker.held();
        held.retain(|shard, token| self.workers.fencing_tokens(shard).last() == Some(token));
        held.into_keys().collect()
    }

    async fn keeps_its_shards_until_evicted(&self, id: &str, worker: &Worker) {
        let path = instance(WORKERS_APP, id);
        until("the worker is evicted", TTL * 20, async || {
            // The order of the reads matters: if the worker is still registered at the second read,
            // it was also registered at the first.
            let has_all = self.not_taken_from(worker).len() == worker.held().len();
            match self.client.at(fastrand::u64(1..=3)).get(&path).await {
                Ok(_) if has_all => Err("it is there".to_owned()),
                Ok(_) => panic!("S11: {id} lost a shard before its eviction"),
                Err(failed) if failed.code() == "unknown-instance" => Ok(()),
                Err(failed) => Err(failed.to_string()),
            }
        })
        .await;
    }

    async fn the_leader_is_killed(&mut self) {
        let leader = self.cluster.leader().await;
        self.cluster.kill(leader);
        self.cluster.leader().await;
        self.cluster.start(leader, &[]);
        self.cluster.ready().await;
    }

    async fn transports_come_and_go(&mut self) {
        for _ in 0..3 {
            self.remove_transport().await;
            self.add_transport().await;
        }
    }

    async fn add_transport(&mut self) {
        let app = APPS[self.transports_created % APPS.len()].to_owned();
        let id = format!("10.0.0.{}:8719", self.transports_created);
        self.transports_created += 1;
        let registration = Registration {
            ip: "192.0.2.2".into(),
            port: 8719,
            ttl: Some(TRANSPORT_TTL),
            ..Registration::default()
        };
        let keep_alive =
            self.registering.keep_alive(&app, &id, registration).await.expect("registered");
        self.transports.insert((app, id), keep_alive);
    }

    /// Deregisters a random transport, or lets it expire.
    async fn remove_transport(&mut self) {
        let key = fastrand::choice(self.transports.keys()).expect("a transport").clone();
        let ((app, id), keep_alive) = self.transports.remove_entry(&key).expect("it is there");
        let now = self.client.at(1).get(&instance(&app, &id)).await.expect("registered").json();
        if fastrand::bool() {
            keep_alive.leave().await.expect("it leaves");
        }
        self.departed.insert((app, id, now["incarnation"].as_u64().expect("an incarnation")));
    }

    /// Waits until all shards are evenly assigned and none is about to move.
    async fn wait_until_balanced(&self) {
        let wanted = self.transports.len();
        let workers = self.running.len();
        let leader = self.cluster.leader().await;
        let at = self.client.at(leader);
        until("all shards are assigned", PLANNED_WITHIN * 2, async || {
            let now = shards(&at, SET).await.map_err(|e| e.to_string())?;
            let is_stable =
                |shard: &SetShardView| shard.holder.is_some() && shard.next.is_none() && !shard.deleted;
            if now.len() == wanted && now.iter().all(is_stable) && are_balanced(&now, workers) {
                return Ok(());
            }
            let is_known = |shard: &SetShardView| {
                let key = shard.app.clone().zip(shard.instance.clone());
                key.is_some_and(|key| self.transports.contains_key(&key))
            };
            let wrong: Vec<_> = now.iter().filter(|shard| !is_stable(shard) || !is_known(shard)).collect();
            let count = now.len();
            Err(format!(
                "{count} shards, {wanted} wanted, of each worker {:?}; moving, or of a removed transport: \
                 {wrong:?}",
                loads(&now)
            ))
        })
        .await;
    }

    async fn workers_do_as_all_nodes_say(&self) {
        for node in self.cluster.ids() {
            until("the workers hold what is assigned to them", PLANNED_WITHIN, async || {
                let assigned = by_id(&self.client.at(node), SET).await.into_iter();
                let assigned = assigned.map(|(shard, it)| (it.holder, (shard, it.fencing_token.0)));
                let held = self.running.iter().flat_map(|(id, worker)| {
                    worker.held().into_iter().map(|held| (Some(id.clone()), held))
                });
                let assigned = BTreeSet::from_iter(assigned);
                let held = BTreeSet::from_iter(held);
                let wrong = Vec::from_iter(assigned.symmetric_difference(&held));
                if wrong.is_empty() { Ok(()) } else { Err(format!("node {node}: {wrong:?}")) }
            })
            .await;
        }
    }

    async fn each_departed_shard_was_deleted_once(&self) {
        let mut first = None;
        for node in self.cluster.ids() {
            let deletes = until("the history has all deleted shards", READY_WITHIN, async || {
                let deletes = self.deletes_at(node).await;
                let missing =
                    self.departed.iter().find(|incarnation| !deletes.contains_key(incarnation));
                missing.map_or(Ok(deletes.clone()), |incarnation| {
                    Err(format!("{incarnation:?} is not deleted"))
                })
            })
            .await;
            let first = first.get_or_insert_with(|| deletes.clone());
            assert_eq!(deletes, *first, "node {node} has other deleted shards");
        }
    }

    /// Returns the revisions at which shards were deleted, by app, instance and incarnation.
    async fn deletes_at(&self, node: u64) -> BTreeMap<(String, String, u64), u64> {
        let events = self.client.at(node).events("kind=shard").await.expect("events");
        let mut deletes = BTreeMap::new();
        for event in events.iter().filter(|event| event["event"] == "delete") {
            let app = event["app"].as_str().expect("an app");
            let id = event["id"].as_str().and_then(|id| id.strip_prefix(&format!("{app}/")));
            let number = |name: &str| event[name].as_u64().expect("a number");
            let incarnation =
                (app.to_owned(), id.expect("its id").to_owned(), number("incarnation"));
            let before = deletes.insert(incarnation, number("revision"));
            assert_eq!(before, None, "node {node} has two events: {event}");
        }
        deletes
    }
}
