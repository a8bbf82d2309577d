//! Simulated processes that use the Rust client to process shards, or to do work while holding a
//! lock. The test fails as soon as two processes use the same shard or lock at the same time
//! (invariants S11 and S16 in ARCHITECTURE.md).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use roster_client::{
    Client, LockSettings, Registration, SessionSettings, ShardToken, ShardWork, ShardWorkerSettings,
};
use simulator::network::{Impairment, impair};
use simulator::{Exit, Host, Process};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::client_in_order;
use crate::cluster::{Cluster, READY_WITHIN};
use crate::wait::until;

/// TTL of a worker's registration or session.
pub const TTL: Duration = Duration::from_secs(2);

/// Interval between two units of work.
const WORK_EVERY: Duration = Duration::from_millis(20);

/// Number of units of work after which a holder releases its lock.
const PIECES_PER_HOLD: usize = 4;

/// The host of the first worker. Each further worker gets the next host.
const FIRST_HOST: Host = 100;

/// A period during which a process holds a shard or a lock and does work with it.
#[derive(Debug, Default)]
struct Hold {
    object: String,
    fencing_token: u64,
    host: Host,
    has_ended: bool,
    /// Whether the process is dead or frozen, so that another process may take over.
    is_excused: bool,
    /// Whether the process may keep working after another process has taken over.
    may_overlap: bool,
    pieces: usize,
}

/// All periods in which a worker held a shard or lock during a test, ordered by start time.
type Holds = Arc<Mutex<Vec<Hold>>>;

/// Starts worker processes and records their work.
#[derive(Clone)]
pub struct Workers {
    /// Endpoint lists for the workers. Each lists all nodes, starting with a different one.
    endpoints: Vec<String>,
    started: u64,
    holds: Holds,
}

impl Workers {
    pub fn of(cluster: &Cluster) -> Self {
        let endpoints = (0..cluster.ids().len()).map(|first| cluster.endpoints(first)).collect();
        Self { endpoints, started: 0, holds: Holds::default() }
    }

    /// Starts a worker of a shard set, which registers as the instance `app/id`.
    pub fn start_on_shards(&mut self, set: &str, app: &str, id: &str, zone: &str) -> Worker {
        let ip = "192.0.2.1".into();
        let zone = zone.into();
        let registration = Registration { ip, port: 1, zone, ttl: Some(TTL), ..Default::default() };
        let settings =
            ShardWorkerSettings { set: set.into(), app: app.into(), id: id.into(), registration };
        self.start(move |client, work, stop| work_on_shards(client, work, stop, settings.clone()))
    }

    /// Starts a process that acquires and releases a lock in a loop.
    pub fn start_on_lock(&mut self, lock: &'static str) -> Worker {
        self.start(move |client, work, _| work_under_lock(client, work, lock))
    }

    fn start<F: Future<Output = Exit> + 'static>(
        &mut self,
        main: impl Fn(Client, Work, CancellationToken) -> F + 'static,
    ) -> Worker {
        let endpoints = self.endpoints[self.started as usize % self.endpoints.len()].clone();
        let work = Work { host: FIRST_HOST + self.started, holds: self.holds.clone() };
        self.started += 1;
        let stop = CancellationToken::new();
        let main = {
            let work = work.clone();
            let stop = stop.clone();
            move || main(client_in_order(&endpoints), work.clone(), stop.clone())
        };
        let process = simulator::spawn(work.host, &format!("worker {}", work.host), main);
        Worker { process, work, stop }
    }

    /// Returns the fencing tokens under which a shard or lock has been held so far, oldest first.
    pub fn fencing_tokens(&self, object: &str) -> Vec<u64> {
        let holds = self.holds.lock();
        holds.iter().filter(|hold| hold.object == object).map(|hold| hold.fencing_token).collect()
    }

    /// Returns the total units of work done by all workers.
    pub fn pieces(&self) -> usize {
        self.holds.lock().iter().map(|hold| hold.pieces).sum()
    }
}

/// A handle to one worker process.
pub struct Worker {
    process: Process,
    work: Work,
    stop: CancellationToken,
}

impl Worker {
    /// Returns the shards or the lock that the worker is currently working on, with their fencing
    /// tokens.
    pub fn held(&self) -> BTreeMap<String, u64> {
        self.work.held()
    }

    /// Allows the worker to keep working on its current shards or lock after other workers take
    /// them over.
    pub fn allow_overlap(&self) {
        self.work.for_each_hold(|hold| {
            hold.is_excused = true;
            hold.may_overlap = true;
        });
    }

    pub fn kill(&self) {
        self.work.for_each_hold(|hold| hold.is_excused = true);
        self.process.kill();
    }

    /// Freezes the worker until the future `others_take_over` completes. Then resumes the worker,
    /// and waits until it has stopped work on everything it held. The worker is cut off from the
    /// network throughout, so it can only tell from its own clock that it must stop.
    pub async fn freeze_while(&self, others_take_over: impl Future<Output = ()>) {
        let host = self.work.host;
        let _cut = impair(Impairment::Cut, move |from, to| from == host || to == host);
        self.work.for_each_hold(|hold| hold.is_excused = true);
        self.process.pause();
        others_take_over.await;
        let former = self.held();
        self.process.resume();
        until("the resumed worker has stopped its former work", TTL, async || {
            let mut left = self.held();
            left.retain(|object, token| former.get(object) == Some(token));
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
    }

    /// Asks a worker of a shard set to stop and deregister, and waits until it has exited.
    pub async fn leave(self) {
        self.stop.cancel();
        until("it exits", READY_WITHIN, async || self.process.exit_code().ok_or("it runs")).await;
        assert_eq!(self.held(), BTreeMap::new(), "the worker left without stopping its work");
    }
}

/// Records which locks or shards a worker process holds, and checks for conflicts with earlier
/// holders.
#[derive(Clone)]
struct Work {
    host: Host,
    holds: Holds,
}

impl Work {
    fn begin(&self, object: &str, fencing_token: u64) {
        let host = self.host;
        let mut holds = self.holds.lock();
        for earlier in holds.iter().filter(|hold| hold.object == object) {
            let is_over = earlier.has_ended || earlier.is_excused;
            let is_older = earlier.fencing_token < fencing_token
                || (earlier.fencing_token, earlier.host) == (fencing_token, host);
            assert!(is_over && is_older, "{host} got token {fencing_token} despite {earlier:?}");
        }
        let object = object.into();
        holds.push(Hold { object, fencing_token, host, ..Hold::default() });
    }

    /// Does one unit of work on each shard or lock that this process holds. Panics if one of them
    /// already has a newer holder, unless the two holders are allowed to overlap. This imitates a
    /// store that enforces fencing tokens.
    fn do_piece(&self) {
        let mut holds = self.holds.lock();
        for at in 0..holds.len() {
            let [hold, later @ ..] = &mut holds[at..] else { break };
            if hold.host == self.host && !hold.has_ended {
                let newer = later.iter().find(|it| it.object == hold.object);
                assert!(newer.is_none() || hold.may_overlap, "{hold:?} continues after {newer:?}");
                hold.pieces += 1;
            }
        }
    }

    fn end(&self, object: &str) {
        self.for_each_hold(|hold| hold.has_ended = hold.object == object);
    }

    /// Applies `change` to the record of each shard or lock that the process currently holds.
    fn for_each_hold(&self, change: impl FnMut(&mut Hold)) {
        let mut holds = self.holds.lock();
        holds.iter_mut().filter(|hold| hold.host == self.host && !hold.has_ended).for_each(change);
    }

    fn held(&self) -> BTreeMap<String, u64> {
        let holds = self.holds.lock();
        let active = holds.iter().filter(|hold| hold.host == self.host && !hold.has_ended);
        active.map(|hold| (hold.object.clone(), hold.fencing_token)).collect()
    }
}

#[async_trait]
impl ShardWork for Work {
    fn start(&self, shard: &ShardToken) {
        self.begin(&shard.shard, shard.fencing_token.0);
    }

    async fn stop(&self, shard: &ShardToken) {
        self.end(&shard.shard);
    }
}

async fn work_on_shards(
    client: Client,
    work: Work,
    stop: CancellationToken,
    settings: ShardWorkerSettings,
) -> Exit {
    let worker = client.work_on_shards(settings, Arc::new(work.clone())).await.expect("registered");
    while !stop.is_cancelled() {
        if worker.is_safe() {
            work.do_piece();
        }
        sleep(WORK_EVERY).await;
    }
    worker.leave().await.expect("it leaves");
    Exit::Code(0)
}

async fn work_under_lock(client: Client, work: Work, lock: &str) -> Exit {
    let session =
        SessionSettings { name: work.host.to_string(), ttl: Some(TTL), ..Default::default() };
    let settings = LockSettings { session, wait: READY_WITHIN, ..LockSettings::default() };
    loop {
        // Any call may fail during faults.
        let Ok(mut held) = client.lock(lock, &settings).await else { continue };
        work.begin(lock, held.fencing_token().0);
        for _ in 0..PIECES_PER_HOLD {
            if held.lease().is_safe() {
                work.do_piece();
            }
            if timeout(WORK_EVERY, held.lost()).await.is_ok() {
                break;
            }
        }
        work.end(lock);
        drop(held.release().await);
    }
}
