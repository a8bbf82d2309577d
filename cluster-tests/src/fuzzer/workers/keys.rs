//! Simulates the requests to the workers of a set that routes keys, to test invariants S20, S29 and
//! L13. Callers use the Rust client's router, and workers its guard. The requests themselves travel
//! in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use roster_client::{AdmitError, AttemptError, KeyGuard, KeyRouter, Owner, Permit, ShardToken};
use serde_json::json;
use simulator::{Exit, Host, Process, log, now};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::{FAULTY, HOSTS, Work, Workers};
use crate::client::instance;
use crate::fuzzer::clients::STEADY_HOST;
use crate::fuzzer::{Fuzzer, any, any_ms, one_in};

/// The hosts with a router. The first is never cut off from the nodes, and the second is whenever
/// its worker is.
const ROUTER_HOSTS: [Host; 2] = [STEADY_HOST, HOSTS[0]];

/// The keys are `0` to `KEYS - 1`.
const KEYS: usize = 48;
const CALLERS_PER_ROUTER: usize = 4;

/// Timeout for a response. It is shorter than the 5 s for which a call delays a drain.
const RESPONSE_WITHIN: Duration = Duration::from_secs(4);

/// The longest time for which a response is on its way, in milliseconds.
const RESPONSE_MS_MAX: u64 = 500;

/// The state that callers and workers share.
#[derive(Default)]
pub(super) struct Keys {
    /// The inbox of the latest process of each worker, by its id.
    inboxes: RefCell<BTreeMap<String, UnboundedSender<Request>>>,
    /// The incarnations of the workers whose drain is complete, each with the time of that.
    drained: RefCell<BTreeMap<u64, Duration>>,
    /// The keys whose owner a router still has to reach, each with the router's host. The values are
    /// the errors of the latest calls.
    unreached: RefCell<BTreeMap<(Host, usize), String>>,
    /// The processes of the routers.
    routers: RefCell<Vec<Process>>,
}

struct Request {
    key: usize,
    /// Receives the shard of an admitted request when it has ended, or `None` for a rejection.
    response: UnboundedSender<Option<ShardToken>>,
}

/// The shards of one process between `start` and `stop`, each with its number of admitted requests.
#[derive(Default)]
pub(super) struct Admissions(BTreeMap<ShardToken, usize>);

impl Admissions {
    pub fn start(&mut self, shard: &ShardToken) {
        self.0.insert(shard.clone(), 0);
    }

    pub fn stop(&mut self, shard: &ShardToken) {
        let requests = self.0.remove(shard).unwrap_or(0);
        assert!(requests == 0, "S29: {shard:?} is stopped while {requests} requests are running");
    }

    fn requests(&mut self, shard: &ShardToken) -> &mut usize {
        let requests = self.0.get_mut(shard);
        requests.unwrap_or_else(|| panic!("S29: a request is admitted, but {shard:?} does not run"))
    }
}

impl Fuzzer {
    /// Checks that each router reaches the owner of every key (invariant L13). Then drains a worker,
    /// and ends the routers.
    pub(super) async fn check_routers(&mut self, workers: &Workers) {
        let routers = workers.keys.routers.take();
        if routers.is_empty() {
            return;
        }
        let unreached = &workers.keys.unreached;
        for host in ROUTER_HOSTS {
            let keys = (0..KEYS).map(|key| ((host, key), "no call has ended".into()));
            unreached.borrow_mut().extend(keys);
        }
        self.until("L13: a router has to reach the owner of every key", async |_| match unreached
            .borrow()
            .first_key_value()
        {
            Some(((host, key), why)) => Err(format!("router {host}, key {key}: {why}")),
            None => Ok(()),
        })
        .await;
        if self.broken.is_empty() {
            self.drain_owner(workers).await;
        }
        routers.into_iter().for_each(Process::kill);
    }

    /// Drains a worker that has shards while the routers call it (invariant S20). During the faults,
    /// few drains complete. This one need not either, because the other workers may have no room.
    async fn drain_owner(&mut self, workers: &Workers) {
        let (_, host) = *fastrand::choice(workers.worked.borrow().values()).expect("shards run");
        let path = format!("{}/health?wait=3s", instance(FAULTY, &host.to_string()));
        let client = self.client().with_timeout(Duration::from_secs(5));
        let draining = json!({"status": "draining"});
        let Ok(response) = client.at(self.any_member()).put(&path, &draining).await else { return };
        let changed = response.json();
        log(format!("the drain of worker {host}: {}", changed["drain"]));
        if changed["drain"]["complete"] == true {
            workers.record_drain(changed["incarnation"].as_u64().expect("an incarnation"));
            self.pass(Duration::from_millis(RESPONSE_MS_MAX)).await;
        }
    }
}

impl Workers {
    pub(super) fn start_routers(self: &Rc<Self>) {
        for host in ROUTER_HOSTS {
            let name = format!("router {host}");
            let workers = self.clone();
            let process = simulator::spawn(host, &name.clone(), move || {
                workers.probe.apart(&name, workers.clone().route(host))
            });
            self.keys.routers.borrow_mut().push(process);
        }
    }

    /// The main function of a router's process.
    async fn route(self: Rc<Self>, host: Host) -> Exit {
        let router = loop {
            match self.client().route_keys(FAULTY).await {
                Ok(router) => break router,
                Err(_) => sleep(Duration::from_secs(1)).await,
            }
        };
        join_all((0..CALLERS_PER_ROUTER).map(|first| self.keep_calling(&router, host, first)))
            .await;
        Exit::Code(0)
    }

    /// Calls the owners of a share of the keys in turn. Never returns.
    async fn keep_calling(&self, router: &KeyRouter, host: Host, first_key: usize) {
        for key in (first_key..KEYS).step_by(CALLERS_PER_ROUTER).cycle() {
            sleep(any_ms(0..=200)).await;
            if self.has_faults() && one_in(4) {
                // A guard must also hold against a caller with a wrong table.
                drop(self.send(&any(HOSTS).to_string(), fastrand::usize(..KEYS)).await);
            }
            let attempt = |owner| self.attempt(host, owner, key);
            let result = router.call(key.to_string(), any_ms(0..=3_000), attempt).await;
            let mut unreached = self.keys.unreached.borrow_mut();
            match result {
                Ok(()) => drop(unreached.remove(&(host, key))),
                Err(error) => {
                    unreached.entry((host, key)).and_modify(|why| *why = error.to_string());
                }
            }
        }
    }

    async fn attempt(
        &self,
        host: Host,
        owner: Owner,
        key: usize,
    ) -> Result<(), AttemptError<&str>> {
        let response = self.send(&owner.id, key).await;
        // The response is on its way.
        sleep(any_ms(0..=any([10, RESPONSE_MS_MAX]))).await;
        if let Some(since) = self.keys.drained.borrow().get(&owner.incarnation.0) {
            assert!(
                host != STEADY_HOST,
                "S20: router {host} calls worker {}, whose drain has been complete since {since:?}",
                owner.id
            );
        }
        let admitted = response?.shard;
        let routed = owner.shard().to_string();
        assert!(admitted == routed, "S29: key {key} is routed to {routed}, but runs in {admitted}");
        Ok(())
    }

    /// Sends a request to a worker, and returns the shard in which it has run.
    async fn send(&self, worker: &str, key: usize) -> Result<ShardToken, AttemptError<&str>> {
        // The caller keeps a sender, so that the destructors of a killed worker, whose order is not
        // deterministic, wake nobody.
        let (sender, mut responses) = unbounded_channel();
        let request = Request { key, response: sender.clone() };
        if !self.keys.inboxes.borrow().get(worker).is_some_and(|it| it.send(request).is_ok()) {
            return Err(AttemptError::Unreachable("its process does not run".into()));
        }
        match timeout(RESPONSE_WITHIN, responses.recv()).await {
            Ok(Some(response)) => response.ok_or(AttemptError::NotOwner),
            Ok(None) | Err(_) => Err(AttemptError::Failed("the owner did not respond")),
        }
    }

    /// Records that a worker's drain is complete, unless reduced limits cause an exception of
    /// invariant S20. The first router must be able to reach a majority.
    pub(super) fn record_drain(&self, incarnation: u64) {
        if !self.probe.starves_clients() {
            self.keys.drained.borrow_mut().insert(incarnation, now());
        }
    }

    /// Serves requests in a worker's process until it exits, also while the worker leaves.
    pub(super) fn serve(self: &Rc<Self>, host: Host, guard: KeyGuard, work: Arc<Work>) {
        let (sender, mut inbox) = unbounded_channel();
        self.keys.inboxes.borrow_mut().insert(host.to_string(), sender);
        let workers = self.clone();
        let name = format!("the requests of {}", work.who);
        spawn_local(self.probe.apart(&name, async move {
            let requests = stream::poll_fn(|context| inbox.poll_recv(context));
            let handle = |request| workers.handle(request, &guard, &work);
            requests.for_each_concurrent(None, handle).await;
        }));
    }

    async fn handle(&self, Request { key, response }: Request, guard: &KeyGuard, work: &Work) {
        let permit = match guard.admit(key.to_string()).await {
            Ok(permit) => permit,
            Err(AdmitError::NotOwner { .. }) => return drop(response.send(None)),
            Err(error) => panic!("L13: {error}"),
        };
        assert!(permit.is_safe(), "S29: {} admits a request after its lease", work.who);
        *work.admissions.lock().requests(permit.shard()) += 1;
        self.write(key, &permit, work);
        if work.has_fault_once_in(20) {
            // A long request, which ends only some time after its shard begins to wait for it.
            let _ = timeout(any_ms(0..=10_000), permit.stopping()).await;
            sleep(any_ms(0..=1_000)).await;
        }
        sleep(any_ms(0..=any([0, 10, 100]))).await;
        // A request that outlasts the lease is an exception of S29.
        if permit.is_safe() {
            self.write(key, &permit, work);
        }
        *work.admissions.lock().requests(permit.shard()) -= 1;
        drop(response.send(Some(permit.shard().clone())));
    }

    /// Writes a key and its shard to the store that checks fencing tokens.
    fn write(&self, key: usize, permit: &Permit, work: &Work) {
        let ShardToken { shard, fencing_token } = permit.shard();
        if self.is_exclusive() {
            for object in [format!("{FAULTY} {shard}"), format!("{FAULTY} key {key}")] {
                self.checker.work("S29", &object, fencing_token.0, &work.who);
            }
        }
    }
}
