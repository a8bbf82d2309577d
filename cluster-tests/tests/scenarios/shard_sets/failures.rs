//! Tests that no two workers work on the same shard while workers, transports and Raft leaders come
//! and go. Each worker process creates a lock file for every shard that it works on, which reveals
//! any overlap. A transport is an instance that the workers look after; each is one shard.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_tests::client::{Client, instance};
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::exclusive_work::{LockEntry, LockFiles};
use cluster_tests::seed::Seed;
use cluster_tests::sets::{put_set, shards};
use cluster_tests::wait::until;
use cluster_tests::work_log::{self, Entry, ProcessLog};
use cluster_tests::workers::{TTL, Worker, WorkerSettings};
use roster_client::{Client as Registering, KeepAlive, Registration};
use roster_wire::assignment::SetShardView;
use tempfile::TempDir;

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
    AWorkerStops,
    AWorkerIsFrozen,
    TheLeaderIsKilled,
    TransportsComeAndGo,
}

const STEPS: [Step; 9] = [
    Step::AWorkerIsKilled,
    Step::AWorkerIsKilled,
    Step::AWorkerStops,
    Step::AWorkerIsFrozen,
    Step::AWorkerIsFrozen,
    Step::TheLeaderIsKilled,
    Step::TransportsComeAndGo,
    Step::TransportsComeAndGo,
    Step::TransportsComeAndGo,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_shard_has_exactly_one_worker_despite_failures() {
    let mut seed = Seed::from_env("every_shard_has_exactly_one_worker");
    let mut scenario = Scenario::begin(&mut seed).await;
    scenario.wait_until_balanced().await;
    for step in shuffled(&STEPS, &mut seed) {
        let begun = Instant::now();
        match step {
            Step::AWorkerIsKilled => scenario.a_worker_is_killed(&mut seed).await,
            Step::AWorkerStops => scenario.a_worker_stops(&mut seed).await,
            Step::AWorkerIsFrozen => scenario.a_worker_is_frozen(&mut seed).await,
            Step::TheLeaderIsKilled => scenario.the_leader_is_killed().await,
            Step::TransportsComeAndGo => scenario.transports_come_and_go(&mut seed).await,
        }
        println!("{step:?}: {} ms", begun.elapsed().as_millis());
        scenario.check_no_violation();
    }
    scenario.wait_until_balanced().await;
    scenario.check_lock_files().await;
    scenario.check_nodes_agree().await;
    scenario.each_departed_shard_was_deleted_once().await;
    let checked = work_log::check(&scenario.ends());
    println!("{checked:?}");
    assert!(checked.spans > TRANSPORTS && checked.pieces > 1_000, "too little work: {checked:?}");
}

#[test]
fn lock_files_reveal_two_workers_on_a_shard_unless_the_former_one_is_frozen() {
    let folder = TempDir::new().expect("a folder");
    let locks = LockFiles::in_folder(folder.path());
    let former = LockEntry { pid: std::process::id(), fencing_token: 1 };
    let next = LockEntry { pid: std::os::unix::process::parent_id(), fencing_token: 2 };
    for shard in ["a", "b"] {
        locks.take(shard, former).expect("it is free");
    }
    locks.take("a", next).expect_err("the former worker runs");
    assert!(locks.violations().is_some());

    locks.will_be_frozen(former.pid);
    locks.take("b", next).expect("the former worker is frozen");
    locks.unlock("b", former);
    assert_eq!(locks.all()["b"], next);
}

fn shuffled(steps: &[Step], seed: &mut Seed) -> Vec<Step> {
    let mut steps = steps.to_vec();
    for at in (1..steps.len()).rev() {
        steps.swap(at, seed.below(at + 1));
    }
    steps
}

/// The cluster of a test, its workers, and the instances that are their shards (`transports`).
struct Scenario {
    cluster: Cluster,
    client: Client,
    registering: Registering,
    worker_settings: WorkerSettings,
    locks: LockFiles,
    workers: BTreeMap<String, Worker>,
    transports: BTreeMap<(String, String), KeepAlive>,
    /// Removed registrations by app, id and incarnation.
    departed: BTreeSet<(String, String, u64)>,
    /// Logs of the processes that have ended.
    process_logs: Vec<ProcessLog>,
    started: usize,
    transports_created: usize,
    folder: TempDir,
}

impl Scenario {
    async fn begin(seed: &mut Seed) -> Self {
        // On a busy machine, many instances may miss their heartbeats together. That must not start
        // self-preservation, which would delay the evictions that the test waits for.
        let cluster = three_nodes().set("--self-preservation-min-instances", "1000").start().await;
        let client = cluster.client();
        let folder = TempDir::with_prefix("roster-workers-").expect("a folder");
        let [locks, logs] = ["locks", "logs"].map(|name| create_folder(folder.path().join(name)));
        let worker_settings = WorkerSettings {
            binary: env!("CARGO_BIN_EXE_shard-worker").into(),
            nodes: cluster.endpoints(seed.below(3)),
            set: SET.into(),
            app: WORKERS_APP.into(),
            locks: locks.clone(),
            logs,
        };
        let registering = Registering::new(&worker_settings.nodes).expect("a client");
        let leader = client.at(cluster.leader().await);
        leader.put(&format!("/v1/apps/{WORKERS_APP}"), &serde_json::json!({})).await.expect("made");
        put_set(&leader, SET, WORKERS_APP, &APPS).await;
        let mut scenario = Self {
            client,
            registering,
            worker_settings,
            locks: LockFiles::in_folder(&locks),
            workers: BTreeMap::new(),
            transports: BTreeMap::new(),
            departed: BTreeSet::new(),
            process_logs: Vec::new(),
            started: 0,
            transports_created: 0,
            folder,
            cluster,
        };
        for _ in 0..WORKERS {
            scenario.start_worker();
        }
        for _ in 0..TRANSPORTS {
            scenario.add_transport().await;
        }
        scenario
    }

    fn start_worker(&mut self) {
        let zone = ZONES[self.started % ZONES.len()];
        let free = |id: &String| !self.workers.contains_key(id);
        let id = (0..).map(|number| format!("w{number}")).find(free).expect("there are many");
        let worker = self.worker_settings.start(&id, zone, self.started);
        self.started += 1;
        self.workers.insert(id, worker);
    }

    /// Picks a random worker, waits until it is registered, and returns its id.
    async fn any_worker(&self, seed: &mut Seed) -> String {
        let ids: Vec<_> = self.workers.keys().cloned().collect();
        let id = ids[seed.below(ids.len())].clone();
        let at = self.client.at(self.cluster.leader().await);
        let path = instance(WORKERS_APP, &id);
        until("the worker is registered", READY_WITHIN, async || at.get(&path).await.map(drop))
            .await;
        id
    }

    fn has_ended(&mut self, id: &str) {
        let worker = self.workers.remove(id).expect("a worker");
        self.process_logs.push(worker.process_log());
    }

    /// Kills a worker. Checks, by the shards' lock files, that no other worker starts on its shards
    /// before the cluster has evicted it.
    async fn a_worker_is_killed(&mut self, seed: &mut Seed) {
        let id = self.any_worker(seed).await;
        let pid = self.workers[&id].pid();
        self.workers.get_mut(&id).expect("it is there").kill();
        let left = self.locks_of(pid);
        self.wait_for_eviction(&id, pid, &left).await;
        self.has_ended(&id);
        self.start_worker();
    }

    async fn a_worker_stops(&mut self, seed: &mut Seed) {
        let id = self.any_worker(seed).await;
        let worker = self.workers.get_mut(&id).expect("it is there");
        let pid = worker.pid();
        worker.terminate();
        let ended =
            until("the worker exits", READY_WITHIN, async || worker.ended().ok_or("it runs")).await;
        assert!(ended.success(), "{id} ended with {ended}: {}", worker.output());
        assert_eq!(self.locks_of(pid), BTreeMap::new(), "{id} left locks behind");
        self.has_ended(&id);
        self.start_worker();
    }

    /// Freezes a worker until its shards have other holders. It has to stop its work when it
    /// resumes.
    async fn a_worker_is_frozen(&mut self, seed: &mut Seed) {
        let id = self.any_worker(seed).await;
        let pid = self.workers[&id].pid();
        self.locks.will_be_frozen(pid);
        self.workers.get_mut(&id).expect("it is there").freeze();
        let left = self.locks_of(pid);
        self.wait_for_eviction(&id, pid, &left).await;
        let others = until("its shards have other holders", PLANNED_WITHIN, async || {
            self.have_other_holders(&id, left.keys()).await
        })
        .await;
        assert!(others, "the worker has been evicted");
        let worker = self.workers.get_mut(&id).expect("it is there");
        let at_work = at_work(&worker.entries());
        worker.resume();
        until("the resumed worker has stopped its former work", READY_WITHIN, async || {
            let (ended, since) = (worker.ended(), worker.entries());
            assert_eq!(ended, None, "{id} exited after it resumed:\n{}", worker.output());
            let left: Vec<_> = at_work.iter().filter(|held| !has_ended(&since, held)).collect();
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
        self.locks.has_resumed(pid);
    }

    async fn have_other_holders<'a>(
        &self,
        id: &str,
        shards: impl Iterator<Item = &'a String>,
    ) -> Result<bool, String> {
        let leader = self.cluster.leader().await;
        let now = by_id(&self.client.at(leader), SET).await;
        for shard in shards {
            let holder = now.get(shard).map(|shard| shard.holder.as_deref());
            match holder {
                // The shard was deleted in the meantime.
                None => {}
                Some(Some(holder)) if holder != id => {}
                Some(holder) => return Err(format!("{shard} is held by {holder:?}")),
            }
        }
        Ok(true)
    }

    fn locks_of(&self, pid: u32) -> BTreeMap<String, LockEntry> {
        self.locks.all().into_iter().filter(|(_, mark)| mark.pid == pid).collect()
    }

    async fn wait_for_eviction(&mut self, id: &str, pid: u32, left: &BTreeMap<String, LockEntry>) {
        let path = instance(WORKERS_APP, id);
        let client = &self.client;
        let nodes = self.cluster.ids();
        let mut turn = nodes.iter().cycle();
        until("the worker is evicted", TTL * 20, async || {
            let now = self.locks_of(pid);
            // Other workers may take over this worker's shards, and so its lock files, only after
            // its eviction. The files were read before the request below. So if that request finds
            // the worker still registered, the files must be unchanged.
            let node = turn.next().expect("they come again");
            match client.at(*node).get(&path).await {
                Ok(_) if now == *left => Err("it is there".to_owned()),
                Ok(_) => {
                    panic!("lock files of {id} changed before its eviction: {left:?}, now {now:?}")
                }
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

    async fn transports_come_and_go(&mut self, seed: &mut Seed) {
        for _ in 0..3 {
            let known: Vec<_> = self.transports.keys().cloned().collect();
            let key = known[seed.below(known.len())].clone();
            let kept = self.transports.remove(&key).expect("it is there");
            self.remove_transport(key, kept, seed.below(2) == 0).await;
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
        let kept = self.registering.keep_alive(&app, &id, registration).await.expect("registered");
        self.transports.insert((app, id), kept);
    }

    /// Removes one of the instances that are the workers' shards. Deregisters it if `in_order` is
    /// set, and otherwise lets it expire.
    async fn remove_transport(
        &mut self,
        (app, id): (String, String),
        kept: KeepAlive,
        in_order: bool,
    ) {
        let path = instance(&app, &id);
        let node = self.cluster.ids()[0];
        let now = self.client.at(node).get(&path).await.expect("the worker is registered").json();
        let incarnation = now["incarnation"].as_u64().expect("an incarnation");
        if in_order {
            kept.leave().await.expect("it leaves");
        } else {
            drop(kept);
        }
        self.departed.insert((app, id, incarnation));
    }

    /// Checks that no two workers had one shard, and that no worker has exited.
    fn check_no_violation(&mut self) {
        if let Some(violations) = self.locks.violations() {
            panic!("two workers on one shard:\n{violations}");
        }
        for (id, worker) in &mut self.workers {
            let ended = worker.ended();
            assert_eq!(ended, None, "{id} exited:\n{}", worker.output());
        }
    }

    /// Waits until all shards are evenly assigned and none is about to move.
    async fn wait_until_balanced(&mut self) {
        let (wanted, workers) = (self.transports.len(), self.workers.len());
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
        self.check_no_violation();
    }

    async fn check_lock_files(&mut self) {
        let at = self.client.at(self.cluster.ids()[0]);
        let pids: BTreeMap<_, _> =
            self.workers.iter().map(|(id, worker)| (id.clone(), worker.pid())).collect();
        until("the lock files match the assignments", PLANNED_WITHIN, async || {
            let held: BTreeMap<_, _> = by_id(&at, SET)
                .await
                .into_iter()
                .map(|(id, shard)| {
                    let holder = shard.holder.expect("all is held");
                    (id, LockEntry { pid: pids[&holder], fencing_token: shard.fencing_token.0 })
                })
                .collect();
            let locks: BTreeMap<_, _> = self
                .locks
                .all()
                .into_iter()
                // Ignore the lock files of dead workers for deleted shards. No other worker gets
                // such a shard, so nobody removes its file.
                .filter(|(shard, mark)| {
                    held.contains_key(shard) || pids.values().any(|pid| *pid == mark.pid)
                })
                .collect();
            if locks == held { Ok(()) } else { Err(format!("{locks:?} are locked, {held:?} held")) }
        })
        .await;
        self.check_no_violation();
    }

    async fn check_nodes_agree(&self) {
        self.cluster.converged().await;
        let mut first = None;
        for node in self.cluster.ids() {
            let now = by_id(&self.client.at(node), SET).await;
            let first = first.get_or_insert_with(|| now.clone());
            assert_eq!(now, *first, "node {node} has other shards");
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
        println!("{} shards deleted, each once", first.map_or(0, |deletes| deletes.len()));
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

    /// Kills all workers; returns the logs of all processes.
    fn ends(&mut self) -> Vec<ProcessLog> {
        while let Some((_, mut worker)) = self.workers.pop_first() {
            worker.kill();
            self.process_logs.push(worker.process_log());
        }
        assert!(self.folder.path().exists(), "the folder was removed too early");
        std::mem::take(&mut self.process_logs)
    }
}

fn create_folder(folder: PathBuf) -> PathBuf {
    fs::create_dir(&folder).expect("a folder");
    folder
}

/// Returns the shards, with fencing tokens, whose work has begun but not ended.
fn at_work(entries: &[Entry]) -> BTreeSet<(String, u64)> {
    let mut at_work = BTreeSet::new();
    for entry in entries {
        match entry {
            Entry::Begin { shard, fencing_token, .. } => {
                at_work.insert((shard.clone(), *fencing_token));
            }
            Entry::End { shard, fencing_token, .. } => {
                at_work.remove(&(shard.clone(), *fencing_token));
            }
            Entry::Work { .. } => {}
        }
    }
    at_work
}

/// Returns true if the work on this shard has ended.
fn has_ended(entries: &[Entry], held: &(String, u64)) -> bool {
    !at_work(entries).contains(held)
}
