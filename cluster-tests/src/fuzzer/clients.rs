//! The fuzzer's clients: a few processes, each on its own host, that run the selected jobs in a
//! loop. The jobs in this file use the Rust client library. Most other jobs use plain
//! HTTP (see the `plain` module).

mod callers;
mod drains;
mod keys;
mod plain;
mod protocols;
mod reads;
mod steady;
mod views;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use parking_lot::Mutex;
use reqwest::Method;
use roster_client::{
    AcquiredLock, ApiResponse, Call, Client, Code, Error, Item, LockSettings, OpenedSession,
    Options, Outcome, Registered, Registration, Revision, SessionSettings, ShardToken, ShardWork,
    ShardWorkerSettings, Status, Token, WatchRequest, new_idempotency_key,
};
use serde_json::{Value, json};
use simulator::{Exit, Host, Process, log, now};
use tokio::sync::Notify;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::checker::Checker;
use super::probe::Probe;
use super::setup::{self, Setup, Shape, token_secret};
use super::{any, any_ms, one_in, swarm};
use crate::client::{self, instance};
use crate::simulation::addresses;
use crate::watch::{Interest, Listener};
use steady::Held;

/// The client hosts into which faults are injected. The two clients that are exempt from these
/// faults run on `STEADY_HOST` and `AUDITOR_HOST`.
pub const HOSTS: [Host; 3] = [101, 102, 103];
pub const STEADY_HOST: Host = 104;
const AUDITOR_HOST: Host = 105;

/// An upper bound on the number of nodes in a run, including removed nodes.
const NODES_MAX: u64 = 16;

/// The number of clients per host in a run with [`Shape::Crowd`].
const CROWD_PER_HOST: u64 = 33;

/// Determines the maximum pause between two runs of a job, which is
/// `PAUSE_MS_PER_JOB * number of jobs` milliseconds. Because the pause grows with the number of
/// jobs, the total rate stays at about 60 runs per second.
const PAUSE_MS_PER_JOB: u64 = 50;

/// The TTL of workers and lock holders.
const TTL: Duration = Duration::from_secs(2);

/// The interval at which a client simulates work while it holds a lock or shards.
const WORK_EVERY: Duration = Duration::from_millis(25);

/// The maximum time that a worker takes to stop working on a shard, in milliseconds. It must be
/// less than a fifth of the worker's TTL.
const STOPS_WITHIN_MS: u64 = 300;

/// Timeout for a request to a single node.
const PATIENCE: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    KeepAlive,
    FallSilent,
    Write,
    Watch,
    Lock,
    Lead,
    /// Competes for a lock with one other session, and gives up on nodes that respond slowly.
    LockImpatiently(u8),
    WorkOnShards,
    JoinRing,
    Agent,
    WriteInstances,
    WriteLocks,
    WriteKeys,
    ReadKeys,
    Renew,
    RenewLate,
    Release,
    Administer,
    Read,
    CompareViews,
    WatchPlainly,
    Dawdle,
    Drain,
    Subscribe,
    Call,
    Serve,
    Revoke,
    Consul,
    Eureka,
    Sentinel,
    Stay(Held),
    StayLoyal,
    GiveUp,
}

/// Groups of jobs that are selected together, because they are only useful in combination.
const GROUPS: &[&[Job]] = &[
    &[Job::KeepAlive],
    &[Job::FallSilent],
    &[Job::Write],
    &[Job::Watch],
    &[Job::Lock, Job::Lead],
    &[Job::LockImpatiently(0), Job::LockImpatiently(1)],
    &[Job::WorkOnShards, Job::KeepAlive],
    &[Job::JoinRing],
    &[Job::Agent],
    &[Job::WriteInstances, Job::Renew, Job::Release],
    &[Job::WriteInstances, Job::Read],
    &[Job::WriteLocks, Job::Renew],
    &[Job::WriteKeys, Job::WriteKeys, Job::ReadKeys],
    // Writes to locks also close sessions, which may hold keys.
    &[Job::WriteKeys, Job::ReadKeys, Job::WriteLocks],
    &[Job::RenewLate],
    &[Job::Administer, Job::WriteInstances, Job::Release],
    &[Job::Read],
    &[Job::CompareViews],
    &[Job::CompareViews],
    &[Job::WatchPlainly, Job::WriteInstances],
    &[Job::Dawdle],
    &[Job::Drain, Job::Subscribe],
    &[Job::Drain],
    &[Job::Consul],
    &[Job::Eureka],
    &[Job::Sentinel],
];

impl Job {
    /// Returns whether one client may run several copies of this job concurrently.
    fn may_be_frequent(self) -> bool {
        use Job::{Read, Renew, WatchPlainly, WriteInstances, WriteKeys, WriteLocks};
        matches!(self, WriteInstances | WriteLocks | WriteKeys | Renew | Read | WatchPlainly)
    }

    /// Returns whether this job must be run by at most one client.
    fn is_single(self) -> bool {
        matches!(self, Self::Dawdle | Self::CompareViews)
    }
}

/// The state shared by all clients of a run.
struct Shared {
    token_file: Option<PathBuf>,
    /// The current cluster members.
    nodes: Mutex<Vec<u64>>,
    /// See [`Clients::avoid`].
    avoided: Mutex<BTreeSet<u64>>,
    /// The node that the client in the `steady` module skips when it sends heartbeats. That client
    /// sends heartbeats to all other nodes.
    unreached: Option<u64>,
    is_crowd: bool,
    /// The maximum pause between two runs of a job, in milliseconds.
    pause_ms_max: u64,
    /// Wakes all jobs that are pausing between runs.
    surge: Notify,
    checker: Checker,
    probe: Probe,
}

pub struct Clients {
    shared: Rc<Shared>,
    /// The jobs of each client, by host.
    jobs: BTreeMap<Host, Vec<Vec<Job>>>,
    processes: BTreeMap<Host, Process>,
    starts: usize,
    auditor: Option<Process>,
}

impl Clients {
    pub fn new(setup: &Setup, checker: &Checker, probe: &Probe) -> Self {
        let has_broken_nodes = setup.shape == Shape::BrokenMinority;
        let unreached = (!has_broken_nodes).then(|| fastrand::u64(1..=setup.voters));
        let groups = swarm(GROUPS);
        let mut jobs = BTreeMap::from(HOSTS.map(|host| match setup.shape {
            Shape::Crowd => {
                let light = Vec::from_iter(groups.iter().filter(|group| !group[0].is_single()));
                let draw = |_| fastrand::choice(&light).map(|group| group.to_vec());
                (host, (0..CROWD_PER_HOST).filter_map(draw).collect())
            }
            Shape::Usual | Shape::BrokenMinority => {
                let mut all = Vec::new();
                for job in groups.concat() {
                    let is_allowed = job.may_be_frequent() || !all.contains(&job);
                    all.extend(
                        Some(job)
                            .filter(|job| is_allowed && (!job.is_single() || host == HOSTS[0])),
                    );
                }
                (host, vec![all])
            }
        }));
        let revoke = (setup.has_tokens() && !one_in(3)).then_some(Job::Revoke);
        let steady = [Job::Stay(Held::Lock), Job::Stay(Held::Shards), Job::StayLoyal, Job::GiveUp];
        let calls = [Job::Call, Job::Serve, Job::Serve].into_iter().filter(|_| setup.has_callers);
        jobs.insert(STEADY_HOST, vec![steady.into_iter().chain(revoke).chain(calls).collect()]);
        let pause_ms_max = PAUSE_MS_PER_JOB * jobs.values().flatten().flatten().count() as u64;
        let is_enabled =
            |job: &Job| probe.has(format!("{job:?}").split('(').next().expect("a name"));
        jobs.values_mut().flatten().for_each(|jobs| jobs.retain(is_enabled));
        log(format!("{:?}", jobs[&HOSTS[0]]));
        let token_file = setup.token_file();
        let checker = checker.clone();
        let shared = Rc::new(Shared {
            token_file,
            nodes: Mutex::default(),
            avoided: Mutex::default(),
            unreached,
            is_crowd: setup.shape == Shape::Crowd,
            pause_ms_max,
            surge: Notify::new(),
            checker,
            probe: probe.clone(),
        });
        Self { shared, jobs, processes: BTreeMap::new(), starts: 0, auditor: None }
    }

    /// Updates the list of nodes that clients use. A running Rust client keeps the list that it
    /// started with.
    pub fn set_nodes<'a>(&self, nodes: impl Iterator<Item = &'a u64>) {
        *self.shared.nodes.lock() = nodes.copied().collect();
    }

    /// Makes plain HTTP jobs skip these nodes when they pick a random one, like a load balancer
    /// that checks readiness. The Rust clients are not affected: they must fail over by themselves.
    pub fn avoid<'a>(&self, nodes: impl Iterator<Item = &'a u64>) {
        *self.shared.avoided.lock() = nodes.copied().collect();
    }

    /// Resumes all paused client processes, and starts a client process on each client host that
    /// has none.
    pub fn start_missing(&mut self) {
        for (&host, clients) in &self.jobs {
            if let Some(process) = self.processes.get(&host) {
                process.resume();
                continue;
            }
            self.starts += 1;
            let start = self.starts;
            let shared = self.shared.clone();
            let clients = clients.clone();
            let main = move || {
                let nodes = shared.nodes.lock().clone();
                let token = shared.token_file.clone().map(Token::File);
                let run = |(number, jobs): (u64, &Vec<Job>)| {
                    let client = FuzzClient::new(
                        number,
                        format!("{number}.{start}"),
                        &nodes,
                        token.clone(),
                        &shared,
                    );
                    client.run(jobs.clone())
                };
                let running = join_all((host * 100..).zip(&clients).map(run));
                async {
                    running.await;
                    pending::<Exit>().await
                }
            };
            self.processes.insert(host, simulator::spawn(host, &format!("client {host}"), main));
        }
    }

    /// Starts the auditor, a client that watches everything and is not subject to network faults.
    /// Right after seeing a change, the auditor often queries a random node. That node must not
    /// respond with an older revision (invariant S2).
    pub fn start_auditor(&mut self) {
        let shared = self.shared.clone();
        let main = move || {
            let token =
                shared.token_file.as_ref().map(|_| Token::Text(token_secret(setup::OPERATOR)));
            let client =
                FuzzClient::new(0, "auditor".into(), &Vec::from_iter(1..=9), token, &shared);
            shared.probe.apart("auditor", Rc::new(client).audit())
        };
        self.auditor.take().into_iter().for_each(Process::kill);
        self.auditor = Some(simulator::spawn(AUDITOR_HOST, "auditor", main));
    }

    /// Reads the event history for each app and lock from random nodes, both oldest first and
    /// newest first, and checks it (invariant S10).
    pub async fn audit_history(&self) {
        let nodes = self.shared.nodes.lock().clone();
        let client = FuzzClient::new(0, "auditor".into(), &nodes, None, &self.shared);
        for name in self.shared.checker.names_in_events() {
            for order in ["asc", "desc"] {
                client.read_history(Interest::app(&name), order, 0, 1_000).await;
            }
        }
    }

    /// Wakes all client jobs that are sleeping between requests, so that they send their next
    /// requests at the same time.
    pub fn surge(&self) {
        self.shared.surge.notify_waiters();
    }

    /// Permanently kills all clients, except the one that is exempt from faults (see the `steady`
    /// module).
    pub fn kill_all(&mut self) {
        HOSTS.iter().filter_map(|host| self.processes.remove(host)).for_each(Process::kill);
    }

    pub fn kill_any(&mut self) {
        let host = any(HOSTS);
        log(format!("client {host} dies"));
        self.processes.remove(&host).map(any([Process::kill, Process::cut_power]));
    }

    pub fn pause_any(&self) {
        let host = any(HOSTS);
        log(format!("client {host} is paused"));
        self.processes.get(&host).inspect(|process| process.pause());
    }
}

/// A simulated client that runs the fuzzer's jobs.
struct FuzzClient {
    /// The client's number, which is stable across restarts.
    number: u64,
    /// The client's unique name. Unlike `number`, it changes when the client restarts.
    who: String,
    /// A Rust client that knows all nodes and fails over between them.
    cluster: Client,
    /// One Rust client per node, each with retries disabled.
    nodes: Vec<Client>,
    plain: client::Client,
    shared: Rc<Shared>,
    checker: Checker,
}

impl FuzzClient {
    fn new(
        number: u64,
        who: String,
        nodes: &[u64],
        token: Option<Token>,
        shared: &Rc<Shared>,
    ) -> Self {
        let mut urls: Vec<_> =
            nodes.iter().map(|id| format!("http://{}", addresses(*id)[0])).collect();
        fastrand::shuffle(&mut urls);
        let options = Options {
            token,
            idle_timeout: Duration::from_secs(12),
            backoff_max: Duration::from_secs(1),
            ..Options::default()
        };
        let once =
            Options { call_timeout: PATIENCE, retry_timeout: Duration::ZERO, ..options.clone() };
        Self {
            number,
            who,
            nodes: urls
                .iter()
                .map(|url| Client::with(url, once.clone()).expect("a client"))
                .collect(),
            cluster: Client::with(&urls.join(","), options).expect("a client"),
            plain: client::Client::new((1..=NODES_MAX).map(|id| (id, addresses(id)[0])).collect()),
            shared: shared.clone(),
            checker: shared.checker.clone(),
        }
    }

    /// Runs all jobs concurrently, each in an endless loop.
    async fn run(self, jobs: Vec<Job>) {
        let client = Rc::new(self);
        let spawn_job = |(place, &job): (usize, &Job)| {
            let copy = jobs[..place].iter().filter(|earlier| **earlier == job).count();
            let name = format!("{job:?} {copy} of {}", client.who);
            let probe = &client.shared.probe;
            let client = client.clone();
            spawn_local(probe.apart(&name, async move {
                client.checker.expect_progress(&client.name(job));
                loop {
                    let Shared { pause_ms_max, surge, .. } = &*client.shared;
                    let pause = any_ms(1..=any([20, *pause_ms_max, *pause_ms_max]));
                    let _ = timeout(pause, surge.notified()).await;
                    if client.work(job).await.is_some() {
                        client.progressed(job);
                    }
                }
            }))
        };
        join_all(jobs.iter().enumerate().map(spawn_job)).await;
    }

    /// Runs a job once, and returns `Some` on success. A job can fail because any request may fail
    /// while faults are injected.
    ///
    /// The caller reports each success to the checker as progress. Long-running jobs report their
    /// progress to the checker directly.
    async fn work(self: &Rc<Self>, job: Job) -> Option<()> {
        match job {
            Job::Write => self.write().await.ok(),
            Job::Agent => self.run_agent().await,
            Job::WriteInstances => self.write_instances().await,
            Job::WriteLocks => self.write_locks().await,
            Job::WriteKeys => self.write_keys().await,
            Job::ReadKeys => self.with_duplicates(async || self.read_keys().await).await,
            Job::Renew => self.renew_any().await,
            Job::RenewLate => self.renew_late().await,
            Job::Release => self.release_any().await,
            Job::Administer => self.administer().await,
            Job::CompareViews => self.compare_views().await,
            Job::GiveUp => self.give_up().await,
            Job::Read => self.with_duplicates(async || self.read_any().await).await,
            Job::WatchPlainly => self.watch_plainly().await,
            Job::Dawdle => self.dawdle().await,
            Job::Drain => self.drain().await,
            Job::Subscribe => self.subscribe().await,
            Job::Call => self.call_servers().await,
            Job::Serve => self.serve().await,
            Job::Revoke => self.revoke().await,
            Job::Consul => self.with_duplicates(async || self.use_consul().await).await,
            Job::Eureka => self.use_eureka().await,
            Job::Sentinel => self.use_sentinel().await,
            Job::Stay(held) => self.stay(held).await,
            Job::StayLoyal => self.stay_loyal().await,
            Job::KeepAlive => self.keep_alive().await.ok().and(None),
            Job::FallSilent => self.fall_silent().await.ok().and(None),
            Job::Watch => self.watch().await.ok().and(None),
            // If the lock's queue is full, getting the lock is a matter of luck, so a rejection
            // counts as progress too.
            Job::Lock | Job::Lead => {
                let is_full = self.hold(job).await.err()?.is(Code::RateLimited);
                (is_full && self.shared.probe.has_shrunk("LOCK_REQUESTS_MAX")).then_some(())
            }
            Job::LockImpatiently(_) => self.lock_impatiently(job).await.ok().and(None),
            Job::WorkOnShards => self.work_on_shards().await.ok().and(None),
            Job::JoinRing => self.join_ring().await.ok().and(None),
        }
    }

    /// Runs a job once, or occasionally several times in quick succession with the same random
    /// choices. A node then receives a request while it is still processing an identical one.
    async fn with_duplicates(&self, job: impl AsyncFn() -> Option<()>) -> Option<()> {
        let choices = fastrand::u64(..).to_string();
        let duplicate = async |_| {
            sleep(any_ms(0..=50)).await;
            self.shared.probe.apart(&choices, job()).await
        };
        join_all((0..any([1, 1, 4])).map(duplicate)).await.into_iter().flatten().next()
    }

    fn name(&self, job: Job) -> String {
        format!("{job:?} of client {}", self.number)
    }

    fn progressed(&self, job: Job) {
        self.checker.progressed(&self.name(job));
    }

    fn any_node(&self) -> &Client {
        fastrand::choice(&self.nodes).expect("a node")
    }

    /// Sends a request, and checks the revision of its response.
    async fn send(&self, client: &Client, call: Call) -> Result<ApiResponse, Error> {
        let known = self.checker.newest();
        let response = client.send(call.clone()).await?;
        let revision = response.revision.expect("every response has a revision").0;
        log(format!("{call:?}: at {revision}"));
        self.checker.responded(&self.who, known, revision);
        Ok(response)
    }

    async fn keep_alive(&self) -> Result<(), Error> {
        let id = format!("kept-{}", self.number);
        let instance =
            self.cluster.keep_alive("pay", &id, registration(any_ms(1_000..=3_000))).await?;
        loop {
            let left = instance.lease().left();
            match instance.status() {
                Status::Alive(registered) if !left.is_zero() => {
                    self.checker.relies_on(session_number(&registered.session), left);
                    self.progressed(Job::KeepAlive);
                }
                Status::Alive(_) | Status::Unacknowledged { .. } => {}
                Status::Ended(_) => return Ok(()),
            }
            sleep(4 * WORK_EVERY).await;
        }
    }

    /// Simulates a client that suddenly goes silent. Sends frequent heartbeats to one node, and
    /// stops at the first failure without retrying. As a result, the last acknowledged heartbeat is
    /// often also the last one that the leader receives.
    async fn fall_silent(&self) -> Result<(), Error> {
        let node = self.any_node();
        let ttl = Duration::from_secs(1);
        let id = format!("{}-{}", self.who, fastrand::u32(..));
        let sent = now();
        let registered: Registered =
            self.send(node, registration(ttl).call("brief", &id)?).await?.json()?;
        let session = session_number(&registered.session);
        self.checker.renewed(session, sent);
        for _ in 0..fastrand::usize(..100) {
            sleep(any_ms(20..=100)).await;
            let sent = now();
            self.send(node, heartbeat(&registered)).await?;
            self.checker.renewed(session, sent);
            self.progressed(Job::FallSilent);
        }
        Ok(())
    }

    async fn write(&self) -> Result<(), Error> {
        match fastrand::u8(..6) {
            0..=2 => drop(self.register().await?),
            3 => self.deregister().await?,
            4 => self.write_document().await?,
            _ => self.retry_with_key().await?,
        }
        Ok(())
    }

    /// Registers or updates an instance that all clients write to.
    async fn register(&self) -> Result<Registered, Error> {
        let id = format!("shared-{}", fastrand::u8(..8));
        let mark = format!("{} at {:?}", self.who, now());
        let mut record = registration(Duration::from_secs(600));
        record.metadata.insert("write".into(), mark.clone());
        record.takeover = one_in(4);
        self.checker.sends(&mark);
        let response = self.send(self.any_node(), record.call("pay", &id)?).await;
        if response.as_ref().is_err_and(|e| e.outcome() == Outcome::Nothing) {
            self.checker.must_not_be_applied(&mark, "S1: the write was reported as not applied");
        }
        response?.json()
    }

    async fn deregister(&self) -> Result<(), Error> {
        let registered = self.register().await?;
        let call = Call::delete(instance("pay", &registered.id))
            .query("incarnation", registered.incarnation);
        self.send(self.any_node(), call).await?;
        let late = self.send(self.any_node(), heartbeat(&registered)).await;
        assert!(late.is_err(), "S12: a heartbeat for the removed {registered:?} was accepted");
        Ok(())
    }

    /// Writes a document, and reads it back from the first node that responds.
    async fn write_document(&self) -> Result<(), Error> {
        let path = format!("/v1/apps/pay/documents/of-{}", self.number);
        let put = Call::put(path.clone()).json(&json!(now().as_millis() as u64))?;
        let written = self.send(&self.cluster, put).await?.revision.unwrap_or_default().0;
        let read = self.send(&self.cluster, Call::get(path)).await?;
        let found = read.json::<Value>()?["revision"].as_u64().expect("a revision");
        assert!(found >= written, "S7: the document of revision {written} is lost: {read:?}");
        Ok(())
    }

    async fn retry_with_key(&self) -> Result<(), Error> {
        let call = Call::post("/v1/sessions".into()).json(&json!({"ttl": "1s"}))?;
        let call = call.idempotency_key(&new_idempotency_key())?;
        let first: OpenedSession = self.cluster.send(call.clone()).await?.json()?;
        let second: OpenedSession = self.any_node().send(call).await?.json()?;
        let [one, other] = [&first, &second].map(|it| self.checker.generation(it.revision.0));
        assert!(first.session == second.session || one != other, "S13: {first:?}, then {second:?}");
        Ok(())
    }

    /// Watches for a while, starting from the initial state or from a recent revision.
    async fn watch(&self) -> Result<(), Error> {
        let interest = any([Interest::all(), Interest::app("pay")]);
        let watching =
            self.run_watch(interest, self.recent_revision().filter(|_| !one_in(4)), || {
                self.progressed(Job::Watch);
            });
        timeout(any_ms(100..=8_000), watching).await.unwrap_or(Ok(()))
    }

    async fn run_watch(
        &self,
        interest: Interest,
        from: Option<u64>,
        on_change: impl Fn(),
    ) -> Result<(), Error> {
        let apps = interest.apps.iter().cloned().collect();
        let request =
            WatchRequest { apps, from: from.map(Revision), restart: true, ..Default::default() };
        let number = self.checker.add_watch(Listener::new(&self.who, interest, from), None);
        let mut watch = self.cluster.watch(request);
        loop {
            let item = watch.next().await?;
            self.checker.watched(number, |listener| listener.take_item(&item));
            match item {
                Item::Changed(event) if !event.more => on_change(),
                Item::InitialStateEnd { .. } => on_change(),
                _ => {}
            }
        }
    }

    async fn audit(self: Rc<Self>) -> Exit {
        self.checker.expect_progress(&self.name(Job::Watch));
        let on_change = || {
            self.progressed(Job::Watch);
            if fastrand::bool() {
                spawn_local(self.clone().ask_any_node());
            }
        };
        loop {
            drop(self.run_watch(Interest::all(), None, on_change).await);
            sleep(WORK_EVERY).await;
        }
    }

    /// Sends a request for a nonexistent instance to a random node. The request is either a read or
    /// a heartbeat, because nodes use a different mechanism for each to confirm that their state is
    /// up to date.
    async fn ask_any_node(self: Rc<Self>) {
        let path = instance("none", "it");
        let heartbeat = self.request(Method::PUT, format!("{path}/heartbeat"));
        let request = any([heartbeat.clone(), heartbeat, self.request(Method::GET, path)]);
        drop(self.call_in_order(&request).await);
    }

    async fn hold(&self, job: Job) -> Result<(), Error> {
        let session =
            SessionSettings { name: self.who.clone(), ttl: Some(TTL), ..Default::default() };
        let mut held = if job == Job::Lock {
            let settings = LockSettings { session, wait: 5 * TTL, ..LockSettings::default() };
            self.cluster.lock("db", &settings).await?
        } else {
            self.cluster.lead_unless("boss", &session, &self.who, pending::<Error>()).await?
        };
        // Keep the hold short, so that every waiter gets the lock before its wait times out.
        let span = any_ms(0..=if self.shared.is_crowd { 150 } else { 1_500 });
        let end = now() + span;
        let object = format!("{job:?}");
        while now() < end && held.lease().is_safe() {
            self.checker.work("S16", &object, held.fencing_token().0, &self.who);
            self.progressed(job);
            if timeout(WORK_EVERY, held.lost()).await.is_ok() {
                break;
            }
        }
        held.release().await
    }

    /// Acquires and releases a lock in a loop, abandoning any request that a node is slow to
    /// respond to. The session's TTL is longer than the whole test run, so the client must never
    /// lose the lock before releasing it.
    async fn lock_impatiently(&self, job: Job) -> Result<(), Error> {
        let settings = SessionSettings {
            name: self.who.clone(),
            ttl: Some(Duration::from_secs(3_600)),
            ..Default::default()
        };
        let opened = self.cluster.open_session(&settings).await?;
        let who = self.name(job);
        let generation = self.checker.generation(opened.revision.0);
        // Use a new lock after a restore, because the restore's grace period is shorter than this
        // session's TTL.
        let lock = format!("of-{}-{generation}", self.who);
        let post = |action, body| Call::post(format!("/v1/locks/{lock}/{action}")).json(&body);
        loop {
            let acquire = post("acquire", json!({"session": opened.session, "wait": "1m"}))?;
            let token = match self.any_node().send(acquire).await {
                Ok(response) => response.json::<AcquiredLock>()?.fencing_token.0,
                Err(e) if e.is(Code::UnknownSession) => return Err(e),
                Err(_) => {
                    sleep(WORK_EVERY).await;
                    continue;
                }
            };
            for _ in 0..fastrand::u32(1..=160) {
                self.checker.work("S16", &lock, token, &who);
                sleep(WORK_EVERY).await;
            }
            self.progressed(job);
            let release = post("release", json!({"fencing_token": token}))?;
            let release = release.idempotency_key(&new_idempotency_key())?;
            while let Err(e) = self.any_node().send(release.clone()).await {
                if let Error::Rejected(problem) = e
                    && problem.code == Code::StaleToken
                {
                    let now = self.checker.generation(problem.revision.unwrap_or_default().0);
                    assert!(now != generation, "S16: {who} has lost its token {token}: {problem}");
                    return Ok(());
                }
                sleep(WORK_EVERY).await;
            }
        }
    }

    async fn work_on_shards(&self) -> Result<(), Error> {
        let work = Arc::new(Work::default());
        let id = self.number.to_string();
        let settings = ShardWorkerSettings {
            set: "poll".into(),
            app: "workers".into(),
            id,
            registration: registration(TTL),
        };
        let worker = self.cluster.work_on_shards(settings, work.clone()).await?;
        let leaves = now() + any_ms(1_000..=30_000);
        while now() < leaves && !matches!(worker.status(), Status::Ended(_)) {
            if !worker.is_safe() {
                work.held.lock().clear();
            }
            for (shard, token) in &*work.held.lock() {
                self.checker.work("S11", &format!("shard {shard}"), *token, &self.who);
                self.progressed(Job::WorkOnShards);
            }
            sleep(WORK_EVERY).await;
        }
        worker.leave().await
    }

    /// Joins a hash ring and later leaves it, so that the watches receive changes of the ring's
    /// epoch (version).
    async fn join_ring(&self) -> Result<(), Error> {
        let member =
            self.cluster.keep_alive("ring", &self.number.to_string(), registration(TTL)).await?;
        let leaves = now() + any_ms(1_000..=30_000);
        while now() < leaves && !matches!(member.status(), Status::Ended(_)) {
            if member.lease().is_safe() {
                self.progressed(Job::JoinRing);
            }
            sleep(2 * WORK_EVERY).await;
        }
        member.leave().await
    }
}

fn registration(ttl: Duration) -> Registration {
    Registration { ip: "192.0.2.1".into(), port: 1, ttl: Some(ttl), ..Registration::default() }
}

/// Returns the numeric part of a session id, without the suffix after the dot.
fn session_number(id: &str) -> u64 {
    id.split('.').next().and_then(|number| number.parse().ok()).expect("a session")
}

fn heartbeat(registered: &Registered) -> Call {
    let path = format!("{}/heartbeat", instance(&registered.app, &registered.id));
    Call::put(path).query("incarnation", registered.incarnation)
}

/// The shards that a worker works on, with their fencing tokens.
#[derive(Default)]
struct Work {
    held: Mutex<BTreeMap<String, u64>>,
}

#[async_trait]
impl ShardWork for Work {
    fn start(&self, shard: &ShardToken) {
        self.held.lock().insert(shard.shard.clone(), shard.fencing_token.0);
    }

    async fn stop(&self, shard: &ShardToken) {
        sleep(any_ms(0..=STOPS_WITHIN_MS)).await;
        self.held.lock().remove(&shard.shard);
    }
}
