//! Simulates the workers of a shard set, to test invariants S11, S20, L11 and L12. They use the
//! Rust client. While the fuzzer injects faults into the nodes, the workers are slow, fail, hang and
//! die at each step of a handover, and an operator moves their shards around. If the set routes
//! keys, they also serve requests ([`keys`]).

mod keys;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use reqwest::Method;
use roster_client::{
    Options, PrepareError, Registration, ShardToken, ShardWork, ShardWorker, ShardWorkerSettings,
    Status, Token,
};
use roster_wire::shard_set::ShardSetView;
use serde_json::{Value, json};
use simulator::network::{Impairment, impair};
use simulator::{Exit, Host, Process, log, now};
use tokio::task::spawn_local;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::checker::Checker;
use super::probe::Probe;
use super::setup::{self, Setup};
use super::{Fuzzer, REQUEST_TIMEOUT, TICK, any, any_ms, one_in};
use crate::client::Client;
use crate::simulation::addresses;
use keys::{Admissions, Keys};

const HOSTS: [Host; 4] = [110, 111, 112, 113];
const SHARDS: usize = 12;
const TTL: Duration = Duration::from_secs(2);

/// The name of the set, and of its workers' app, in which the workers misbehave.
const FAULTY: &str = "faulty";
/// The same for the sets in which only [`POISON`] makes trouble: once all workers have shards, and
/// from the start.
const POISONED_LATER: &str = "poisoned-later";
const POISONED_FROM_START: &str = "poisoned-from-start";

/// The shard that crashes each worker that starts it, and how often it may do so.
const POISON: &str = "0";
const POISON_CRASHES_MAX: u32 = 5;
/// The limit if it does so from the start. The first worker then gets all shards, so its crash
/// narrows nothing down.
const POISON_CRASHES_FROM_START_MAX: u32 = 10;

/// The interval at which a worker writes to the store that checks fencing tokens.
const WORK_EVERY: Duration = Duration::from_millis(50);

/// Timeout for all shards to run. It includes the quarantines that the workers' faults have caused.
const RUNNING_WITHIN: Duration = Duration::from_secs(10 * 60);

/// The workers of a run.
pub struct Workers {
    /// The body that creates the set.
    settings: Value,
    /// The set in which new processes work; `None` once the run no longer needs workers.
    set: Cell<Option<&'static str>>,
    nodes: RefCell<Vec<u64>>,
    token: Option<String>,
    /// Cancelled when the workers stop misbehaving.
    faults_ended: CancellationToken,
    /// The last time that a worker worked on each shard of the current set, and its host.
    worked: RefCell<BTreeMap<String, (Duration, Host)>>,
    /// `None` until [`POISON`] begins to crash the workers of the current set.
    poison_crashes: Cell<Option<u32>>,
    keys: Keys,
    checker: Checker,
    probe: Probe,
}

impl Fuzzer {
    pub(super) async fn start_workers(&mut self) {
        let workers = Rc::new(Workers::new(&self.setup, &self.checker, &self.probe));
        log(format!("the workers' set is {}", workers.settings));
        self.create_set(&workers, FAULTY).await;
        self.workers = Some(workers.clone());
        self.supervise();
        for host in HOSTS {
            spawn_local(self.probe.apart(&format!("worker {host}"), workers.clone().restart(host)));
        }
        if workers.routes_keys() && self.probe.has("routers") {
            workers.start_routers();
        }
        spawn_local(self.probe.apart("moves", workers.move_shards()));
    }

    async fn create_set(&mut self, workers: &Workers, name: &'static str) {
        let mut body = workers.settings.clone();
        body["workers"] = name.into();
        if name != FAULTY {
            // With reduced limits, a worker may see a handover seconds late. A short timeout would
            // count that as its failure, and leave too few workers for invariant L12.
            body["prepare_timeout"] = Value::Null;
            body["route_keys"] = false.into();
        }
        self.put(&format!("/v1/apps/{name}"), json!({})).await;
        self.put(&format!("/v1/shard-sets/{name}"), body).await;
        workers.set.set(Some(name));
        workers.worked.borrow_mut().clear();
        workers.poison_crashes.set(None);
    }

    /// Checks that all shards run again (invariant L11), and that the routers reach them. Then gives
    /// the workers sets with a poison shard.
    pub(super) async fn check_workers(&mut self) {
        let Some(workers) = self.workers.clone() else { return };
        let what = "L11: every sound shard has to run";
        self.until_within(RUNNING_WITHIN, what, async |_| workers.are_running(0..SHARDS)).await;
        self.check_routers(&workers).await;
        if workers.settings["cost"] == "reported" {
            self.until("L11: reported costs have to reach the log", async |it: &Self| {
                let view = it.shard_set(FAULTY).await?;
                if view.total_cost == SHARDS as f64 { Err(format!("{view:?}")) } else { Ok(()) }
            })
            .await;
        }

        self.create_set(&workers, POISONED_LATER).await;
        self.until("L11: all workers have to get shards", async |it: &Self| {
            workers.are_all_busy()?;
            // With `overlap`, a worker is busy before it holds its first shard.
            let view = it.shard_set(POISONED_LATER).await?;
            if view.counts.pending == 0 { Ok(()) } else { Err(format!("{view:?}")) }
        })
        .await;
        self.check_poison(&workers, POISONED_LATER, POISON_CRASHES_MAX).await;

        self.create_set(&workers, POISONED_FROM_START).await;
        self.check_poison(&workers, POISONED_FROM_START, POISON_CRASHES_FROM_START_MAX).await;
        workers.set.set(None);
    }

    /// Lets [`POISON`] crash its workers, and checks that only it is quarantined (invariant L12).
    async fn check_poison(&mut self, workers: &Workers, set: &str, crashes_max: u32) {
        workers.poison_crashes.set(Some(0));
        self.until("L12: the poison shard has to be quarantined", async |it: &Self| {
            let view = it.shard_set(set).await?;
            let crashes = workers.poison_crashes.get().unwrap_or(0);
            assert!(
                crashes <= crashes_max,
                "L12: one shard has crashed {crashes} workers of {set}"
            );
            if view.counts.quarantined == 1 { Ok(()) } else { Err(format!("{view:?}")) }
        })
        .await;
        self.until("L11: every sound shard has to run", async |_| workers.are_running(1..SHARDS))
            .await;
    }

    async fn shard_set(&self, name: &str) -> Result<ShardSetView, String> {
        let path = format!("/v1/shard-sets/{name}");
        let response = self.client().at(self.any_member()).get(&path).await;
        Ok(response.map_err(|e| e.to_string())?.parse())
    }
}

impl Workers {
    fn new(setup: &Setup, checker: &Checker, probe: &Probe) -> Self {
        let cost = any(["equal", "weight", "reported", "reported"]);
        let mut settings = json!({
            "shards": SHARDS,
            "cost": cost,
            "handover": any(["stop-first", "prepare", "prepare", "overlap"]),
            "prepare_timeout": any(["2s", "10s"]),
            "max_per_worker": any([None, None, Some(SHARDS / 2)]),
            "release_timeout": any([None, None, None, Some("3s")]),
            "rebalance_delay": any([None, None, Some("2s")]),
        });
        if cost == "weight" {
            let weights = (0..SHARDS).map(|shard| (shard.to_string(), fastrand::u8(1..=9)));
            settings["weights"] = Value::from_iter(weights);
        }
        settings["route_keys"] = (settings["handover"] != "overlap").into();
        Self {
            settings,
            set: None.into(),
            nodes: RefCell::default(),
            token: setup.has_tokens().then(|| setup::token_secret(setup::PLAIN)),
            faults_ended: CancellationToken::new(),
            worked: RefCell::default(),
            poison_crashes: None.into(),
            keys: Keys::default(),
            checker: checker.clone(),
            probe: probe.clone(),
        }
    }

    pub fn set_nodes<'a>(&self, nodes: impl Iterator<Item = &'a u64>) {
        *self.nodes.borrow_mut() = nodes.copied().collect();
    }

    pub fn end_faults(&self) {
        self.faults_ended.cancel();
    }

    fn has_faults(&self) -> bool {
        !self.faults_ended.is_cancelled()
    }

    fn routes_keys(&self) -> bool {
        self.settings["route_keys"] == true
    }

    /// Returns true if the set promises that no two workers work on a shard at the same time.
    fn is_exclusive(&self) -> bool {
        self.settings["handover"] != "overlap" && self.settings["release_timeout"].is_null()
    }

    fn are_running(&self, shards: impl Iterator<Item = usize>) -> Result<(), String> {
        let worked = self.worked.borrow();
        let is_running = |shard: &usize| {
            worked.get(&shard.to_string()).is_some_and(|(last, _)| *last + 2 * WORK_EVERY >= now())
        };
        let idle = Vec::from_iter(shards.filter(|shard| !is_running(shard)));
        if idle.is_empty() { Ok(()) } else { Err(format!("nobody works on {idle:?}")) }
    }

    fn are_all_busy(&self) -> Result<(), String> {
        let busy = BTreeSet::from_iter(self.worked.borrow().values().map(|(_, host)| *host));
        if busy.len() == HOSTS.len() { Ok(()) } else { Err(format!("only {busy:?} have some")) }
    }

    /// Acts as the service manager of a host: starts its worker again after each exit.
    async fn restart(self: Rc<Self>, host: Host) {
        while let Some(set) = self.set.get() {
            let workers = self.clone();
            let process = simulator::spawn(host, &format!("worker {host}"), move || {
                let name = format!("worker {host} {:?}", now());
                workers.probe.apart(&name, workers.clone().run(set, host))
            });
            while process.exit_code().is_none() && self.set.get() == Some(set) {
                if self.has_faults() && one_in(150) {
                    disturb(&process, host).await;
                }
                sleep(TICK).await;
            }
            process.kill();
            // The new process either replaces the old one's instance, or finds it evicted.
            sleep(any_ms(0..=any([100, 4_000]))).await;
        }
    }

    /// The main function of a worker's process.
    async fn run(self: Rc<Self>, set: &'static str, host: Host) -> Exit {
        let work = Arc::new(Work {
            who: format!("worker {host} since {:?}", now()),
            faults_ended: self.faults_ended.clone(),
            fatal_once_in: any([20, 200, 2_000]),
            overlap: any_ms(0..=any([0, 1_000])),
            running: Mutex::default(),
            admissions: Mutex::default(),
            died: CancellationToken::new(),
        });
        let registration =
            Registration { ip: "192.0.2.1".into(), ttl: Some(TTL), ..Registration::default() };
        let id = host.to_string();
        let settings = ShardWorkerSettings { set: set.into(), app: set.into(), id, registration };
        let Ok(worker) = self.client().work_on_shards(settings, work.clone()).await else {
            return Exit::Code(1);
        };
        if set == FAULTY && self.routes_keys() {
            self.serve(host, worker.guard(), work.clone());
        }
        let rollout = async {
            sleep(any_ms(3_000..=any([10_000, 60_000]))).await;
            if !self.has_faults() {
                return std::future::pending().await;
            }
            let status = worker.status();
            let drain = worker.drain(any_ms(0..=5_000)).await;
            let is_complete = drain.is_ok_and(|drain| drain.complete);
            if is_complete
                && self.checker.callers_reach_majority()
                && let Status::Alive(registered) = status
            {
                self.record_drain(registered.incarnation.0);
            }
            if is_complete && self.is_exclusive() && worker.is_safe() {
                let running = work.running.lock();
                assert!(running.is_empty(), "S20: worker {host} runs {running:?} after its drain");
            }
        };
        tokio::select! {
            biased;
            () = work.died.cancelled() => return Exit::Code(1),
            () = self.work(set, &worker, &work, host) => return Exit::Code(1),
            () = rollout => {}
        }
        drop(work.died.run_until_cancelled(worker.leave()).await);
        Exit::Code(0)
    }

    /// Works on the running shards. Returns if the process has to exit.
    async fn work(&self, set: &str, worker: &ShardWorker, work: &Work, host: Host) {
        while !matches!(worker.status(), Status::Ended(_)) {
            if !worker.is_safe() {
                work.running.lock().clear();
            }
            for shard in work.running.lock().iter() {
                let ShardToken { shard: name, fencing_token } = shard;
                let is_current_set = self.set.get() == Some(set);
                let is_poison = is_current_set && name == POISON;
                if let Some(crashes) = self.poison_crashes.get().filter(|_| is_poison) {
                    self.poison_crashes.set(Some(crashes + 1));
                    return;
                }
                if self.is_exclusive() {
                    self.checker.work("S11", &format!("{set} {name}"), fencing_token.0, &work.who);
                }
                if is_current_set {
                    self.worked.borrow_mut().insert(name.clone(), (now(), host));
                }
                if self.settings["cost"] == "reported" {
                    worker.set_cost(name, fastrand::f64() * 100.0).expect("a valid cost");
                }
                if self.has_faults() && one_in(2_000) {
                    worker.fail(shard, "the work has failed");
                }
            }
            sleep(WORK_EVERY).await;
        }
    }

    /// Returns a client for the current members, and for node 1, with which a restored cluster
    /// begins.
    fn client(&self) -> roster_client::Client {
        let nodes = BTreeSet::from_iter(self.nodes.borrow().iter().copied().chain([1]));
        let mut urls =
            Vec::from_iter(nodes.iter().map(|id| format!("http://{}", addresses(*id)[0])));
        fastrand::shuffle(&mut urls);
        let options = Options { token: self.token.clone().map(Token::Text), ..Options::default() };
        roster_client::Client::with(&urls.join(","), options).expect("a client")
    }

    /// Acts as an operator who moves, unpins and retries shards.
    async fn move_shards(self: Rc<Self>) {
        while self.has_faults() {
            let node = *fastrand::choice(&*self.nodes.borrow()).expect("a node");
            let client = Client::new([(node, addresses(node)[0])].into());
            let client = client.with_timeout(REQUEST_TIMEOUT).with_token(self.token.clone());
            let shards = [fastrand::usize(..SHARDS).to_string()];
            let (action, body) = match fastrand::u8(..6) {
                0 => ("retry", json!({})),
                1 | 2 => ("move", json!({"shards": shards, "to": null})),
                _ => ("move", json!({"shards": shards, "to": any(HOSTS).to_string()})),
            };
            let at = client.at(node);
            let path = format!("/v1/shard-sets/{FAULTY}/{action}");
            drop(at.send(at.request(Method::POST, &path).json(&body)).await);
            sleep(any_ms(0..=3_000)).await;
        }
    }
}

/// Freezes a worker, or cuts it off, for up to twice its TTL.
async fn disturb(process: &Process, host: Host) {
    let span = TTL.mul_f64(2.0 * fastrand::f64());
    if fastrand::bool() {
        process.pause();
        sleep(span).await;
        process.resume();
    } else {
        let _cut = impair(Impairment::Cut, move |from, to| from == host || to == host);
        sleep(span).await;
    }
}

/// The callbacks of one process.
struct Work {
    /// The name of the process in failure messages.
    who: String,
    faults_ended: CancellationToken,
    /// How rarely a callback hangs, and how rarely it kills the process.
    fatal_once_in: u32,
    overlap: Duration,
    running: Mutex<BTreeSet<ShardToken>>,
    admissions: Mutex<Admissions>,
    /// Cancelled when a callback kills the process.
    died: CancellationToken,
}

impl Work {
    fn has_fault_once_in(&self, count: u32) -> bool {
        !self.faults_ended.is_cancelled() && one_in(count)
    }

    /// At times is slow, hangs until the faults end, or kills the process.
    async fn misbehave(&self) {
        if self.has_fault_once_in(5) {
            sleep(any_ms(0..=3_000)).await;
        }
        if self.has_fault_once_in(self.fatal_once_in) {
            self.faults_ended.cancelled().await;
        }
        if self.has_fault_once_in(self.fatal_once_in) {
            self.died.cancel();
            std::future::pending::<()>().await;
        }
    }
}

#[async_trait]
impl ShardWork for Work {
    async fn prepare(&self, _: &ShardToken) -> Result<(), PrepareError> {
        self.misbehave().await;
        if self.has_fault_once_in(4) { Err("the shard cannot be loaded".into()) } else { Ok(()) }
    }

    async fn discard(&self, _: &ShardToken) {
        self.misbehave().await;
    }

    fn start(&self, shard: &ShardToken) {
        self.running.lock().insert(shard.clone());
        self.admissions.lock().start(shard);
        if self.has_fault_once_in(self.fatal_once_in) {
            self.died.cancel();
        }
    }

    async fn stop(&self, shard: &ShardToken) {
        self.admissions.lock().stop(shard);
        self.misbehave().await;
        self.running.lock().remove(shard);
        self.misbehave().await;
    }

    fn overlap(&self) -> Duration {
        self.overlap
    }
}
