//! The fuzzer. One seed decides a simulated cluster, its clients, and what happens to them.
//!
//! The **safety phase** is a series of rounds. In each, a few `faults` begin, the `operator` may
//! change the cluster, and then the faults end. Meanwhile the `clients` work through the Rust client
//! library, and tell the `checker` all that they see. The **liveness phase** follows without faults.
//!
//! A failure's message begins with the name of the invariant in ARCHITECTURE.md.

mod checker;
mod clients;
mod faults;
mod liveness;
mod operator;
mod setup;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join_all;
use roster_wire::cluster::{ClusterView, Role};
use serde_json::json;
use simulator::{Run, log, now};
use tokio::time::sleep;

use crate::client::{CallResult, Client};
use crate::cluster::Cluster;
use crate::history::History;
use checker::Checker;
use clients::Clients;
use faults::Faults;
use setup::Setup;

/// The last round of faults begins before this time.
const SAFETY_PHASE: Duration = Duration::from_secs(30);

/// Time limit for all that has to happen when there are no faults.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);

/// Interval at which ended nodes are noticed, and conditions are probed.
const TICK: Duration = Duration::from_millis(100);

/// Time limit of the fuzzer's own requests, which no fault of the network affects.
const ASKS_FOR: Duration = Duration::from_secs(1);

/// Runs one seed.
pub fn run(seed: u64) -> Run {
    simulator::run(seed, || async { Fuzzer::start().await.run().await })
}

/// Describes the failure of a run, if it has failed.
pub fn report(seed: u64, run: &Run) -> Option<String> {
    run.report(&format!("cargo xtask fuzz {seed}"))
}

struct Fuzzer {
    setup: Setup,
    cluster: Cluster,
    /// The nodes that should run, with the further arguments for their next start.
    members: BTreeMap<u64, Vec<String>>,
    /// The nodes whose removal was asked for.
    leaving: BTreeSet<u64>,
    /// The node that was last seen leading.
    leader: u64,
    /// `None` while there are no faults.
    faults: Option<Faults>,
    clients: Clients,
    checker: Checker,
    states: History,
}

impl Fuzzer {
    async fn start() -> Self {
        let (setup, checker) = (Setup::draw(), Checker::default());
        log(format!("{setup:?}"));
        let mut fuzzer = Self {
            cluster: setup.plan(setup.first_nodes).prepare(),
            members: (1..=setup.first_nodes).map(|id| (id, Vec::new())).collect(),
            leaving: BTreeSet::new(),
            leader: 1,
            faults: None,
            clients: Clients::new(&setup, &checker),
            checker,
            states: History::new(),
            setup,
        };
        fuzzer.grow().await;
        fuzzer.put("/v1/apps/brief", json!({"self_preservation": false})).await;
        for app in ["pay", "workers", "ring"] {
            fuzzer.put(&format!("/v1/apps/{app}"), json!({})).await;
        }
        fuzzer.put("/v1/apps/ring/ring", json!({})).await;
        fuzzer.put("/v1/shard-sets/poll", json!({"workers": "workers", "apps": ["pay"]})).await;
        fuzzer.install_token().await;
        fuzzer.clients.start_missing(fuzzer.members.keys());
        fuzzer.clients.start_auditor();
        fuzzer
    }

    async fn run(mut self) {
        let safety_ends = now() + SAFETY_PHASE;
        while now() < safety_ends {
            self.pass(any_ms(0..=1_500)).await;
            self.round().await;
        }
        self.check_liveness().await;
        self.checker.check_logs(&self.cluster, self.setup.election_timeout);
        self.checker.check_history();
    }

    async fn round(&mut self) {
        let operation = self.prepare_operation().await;
        self.faults = Some(Faults::default());
        let count = fastrand::usize(1..=4);
        let operates_at = fastrand::usize(..count);
        let mut operated = None;
        for fault in 0..count {
            if let Some(operation) = operation.as_ref().filter(|_| fault == operates_at) {
                operated = self.begin_operation(operation);
                self.pass(any_ms(0..=any([0, 10, 100]))).await;
            }
            self.begin_fault(operated).await;
            self.pass(any_short_time()).await;
        }
        self.pass(any_ms(0..=4_000)).await;
        self.end_faults().await;
        match operation {
            Some(operation) if operation.needs_all_nodes() => self.end_operation(operation).await,
            _ if fastrand::bool() => self.check_election().await,
            _ => {}
        }
    }

    fn client(&self) -> Client {
        self.cluster.client().with_timeout(ASKS_FOR)
    }

    fn any_member(&self) -> u64 {
        *fastrand::choice(self.members.keys()).expect("a member")
    }

    /// Returns any member, but more often the leader or the oldest one, which are special.
    fn favourite_member(&self) -> u64 {
        let oldest = *self.members.keys().next().expect("a member");
        let leader = Some(self.leader).filter(|id| self.members.contains_key(id));
        any([leader.unwrap_or(oldest), oldest, self.any_member()])
    }

    /// Lets time pass, and watches the nodes meanwhile.
    async fn pass(&mut self, span: Duration) {
        let end = now() + span;
        while let Some(left) = end.checked_sub(now()).filter(|left| !left.is_zero()) {
            sleep(left.min(TICK)).await;
            self.supervise();
        }
    }

    /// Waits for something that has to happen without faults. `what` begins with the invariant.
    async fn until<T, E: Display>(
        &mut self,
        what: &str,
        mut probe: impl AsyncFnMut(&Self) -> Result<T, E>,
    ) -> T {
        let end = now() + RECOVERS_WITHIN;
        loop {
            self.supervise();
            match probe(self).await {
                Ok(found) => return found,
                Err(why) => assert!(now() < end, "{what} within {RECOVERS_WITHIN:?}, but: {why}"),
            }
            sleep(TICK).await;
        }
    }

    /// Sends a PUT until it succeeds.
    async fn put(&mut self, path: &str, body: serde_json::Value) {
        let put = async |it: &Self| it.client().at(it.any_member()).put(path, &body).await;
        self.until(&format!("L5: PUT {path} has to succeed"), put).await;
    }

    /// Acts as a service manager: notices nodes that have ended, and starts them again unless a
    /// fault keeps them down.
    fn supervise(&mut self) {
        for id in self.cluster.ids() {
            let Some(status) = self.cluster.ended(id) else { continue };
            let output = self.cluster.last_log(id);
            let why = output.lines().last().unwrap_or_default();
            match status.code() {
                Some(0) => {}
                Some(1) if self.cluster.disk(id).has_failed() => {}
                // A node with a damaged log needs a leader to heal itself.
                Some(1) if why.contains("takes no part with this disk") => {}
                Some(2) if self.leaving.contains(&id) => drop(self.members.remove(&id)),
                _ => panic!("L5: node {id} has stopped with {status}: {why}"),
            }
        }
        for (id, arguments) in self.members.iter().filter(|_| self.faults.is_none()) {
            if !self.cluster.runs(*id) {
                self.cluster.start(*id, &Vec::from_iter(arguments.iter().map(String::as_str)));
            }
        }
    }

    /// Asks the nodes that answer at once for their role, their state hash and a stale list.
    async fn survey(&mut self) {
        let client = self.client().with_timeout(Duration::from_millis(10));
        let ask = async |id: &u64| {
            let at = client.at(*id);
            (*id, tokio::join!(at.node(), at.get("/v1/apps/pay/instances?consistency=stale")))
        };
        let mut term = 0;
        for (id, (status, list)) in join_all(self.members.keys().map(ask)).await {
            if let Ok(list) = list {
                assert_eq!(list.consistency.as_deref(), Some("stale"), "S3: node {id}: {list:?}");
                self.checker.listed(id, &list.json());
            }
            let Some(status) = status.ok().filter(|status| status.applied > 0) else { continue };
            self.states.saw_state(&status);
            if status.role == Role::Leader && status.term > term {
                (self.leader, term) = (id, status.term);
            }
        }
    }

    /// Waits until all members answer linearizable reads, and as many of them vote as should.
    async fn settle(&mut self) {
        self.until("L5: all nodes have to work", async |it: &Self| {
            let client = it.client();
            let describe =
                |id: u64, answer: CallResult| answer.map_err(|e| format!("node {id}: {e}"));
            for &id in it.members.keys() {
                describe(id, client.at(id).get("/v1/apps?limit=1").await)?;
                let view: ClusterView =
                    describe(id, client.at(id).get("/v1/cluster").await)?.parse();
                let ids = view.nodes.iter().filter_map(|node| node.id.parse::<u64>().ok());
                let voters =
                    Vec::from_iter(view.nodes.iter().filter(|it| it.votes).map(|it| &it.id));
                // The leader adds no voter that would make their number even.
                let enough = view.voters.min((view.nodes.len() - 1) | 1)..=view.voters;
                if !ids.clone().eq(it.members.keys().copied()) || !enough.contains(&voters.len()) {
                    let ids = Vec::from_iter(ids);
                    return Err(format!("node {id} says that {voters:?} of {ids:?} vote"));
                }
            }
            Ok(())
        })
        .await;
        self.members.values_mut().for_each(Vec::clear);
    }
}

fn any_ms(range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(fastrand::u64(range))
}

/// Returns a time in which a message, an election or a timeout takes its course.
fn any_short_time() -> Duration {
    any_ms(0..=any([10, 100, 1_000]))
}

fn any<T, const COUNT: usize>(choices: [T; COUNT]) -> T {
    fastrand::choice(choices).expect("a choice")
}

fn one_in(count: u32) -> bool {
    fastrand::u32(..count) == 0
}
