//! The clients: a few processes on hosts of their own, each of which does all the jobs of a run
//! through the Rust client library.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use parking_lot::Mutex;
use roster_client::{
    AcquiredLock, Answer, Call, Client, Code, Error, HeldLock, Item, LockSettings, OpenedSession,
    Options, Outcome, Registered, Registration, Revision, SessionSettings, ShardToken, ShardWork,
    ShardWorkerSettings, Status, Token, WatchRequest, new_idempotency_key,
};
use serde_json::{Value, json};
use simulator::clocks::true_time;
use simulator::{Exit, Host, MAIN_HOST, Process, log, now};
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::checker::Checker;
use super::setup::Setup;
use super::{any, any_ms, one_in};
use crate::client::instance;
use crate::simulation::addresses;
use crate::watch::{Interest, Listener, Write};

pub const HOSTS: [Host; 3] = [101, 102, 103];

/// The TTL of workers and of the holders of locks.
const TTL: Duration = Duration::from_secs(2);

/// The interval at which a holder uses what it holds.
const WORK_EVERY: Duration = Duration::from_millis(25);

/// The longest time that work takes to stop, which must be less than a fifth of the TTL.
const STOPS_WITHIN_MS: u64 = 300;

/// The time after which a call to a single node is given up.
const PATIENCE: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug)]
enum Job {
    KeepAlive,
    FallSilent,
    Write,
    Watch,
    Lock,
    Lead,
    /// One of two sessions that compete for a lock, and give up on slow nodes.
    LockImpatiently(#[expect(dead_code, reason = "it tells the two apart by name")] u8),
    WorkOnShards,
    JoinRing,
}

pub struct Clients {
    /// Each run leaves some jobs out, so that the others also meet a quiet cluster.
    jobs: Vec<Job>,
    token_file: Option<PathBuf>,
    checker: Checker,
    processes: BTreeMap<Host, Process>,
    starts: usize,
    auditor: Option<AbortHandle>,
}

impl Clients {
    pub fn new(setup: &Setup, checker: &Checker) -> Self {
        let groups: [&[Job]; 7] = [
            &[Job::FallSilent],
            &[Job::Write],
            &[Job::Watch],
            &[Job::Lock, Job::Lead],
            &[Job::LockImpatiently(0), Job::LockImpatiently(1)],
            &[Job::WorkOnShards],
            &[Job::JoinRing],
        ];
        let drawn = groups.into_iter().filter(|_| !one_in(4)).flatten().copied();
        let jobs = drawn.chain([Job::KeepAlive]).collect();
        log(format!("{jobs:?}"));
        let (token_file, checker) = (setup.token_file(), checker.clone());
        Self { jobs, token_file, checker, processes: BTreeMap::new(), starts: 0, auditor: None }
    }

    /// Resumes the paused processes, and starts the missing ones with the addresses of these nodes.
    pub fn start_missing<'a>(&mut self, nodes: impl Iterator<Item = &'a u64>) {
        let nodes = Vec::from_iter(nodes.copied());
        for host in HOSTS {
            if let Some(process) = self.processes.get(&host) {
                process.resume();
                continue;
            }
            self.starts += 1;
            let (who, nodes, jobs) =
                (format!("{host}.{}", self.starts), nodes.clone(), self.jobs.clone());
            let (token_file, checker) = (self.token_file.clone(), self.checker.clone());
            let main = move || {
                let program = Program::new(host, &who, &nodes, token_file.clone(), checker.clone());
                program.run(jobs.clone())
            };
            self.processes.insert(host, simulator::spawn(host, &format!("client {host}"), main));
        }
    }

    /// Starts a watch of everything, which no fault of the network affects.
    pub fn start_auditor(&mut self) {
        let nodes = Vec::from_iter(1..=9);
        let program = Program::new(MAIN_HOST, "auditor", &nodes, None, self.checker.clone());
        let auditor = spawn_local(async move {
            loop {
                drop(program.follow(Interest::all(), None).await);
                sleep(WORK_EVERY).await;
            }
        });
        self.auditor.replace(auditor.abort_handle()).inspect(AbortHandle::abort);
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

/// One process.
struct Program {
    host: Host,
    /// Tells this process from all others, also from earlier ones on its host.
    who: String,
    /// Knows all nodes, and fails over.
    cluster: Client,
    /// Each knows one node, and makes one attempt.
    nodes: Vec<Client>,
    checker: Checker,
}

impl Program {
    fn new(
        host: Host,
        who: &str,
        nodes: &[u64],
        token_file: Option<PathBuf>,
        checker: Checker,
    ) -> Self {
        let mut urls: Vec<_> =
            nodes.iter().map(|id| format!("http://{}", addresses(*id)[0])).collect();
        fastrand::shuffle(&mut urls);
        let options = Options {
            token: token_file.map(Token::File),
            idle_timeout: Duration::from_secs(12),
            backoff_max: Duration::from_secs(1),
            ..Options::default()
        };
        let once =
            Options { call_timeout: PATIENCE, retry_timeout: Duration::ZERO, ..options.clone() };
        let nodes =
            urls.iter().map(|url| Client::with(url, once.clone()).expect("a client")).collect();
        let cluster = Client::with(&urls.join(","), options).expect("a client");
        Self { host, who: who.into(), cluster, nodes, checker }
    }

    /// Does each job again and again.
    async fn run(self, jobs: Vec<Job>) -> Exit {
        let program = Arc::new(self);
        let repeat = |job: Job| {
            let program = program.clone();
            spawn_local(async move {
                program.checker.expect_progress(&program.name(job));
                loop {
                    // Any call may fail during faults.
                    drop(program.work(job).await);
                    sleep(any_ms(20..=200)).await;
                }
            })
        };
        join_all(jobs.into_iter().map(repeat)).await;
        Exit::Code(1)
    }

    async fn work(&self, job: Job) -> Result<(), Error> {
        let session = SessionSettings { name: self.who.clone(), ttl: Some(TTL) };
        match job {
            Job::KeepAlive => self.keep_alive().await,
            Job::FallSilent => self.fall_silent().await,
            Job::Write => self.write().await,
            Job::Watch => self.watch().await,
            Job::Lock => {
                let settings = LockSettings { session, wait: 5 * TTL, ..LockSettings::default() };
                self.hold(job, self.cluster.lock("db", &settings).await?).await
            }
            Job::Lead => {
                let elected =
                    self.cluster.lead_unless("boss", &session, &self.who, pending::<Error>());
                self.hold(job, elected.await?).await
            }
            Job::LockImpatiently(_) => self.lock_impatiently(job).await,
            Job::WorkOnShards => self.work_on_shards().await,
            Job::JoinRing => self.join_ring().await,
        }
    }

    fn name(&self, job: Job) -> String {
        format!("{job:?} of client {}", self.host)
    }

    fn progressed(&self, job: Job) {
        self.checker.progressed(&self.name(job));
    }

    fn any_node(&self) -> &Client {
        fastrand::choice(&self.nodes).expect("a node")
    }

    /// Sends a call, and checks the revision of its answer.
    async fn send(&self, client: &Client, call: Call) -> Result<Answer, Error> {
        let known = self.checker.newest();
        let answer = client.send(call.clone()).await?;
        let revision = answer.revision.expect("every answer has a revision").0;
        if revision < known {
            log(format!("{call:?}"));
        }
        self.checker.answered(&self.who, known, revision);
        Ok(answer)
    }

    async fn keep_alive(&self) -> Result<(), Error> {
        let id = format!("kept-{}", self.host);
        let kept = self.cluster.keep_alive("pay", &id, registration(any_ms(1_000..=3_000))).await?;
        loop {
            let left = kept.lease().left();
            match kept.status() {
                Status::Alive(registered) if !left.is_zero() => {
                    self.checker.lives(&registered, true_time(), left);
                    self.progressed(Job::KeepAlive);
                }
                Status::Alive(_) | Status::Unacknowledged { .. } => {}
                Status::Ended(_) => return Ok(()),
            }
            sleep(4 * WORK_EVERY).await;
        }
    }

    /// Sends frequent heartbeats to one node, and none after the first failure. So the last
    /// acknowledged one is often the last that a leader has taken.
    async fn fall_silent(&self) -> Result<(), Error> {
        let (node, ttl) = (self.any_node(), Duration::from_secs(1));
        let (id, sent) = (format!("{}-{}", self.who, now().as_millis()), true_time());
        let registered: Registered =
            self.send(node, registration(ttl).call("brief", &id)?).await?.json()?;
        self.checker.lives(&registered, sent, ttl);
        for _ in 0..fastrand::usize(..100) {
            sleep(any_ms(20..=100)).await;
            let sent = true_time();
            self.send(node, heartbeat(&registered)).await?;
            self.checker.lives(&registered, sent, ttl);
            self.progressed(Job::FallSilent);
        }
        Ok(())
    }

    async fn write(&self) -> Result<(), Error> {
        match fastrand::u8(..8) {
            0..=2 => drop(self.register().await?),
            3 => self.deregister().await?,
            4 => self.write_document().await?,
            5 => self.repeat_with_key().await?,
            _ => {
                let list = Call::get("/v1/apps/pay/instances".into());
                let client = any([&self.cluster, self.any_node()]);
                self.checker.listed(0, &self.send(client, list).await?.json()?);
            }
        }
        self.progressed(Job::Write);
        Ok(())
    }

    /// Registers or updates an instance that all clients write to.
    async fn register(&self) -> Result<Registered, Error> {
        let (id, mark) =
            (format!("shared-{}", fastrand::u8(..8)), format!("{} at {:?}", self.who, now()));
        let mut record = registration(Duration::from_secs(600));
        record.metadata.insert("write".into(), mark.clone());
        record.takeover = one_in(4);
        let answer = self.send(self.any_node(), record.call("pay", &id)?).await;
        if answer.as_ref().is_err_and(|e| e.outcome() == Outcome::Nothing) {
            self.checker.must_not_be_applied(mark, "S1: its error said that it had no effect");
        }
        let registered: Registered = answer?.json()?;
        let revision = registered.revision.0;
        self.checker.acknowledged(Write { app: "pay".into(), id, revision, event: "put" });
        Ok(registered)
    }

    async fn deregister(&self) -> Result<(), Error> {
        let registered = self.register().await?;
        let call = Call::delete(instance("pay", &registered.id))
            .query("incarnation", registered.incarnation);
        let revision = self.send(self.any_node(), call).await?.revision.unwrap_or_default().0;
        let id = registered.id.clone();
        self.checker.acknowledged(Write { app: "pay".into(), id, revision, event: "delete" });
        let late = self.send(self.any_node(), heartbeat(&registered)).await;
        assert!(late.is_err(), "S12: a heartbeat of the ended {registered:?} was accepted");
        Ok(())
    }

    /// Writes a document, and reads it back as soon as any node answers.
    async fn write_document(&self) -> Result<(), Error> {
        let path = format!("/v1/apps/pay/documents/of-{}", self.host);
        let put = Call::put(path.clone()).json(&json!(now().as_millis() as u64))?;
        let written = self.send(&self.cluster, put).await?.revision.unwrap_or_default().0;
        let read = self.send(&self.cluster, Call::get(path)).await?;
        let found = read.json::<Value>()?["revision"].as_u64().expect("a revision");
        assert!(found >= written, "S7: the document of revision {written} is lost: {read:?}");
        Ok(())
    }

    async fn repeat_with_key(&self) -> Result<(), Error> {
        let call = Call::post("/v1/sessions".into()).json(&json!({"ttl": "1s"}))?;
        let call = call.idempotency_key(&new_idempotency_key())?;
        let first: OpenedSession = self.cluster.send(call.clone()).await?.json()?;
        let second: OpenedSession = self.any_node().send(call).await?.json()?;
        let [one, other] = [&first, &second].map(|it| self.checker.generation(it.revision.0));
        assert!(first.session == second.session || one != other, "S13: {first:?}, then {second:?}");
        Ok(())
    }

    /// Watches for a while, from the initial state or from a recent revision.
    async fn watch(&self) -> Result<(), Error> {
        let interest = any([Interest::all(), Interest::app("pay")]);
        let recent = self.checker.newest().checked_sub(fastrand::u64(1..=any([5, 200])));
        let following = self.follow(interest, recent.filter(|_| !one_in(4)));
        timeout(any_ms(100..=8_000), following).await.unwrap_or(Ok(()))
    }

    async fn follow(&self, interest: Interest, from: Option<u64>) -> Result<(), Error> {
        let apps = interest.apps.iter().cloned().collect();
        let request =
            WatchRequest { apps, from: from.map(Revision), restart: true, ..Default::default() };
        let number = self.checker.add_watch(Listener::new(&self.who, interest, from));
        let mut watch = self.cluster.watch(request);
        loop {
            let item = watch.next().await?;
            self.checker.watched(number, &item);
            if matches!(item, Item::Changed(_) | Item::InitialStateEnd { .. }) {
                self.progressed(Job::Watch);
            }
        }
    }

    async fn hold(&self, job: Job, mut held: HeldLock) -> Result<(), Error> {
        let (end, object) = (now() + any_ms(0..=1_500), format!("{job:?}"));
        while now() < end && held.lease().is_safe() {
            self.checker.work("S16", &object, held.fencing_token().0, &self.who);
            self.progressed(job);
            if timeout(WORK_EVERY, held.lost()).await.is_ok() {
                break;
            }
        }
        held.release().await
    }

    /// The session outlasts the run, so a hold must end only with its release.
    async fn lock_impatiently(&self, job: Job) -> Result<(), Error> {
        let settings =
            SessionSettings { name: self.who.clone(), ttl: Some(Duration::from_secs(3_600)) };
        let opened = self.cluster.open_session(&settings).await?;
        let (who, generation) = (self.name(job), self.checker.generation(opened.revision.0));
        // A restored cluster does not wait for so long a lease.
        let lock = format!("of-{}-{generation}", self.who);
        let post = |action, body| Call::post(format!("/v1/locks/{lock}/{action}")).json(&body);
        loop {
            let acquire = post("acquire", json!({"session": opened.session, "wait": "1m"}))?;
            let token = match self.any_node().send(acquire).await {
                Ok(answer) => answer.json::<AcquiredLock>()?.fencing_token.0,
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
                if let Error::Refused(problem) = e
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
        let (work, id) = (Arc::new(Work::default()), self.host.to_string());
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

    /// Joins a ring and leaves it, so that the watches see its epochs change.
    async fn join_ring(&self) -> Result<(), Error> {
        let member =
            self.cluster.keep_alive("ring", &self.host.to_string(), registration(TTL)).await?;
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
