//! The cluster fuzzer. A single seed determines a simulated cluster, its clients, and the faults
//! that hit them.
//!
//! A run may start with a calm period, which has no faults. The **safety phase** is a series of
//! rounds. In each round, the fuzzer injects a few faults (`faults`), may perform an operator
//! action (`operator`), and then removes the faults. The workloads in the `clients`, `agents`,
//! `edge` and `workers` modules keep running throughout. The checker (`checker`) verifies everything
//! that they see against the invariants and a reference model (`model`). It does the same for the
//! internal events that the nodes report (`probe`). The **liveness phase** follows, without faults.
//!
//! A failure message starts with the name of the violated invariant in ARCHITECTURE.md.

mod agents;
mod checker;
mod clients;
mod edge;
mod faults;
mod gray_failures;
mod liveness;
mod model;
mod operator;
mod probe;
pub mod rare_marks;
mod setup;
mod shrink;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use roster_probes::simulation::Mark;
use roster_wire::cluster::{ClusterView, Role};
use serde_json::json;
use simulator::{Run, log, now};
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

use crate::client::{CallResult, Client};
use crate::cluster::Cluster;
use agents::Agents;
use checker::Checker;
use clients::Clients;
use edge::Edge;
use faults::{DrawFault, Faults};
use operator::Action;
use probe::Probe;
use setup::{Setup, Shape};
pub use shrink::shrink;
use workers::Workers;

/// The number of rounds in the safety phase. A run with [`Shape::Crowd`] has half as many.
const ROUNDS: usize = 6;

/// The range of durations for the occasional long round of fault injection, in milliseconds. These
/// faults last longer than the session TTL of the well-behaved test client (see `clients::steady`).
/// They also last longer than the lease of a subscriber (a client that watches an app).
const LONG_ROUND_MS: RangeInclusive<u64> = 9_000..=20_000;

/// Timeout for any condition that must be reached once the faults have ended.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);

/// The timeout to use instead of [`RECOVERS_WITHIN`] if a node has a permanent fault. It is longer
/// because the leader may stop counting down session TTLs for up to a minute while a node fails to
/// serve heartbeats (rule 5 in ARCHITECTURE.md).
const RECOVERS_BESIDE_BROKEN_WITHIN: Duration = Duration::from_secs(90);

/// How often the fuzzer checks for exited nodes and polls conditions.
const TICK: Duration = Duration::from_millis(100);

/// Timeout for the fuzzer's own requests, which are not affected by network faults.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A fuzzer input: a seed, and the parts of its run to skip.
#[derive(Clone, Debug, Default)]
pub struct Case {
    pub seed: u64,
    pub without: BTreeSet<String>,
}

/// Formats the case as the arguments to `cargo xtask fuzz` that run it.
impl Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let without = Vec::from_iter(self.without.iter().map(String::as_str)).join(",");
        write!(f, "{}{}{without}", self.seed, if without.is_empty() { "" } else { " --without " })
    }
}

pub struct Outcome {
    pub run: Run,
    /// The names of everything that the fuzzer included in this run: its rounds of fault injection,
    /// the faults, the operator actions, the client workloads, and the limits that it lowered.
    pub parts: Vec<String>,
    /// The names of the faults, operations and other parts that the run was told to skip
    /// ([`Case::without`]), but that never came up during the run.
    pub unmet: Vec<String>,
    pub reached: BTreeSet<Mark>,
}

impl Outcome {
    /// Describes the failure, if there is one.
    pub fn report(&self, case: &Case) -> Option<String> {
        self.run.report(&format!("cargo xtask fuzz {case}"))
    }
}

pub fn run(case: &Case) -> Outcome {
    let probe = Probe::new(case.clone());
    let shared = probe.clone();
    let main = || shared.clone().apart("fuzzer", async { Fuzzer::start(shared).await.run().await });
    let mut run = simulator::run(case.seed, main);
    run.failure = run.failure.map(|it| it.replacen("assertion `left == right` failed: ", "", 1));
    Outcome { run, parts: probe.parts(), unmet: probe.unmet(), reached: probe.reached() }
}

struct Fuzzer {
    setup: Setup,
    /// The kinds of faults that this run chooses from.
    kinds_of_faults: Vec<DrawFault>,
    actions: Vec<Action>,
    /// The operator's requests that are still in flight.
    operator_requests: TaskTracker,
    cluster: Cluster,
    /// The nodes that should be running, each with the extra arguments for its next start.
    members: BTreeMap<u64, Vec<String>>,
    /// The nodes whose removal has been requested.
    leaving: BTreeSet<u64>,
    /// The nodes that were rolled back to an earlier release. Such a node may exit if its binary is
    /// too old for the cluster. Other nodes must never exit for that reason.
    gone_back: BTreeSet<u64>,
    /// The nodes that stay broken until the end of the run, with the faults that keep them broken.
    /// They are not in `members`.
    broken: BTreeMap<u64, Faults>,
    /// The most recently observed leader.
    leader: u64,
    /// The active faults of the current round, or `None` between rounds.
    faults: Option<Faults>,
    clients: Clients,
    agents: Agents,
    edge: Option<Rc<Edge>>,
    workers: Option<Rc<Workers>>,
    checker: Checker,
    probe: Probe,
}

impl Fuzzer {
    async fn start(probe: Probe) -> Self {
        let setup = Setup::draw();
        log(format!("{setup:?}"));
        let checker = Checker::new(setup.election_timeout);
        probe.install(&checker, &setup);
        let mut fuzzer = Self {
            kinds_of_faults: swarm(faults::KINDS),
            actions: swarm(Action::ALL),
            operator_requests: TaskTracker::new(),
            cluster: setup.plan(setup.first_nodes).prepare(),
            members: (1..=setup.first_nodes).map(|id| (id, Vec::new())).collect(),
            leaving: BTreeSet::new(),
            gone_back: BTreeSet::new(),
            broken: BTreeMap::new(),
            leader: 1,
            faults: None,
            clients: Clients::new(&setup, &checker, &probe),
            agents: Agents::default(),
            edge: None,
            workers: None,
            checker,
            probe,
            setup,
        };
        fuzzer.create_tokens().await;
        fuzzer.grow().await;
        fuzzer.put("/v1/apps/brief", json!({"self_preservation": false})).await;
        for app in ["pay", "workers", "ring", setup::STEADY] {
            fuzzer.put(&format!("/v1/apps/{app}"), json!({})).await;
        }
        fuzzer.put(&format!("/v1/apps/{}", setup::CALLED), setup::settling()).await;
        fuzzer.put("/v1/apps/ring/ring", json!({})).await;
        fuzzer
            .put("/v1/shard-sets/poll", json!({"workers": "workers", "apps": ["pay", "a"]}))
            .await;
        fuzzer.put("/v1/shard-sets/steady", json!({"workers": setup::STEADY, "shards": 3})).await;
        // Random writes put these apps' instances into every state, so they serve as misbehaving
        // workers.
        for app in ["b", setup::QUIET] {
            fuzzer.put(&format!("/v1/apps/{app}"), json!({"self_preservation": true})).await;
            fuzzer.put(&format!("/v1/apps/{app}/ring"), json!({})).await;
            fuzzer
                .put(&format!("/v1/shard-sets/{app}"), json!({"workers": app, "shards": 4}))
                .await;
        }
        fuzzer.put(&format!("/v1/apps/{}", agents::APP), json!({"self_preservation": false})).await;
        fuzzer.install_token().await;
        if fuzzer.setup.shape == Shape::BrokenMinority {
            fuzzer.break_minority().await;
        }
        fuzzer.supervise();
        fuzzer.clients.start_missing();
        fuzzer.clients.start_auditor();
        if fuzzer.setup.has_agents && fuzzer.probe.has("agents") {
            let nodes = Vec::from_iter(fuzzer.members.keys().chain(fuzzer.broken.keys()).copied());
            fuzzer.agents = Agents::start(&fuzzer.setup, &nodes, &fuzzer.checker, &fuzzer.probe);
        }
        if fuzzer.setup.has_callers && fuzzer.probe.has("edge") {
            let has_far_cluster = fastrand::bool() && fuzzer.probe.has("far");
            fuzzer.start_edge(has_far_cluster).await;
        }
        if fuzzer.setup.has_workers && fuzzer.probe.has("workers") {
            fuzzer.start_workers().await;
        }
        fuzzer
    }

    async fn run(mut self) {
        let is_crowd = self.setup.shape == Shape::Crowd;
        if self.setup.begins_calm && self.probe.has("calm") {
            self.calm_down().await;
            self.checker.set_calm(false);
        }
        for round in 1..=if is_crowd { ROUNDS / 2 } else { ROUNDS } {
            if self.probe.has(&format!("round{round}")) {
                self.round(round, if is_crowd { 1 } else { 4 }).await;
            }
        }
        self.check_liveness().await;
        self.clients.audit_history().await;
        self.checker.check_initial_states(self.probe.starves_clients());
    }

    async fn round(&mut self, round: usize, faults_max: usize) {
        let pauses = Vec::from_iter((0..fastrand::usize(1..=faults_max)).map(|_| any_short_time()));
        let is_long = one_in(if self.setup.has_callers { 6 } else { 20 });
        let after = any_ms(if is_long { LONG_ROUND_MS } else { 0..=4_000 });
        let before = any_ms(0..=1_500);
        let elects = fastrand::bool();
        let operates_at = fastrand::usize(..pauses.len());
        let head_start = any_ms(0..=any([0, 10, 100]));
        self.pass(before).await;
        let has_operation = self.probe.has(&format!("operation{round}"));
        let operation = if has_operation { self.prepare_operation().await } else { None };
        self.faults = Some(Faults::default());
        self.slow_down(round);
        let mut operated = None;
        for (fault, pause) in pauses.into_iter().enumerate() {
            if let Some(operation) = operation.as_ref().filter(|_| fault == operates_at) {
                operated = self.begin_operation(operation);
                self.pass(head_start).await;
            }
            self.survey().await;
            if self.probe.has(&format!("fault{round}.{}", fault + 1)) {
                self.begin_fault(operated).await;
            }
            self.pass(pause).await;
        }
        self.pass(after).await;
        self.end_faults().await;
        match operation {
            Some(operation) if operation.needs_all_nodes() => self.end_operation(operation).await,
            _ if elects && self.broken.is_empty() => self.check_election().await,
            _ => {}
        }
    }

    fn client(&self) -> Client {
        self.cluster.client().with_token(self.setup.operator_token()).with_timeout(REQUEST_TIMEOUT)
    }

    fn any_member(&self) -> u64 {
        *fastrand::choice(self.members.keys()).expect("a member")
    }

    /// Returns a random member, biased towards the leader and the oldest member, which have special
    /// roles.
    fn favourite_member(&self) -> u64 {
        let oldest = *self.members.keys().next().expect("a member");
        let leader = Some(self.leader).filter(|id| self.members.contains_key(id));
        any([leader.unwrap_or(oldest), oldest, self.any_member()])
    }

    /// Sleeps for `span` while supervising the nodes.
    async fn pass(&mut self, span: Duration) {
        let end = now() + span;
        while let Some(left) = end.checked_sub(now()).filter(|left| !left.is_zero()) {
            sleep(left.min(TICK)).await;
            self.supervise();
        }
    }

    /// Polls until a condition holds, and panics on timeout. Use it for conditions that must
    /// eventually hold when no faults are active. The description `what` must start with the
    /// invariant's name.
    async fn until<T, E: Display>(
        &mut self,
        what: &str,
        probe: impl AsyncFnMut(&Self) -> Result<T, E>,
    ) -> T {
        let limit =
            if self.broken.is_empty() { RECOVERS_WITHIN } else { RECOVERS_BESIDE_BROKEN_WITHIN };
        self.until_within(limit, what, probe).await
    }

    /// Like [`Self::until`], with another timeout.
    async fn until_within<T, E: Display>(
        &mut self,
        limit: Duration,
        what: &str,
        mut probe: impl AsyncFnMut(&Self) -> Result<T, E>,
    ) -> T {
        let began = now();
        loop {
            self.supervise();
            match probe(self).await {
                Ok(found) => return found,
                Err(why) => assert!(
                    now() < began + limit,
                    "{what} within {limit:?} since {began:?}, but: {why}"
                ),
            }
            sleep(TICK).await;
        }
    }

    /// Sends a PUT, retrying until it succeeds.
    async fn put(&mut self, path: &str, body: serde_json::Value) {
        let put = async |it: &Self| it.client().at(it.any_member()).put(path, &body).await;
        self.until(&format!("L5: PUT {path} has to succeed"), put).await;
    }

    /// Acts as a service manager: detects nodes that have exited, and restarts them unless faults
    /// are active.
    fn supervise(&mut self) {
        for id in self.cluster.ids() {
            let Some(status) = self.cluster.ended(id) else { continue };
            match status.code() {
                Some(0) => {}
                Some(1) if self.cluster.disk(id).has_failed() => {}
                // A node with a damaged log needs a leader to heal itself.
                Some(1) if self.checker.is_unfit(id) => {}
                Some(2) if self.checker.is_too_old(id) => {
                    assert!(
                        self.gone_back.remove(&id),
                        "S24: the cluster version was raised above what node {id} supports"
                    );
                    self.probe.set_outdated(id, false);
                }
                Some(2) if self.leaving.contains(&id) => drop(self.members.remove(&id)),
                _ => {
                    let output = self.cluster.last_log(id);
                    panic!("L5: node {id} exited with {status}: {:?}", output.lines().last());
                }
            }
        }
        for (id, arguments) in self.members.iter().filter(|_| self.faults.is_none()) {
            if !self.cluster.runs(*id) {
                self.cluster.start(*id, &Vec::from_iter(arguments.iter().map(String::as_str)));
            }
        }
        let nodes = self.members.keys().chain(self.broken.keys());
        self.clients.set_nodes(nodes.clone());
        self.agents.set_nodes(nodes.clone());
        self.workers.iter().for_each(|workers| workers.set_nodes(nodes.clone()));
    }

    /// Updates `self.leader` by querying all members. Members that do not respond immediately are
    /// ignored.
    async fn survey(&mut self) {
        let client = self.client().with_timeout(Duration::from_millis(10));
        let ask = async |id: &u64| Some((client.at(*id).node().await.ok()?, *id));
        let responses = join_all(self.members.keys().map(ask)).await.into_iter().flatten();
        let leaders = responses.filter(|(status, _)| status.role == Role::Leader);
        self.leader =
            leaders.max_by_key(|(status, _)| status.term).map_or(self.leader, |(_, id)| id);
        self.supervise();
    }

    /// Waits until every member serves linearizable reads and has recovered any log entries that it
    /// may have lost. Also waits until the cluster has the expected number of voters, and until no
    /// request of the operator can still change its members.
    async fn settle(&mut self) {
        self.until("L5: all nodes have to work", async |it: &Self| {
            if !it.operator_requests.is_empty() {
                return Err("a request of the operator is still in flight".into());
            }
            let client = it.client();
            let describe =
                |id: u64, response: CallResult| response.map_err(|e| format!("node {id}: {e}"));
            for &id in it.members.keys() {
                if it.cluster.disk(id).has_unverified_log() {
                    return Err(format!("node {id} has an unverified log"));
                }
                describe(id, client.at(id).get("/v1/apps?limit=1").await)?;
                let view: ClusterView =
                    describe(id, client.at(id).get("/v1/cluster").await)?.parse();
                let ids = view.nodes.iter().filter_map(|node| node.id.parse::<u64>().ok());
                let voters =
                    Vec::from_iter(view.nodes.iter().filter(|it| it.votes).map(|it| &it.id));
                // The leader does not add a voter if that would make the number of voters even.
                let enough = view.voters.min((view.nodes.len() - 1) | 1)..=view.voters;
                let ids = ids.filter(|id| !it.broken.contains_key(id));
                if !ids.clone().eq(it.members.keys().copied()) || !enough.contains(&voters.len()) {
                    let ids = Vec::from_iter(ids);
                    return Err(format!("node {id} reports voters {voters:?} among {ids:?}"));
                }
            }
            Ok(())
        })
        .await;
        self.members.values_mut().for_each(Vec::clear);
    }
}

/// Selects the kinds of faults or jobs for one run (swarm testing). Drops a random half of `kinds`,
/// and duplicates a few of the rest to make them more frequent. Occasionally repeats this process
/// on the result.
///
/// This exposes bugs that would be masked by one of the kinds, or that only appear when one kind
/// occurs often.
fn swarm<T: Clone>(kinds: &[T]) -> Vec<T> {
    let copies = |kind: &T| vec![kind.clone(); any([0, 0, 0, 0, 1, 1, 1, 4])];
    let drawn = Vec::from_iter(kinds.iter().flat_map(copies));
    match drawn.len() {
        0 => swarm(kinds),
        _ if one_in(4) => swarm(&drawn),
        _ => drawn,
    }
}

fn any_ms(range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(fastrand::u64(range))
}

/// Returns a random short duration, comparable to a message delay, an election or a timeout.
fn any_short_time() -> Duration {
    any_ms(0..=any([10, 100, 1_000]))
}

fn any<T, const COUNT: usize>(choices: [T; COUNT]) -> T {
    fastrand::choice(choices).expect("a choice")
}

fn one_in(count: u32) -> bool {
    fastrand::u32(..count) == 0
}
