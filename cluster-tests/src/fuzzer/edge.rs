//! Simulates a host on which applications discover services through the xDS and DNS servers of a
//! Roster agent. In some runs, the agent can fail over from its local cluster to a second, remote
//! cluster. The fuzzer restarts the agent, kills it, and partitions it from either cluster.
//!
//! This tests four invariants from ARCHITECTURE.md. Clients stop using an instance once it has
//! been taken out of service (S20). The agent fails over only if an app has no local instance that
//! is up (S23). Clients do fail over when allowed to, and later switch back (L9). They call no
//! version without a share while one with a share is in service (S28).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use roster_agent::dns::{self, Zone};
use roster_agent::{Agent, Remote, Settings, xds};
use roster_client::{Options, Token};
use serde_json::{Value, json};
use simulator::network::{Impaired, Impairment, address, impair};
use simulator::{Exit, Host, Process, log, now};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::agents::resolve;
use super::checker::{Checker, QUERY_INTERVAL};
use super::probe::Probe;
use super::setup::{self, CALLED};
use super::{Fuzzer, TICK, any, any_ms};
use crate::client::{Client, instance};
use crate::cluster::{Cluster, Plan};
use crate::simulation::addresses;
use crate::xds::{GO, List, NODE, PYTHON, first_priority, subscribe};

const HOST: Host = 109;
const XDS_PORT: u16 = 8502;

/// The host that runs the remote cluster's only node. Instances registered in that cluster also use
/// this host's address.
pub const FAR: Host = 201;

/// An app that always has an instance in the agent's local cluster. Failover to the remote cluster
/// is enabled for this app.
const HOMEBOUND: &str = "homebound";
/// The name of an app that can fail over to the remote cluster. Its instance in the agent's local
/// cluster comes and goes during the run.
const ROAMING: &str = "roaming";

/// An app whose split between `v1` and `v2` keeps changing. It has an instance of each of
/// [`VERSIONS`], at the port with that number.
const SPLIT: &str = "split";
const VERSIONS: [u16; 3] = [1, 2, UNNAMED];
const UNNAMED: u16 = 3;

/// The port that the instances of the test apps [`HOMEBOUND`] and [`ROAMING`] use in the agent's
/// own datacenter. In the remote datacenter, each app has one instance that is never removed. Those
/// instances also use this port.
const STAYING: u16 = 1;

/// The time that the agent is given to reconnect to a node after a fault. During this time, a drain
/// is allowed to complete without waiting for the agent.
const FINDS_NODE_WITHIN: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    CutFromFar,
    CutFromHome,
    Restart,
    Kill,
}

impl Fault {
    const ALL: [Self; 4] = [Self::CutFromFar, Self::CutFromHome, Self::Restart, Self::Kill];
}

pub struct Edge {
    nodes: Vec<u64>,
    token: Option<String>,
    far: Option<(Cluster, Impaired)>,
    /// The latest endpoint list that the xDS client has received for each app, keyed by app name.
    lists: RefCell<BTreeMap<String, List>>,
    /// The hosts in the latest DNS response for [`ROAMING`].
    resolved: RefCell<BTreeSet<Host>>,
    /// The ports of the remote servers that stopped after a completed drain.
    stopped: RefCell<BTreeSet<u16>>,
    /// The start and end times of all faults that disconnected the agent from its local cluster.
    away: RefCell<Vec<Duration>>,
    /// The time at which the most recent network partition ends. Only partitions that cut off the
    /// remote cluster count.
    cut_off_until: Cell<Option<Duration>>,
    restarts: Cell<bool>,
    has_faults: Cell<bool>,
    checker: Checker,
    probe: Probe,
}

fn record(host: Host, port: u16) -> Value {
    json!({"ip": address(host, port).ip(), "port": port, "persistent": true})
}

fn split(percent_of_v2: u32) -> Value {
    json!({"split": {"v1": 100 - percent_of_v2, "v2": percent_of_v2}})
}

/// Returns the hosts of the list's first priority.
fn hosts(list: &List) -> BTreeSet<Host> {
    let last = |ip| if let IpAddr::V4(ip) = ip { ip.octets()[3].into() } else { 0 };
    first_priority(list).map(|address| last(address.ip())).collect()
}

impl Fuzzer {
    pub(super) async fn start_edge(&mut self, has_far_cluster: bool) {
        self.put(&format!("/v1/apps/{SPLIT}"), split(0)).await;
        for port in VERSIONS {
            let mut record = record(HOST, port);
            record["version"] = format!("v{port}").into();
            self.put(&instance(SPLIT, &port.to_string()), record).await;
        }
        let mut far = None;
        if has_far_cluster {
            for app in [HOMEBOUND, ROAMING] {
                self.put(&format!("/v1/apps/{app}"), json!({"failover": true})).await;
            }
            self.put(&instance(HOMEBOUND, "near"), record(HOST, STAYING)).await;
            let cluster =
                Plan::new("").nodes(1).first_id(FAR).set("--datacenter", "far").start().await;
            for app in [HOMEBOUND, ROAMING] {
                let registered = cluster
                    .client()
                    .at(FAR)
                    .put(&instance(app, "far"), &record(FAR, STAYING))
                    .await;
                registered.expect("it has no faults");
            }
            let distance = impair(Impairment::Delay(any_ms(0..=100)), is_far_route);
            far = Some((cluster, distance));
        }
        let edge = Rc::new(Edge {
            nodes: self.members.keys().chain(self.broken.keys()).copied().collect(),
            token: self.setup.has_tokens().then(|| setup::token_secret(setup::PLAIN)),
            far,
            lists: RefCell::default(),
            resolved: RefCell::default(),
            stopped: RefCell::default(),
            away: RefCell::default(),
            cut_off_until: None.into(),
            restarts: false.into(),
            has_faults: true.into(),
            checker: self.checker.clone(),
            probe: self.probe.clone(),
        });
        edge.spawn("caller of xDS", Edge::call);
        spawn_local(self.probe.apart("faults of the edge", edge.clone().inject_faults()));
        spawn_local(self.probe.apart("splits", edge.clone().change_split(self.client())));
        if has_far_cluster {
            spawn_local(self.probe.apart("far servers", edge.clone().replace_far_servers()));
            spawn_local(self.probe.apart("roaming", edge.clone().come_and_go()));
        }
        self.edge = Some(edge);
    }

    /// Checks that callers fail over to the remote cluster while the home cluster has no instance,
    /// and then fail back, with the remote cluster as the fallback in xDS (invariant L9).
    pub(super) async fn check_failover(&mut self) {
        let Some(edge) = self.edge.clone().filter(|it| it.far.is_some()) else { return };
        for host in [FAR, HOST] {
            self.until("L9: callers have to fail over, and fail back", async |it: &Self| {
                edge.set_near(&it.client(), it.any_member(), host == HOST).await;
                let by_xds = edge.lists.borrow().get(ROAMING).map(hosts);
                let found = [by_xds, Some(edge.resolved.borrow().clone())];
                let is_right = found.iter().all(|it| *it == Some([host].into()));
                is_right.then_some(()).ok_or(format!("xDS and DNS have {found:?}, not {host}"))
            })
            .await;
        }
        self.until("L9: an xDS caller has to know its fallback", async |_| {
            let list = edge.lists.borrow().get(ROAMING).cloned().unwrap_or_default();
            list.contains_key(&address(FAR, STAYING)).then_some(()).ok_or(format!("{list:?}"))
        })
        .await;
    }

    /// Checks that the xDS caller gets the weights of a new split (invariant L8).
    pub(super) async fn check_split(&mut self) {
        let Some(edge) = self.edge.clone() else { return };
        self.until("L8: an xDS caller has to follow the split", async |it: &Self| {
            let path = format!("/v1/apps/{SPLIT}");
            drop(it.client().at(it.any_member()).put(&path, &split(25)).await);
            let list = edge.lists.borrow().get(SPLIT).cloned().unwrap_or_default();
            match Vec::from_iter(list.values())[..] {
                [(0, v1), (0, v2), (1, _)] if *v1 == 3 * v2 => Ok(()),
                _ => Err(format!("{list:?}")),
            }
        })
        .await;
    }
}

fn is_home_route(from: Host, to: Host) -> bool {
    (from == HOST) != (to == HOST) && !is_far_route(from, to)
}

fn is_far_route(from: Host, to: Host) -> bool {
    [(HOST, FAR), (FAR, HOST)].contains(&(from, to))
}

impl Edge {
    pub fn end_faults(&self) {
        self.has_faults.set(false);
    }

    fn spawn<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        name: &'static str,
        main: fn(Rc<Self>) -> F,
    ) -> Process {
        let edge = self.clone();
        simulator::spawn(HOST, name, move || {
            let running = edge.probe.apart(&format!("{name} {:?}", now()), main(edge.clone()));
            async {
                running.await;
                Exit::Code(0)
            }
        })
    }

    async fn run_agent(self: Rc<Self>) {
        let url = |id: &u64| format!("http://{}", addresses(*id)[0]);
        let mut urls = Vec::from_iter(self.nodes.iter().map(url));
        fastrand::shuffle(&mut urls);
        let options = Options { token: self.token.clone().map(Token::Text), ..Options::default() };
        let client = roster_client::Client::with(&urls.join(","), options).expect("a client");
        let far = || Remote {
            name: "far".into(),
            client: roster_client::Client::new(&url(&FAR)).expect("a client"),
        };
        let settings = Settings {
            data_dir: Some(simulator::dir().join("edge")),
            remotes: self.far.iter().map(|_| far()).collect(),
            ..Settings::new("edge", address(HOST, 0).ip().to_string())
        };
        let agent = Agent::start(client, settings, Vec::new()).expect("it starts");
        let server = xds::Server::new(&agent, xds::Settings::of(Vec::new())).expect("a server");
        server.listen(address(HOST, XDS_PORT)).expect("it listens");
        let zone = Zone::new(&agent, dns::Settings::of(vec!["*".into()])).expect("a zone");
        let ask = async |app| {
            let targets = resolve(&zone, &format!("{app}.service")).await;
            BTreeSet::from_iter(targets.into_iter().flatten().map(|(host, _)| host))
        };
        let querying = async {
            while self.far.is_some() {
                assert!(
                    !ask(HOMEBOUND).await.contains(&FAR),
                    "S23: DNS failed over although a home instance is up"
                );
                self.resolved.replace(ask(ROAMING).await);
                sleep(QUERY_INTERVAL).await;
            }
            std::future::pending::<()>().await;
        };
        let until_restart = async {
            while !self.restarts.take() {
                sleep(TICK).await;
            }
        };
        tokio::select! {
            () = until_restart => agent.stop_for_restart().await,
            () = querying => {}
        }
    }

    /// Simulates an xDS client that subscribes to endpoint lists. Repeatedly checks that the lists
    /// contain no endpoint that the client must not use, such as a server that was taken out of
    /// service.
    async fn call(self: Rc<Self>) {
        let names = [CALLED, SPLIT, HOMEBOUND, ROAMING];
        let names = if self.far.is_some() { &names } else { &names[..2] };
        let take = |name, list| drop(self.lists.borrow_mut().insert(name, list));
        let pause = || any_ms(1..=any([10, 10, 400]));
        let user_agent = any([GO, NODE, PYTHON]);
        let subscription = subscribe(address(HOST, XDS_PORT), user_agent, names, pause, take);
        let calling = async {
            loop {
                sleep(any_ms(1..=100)).await;
                self.lists.borrow().iter().for_each(|(app, list)| self.check(app, list));
            }
        };
        tokio::select! {
            never = subscription => match never {},
            () = calling => {}
        }
    }

    fn check(&self, app: &str, list: &List) {
        if app == HOMEBOUND {
            assert!(!hosts(list).contains(&FAR), "S23: xDS failed over despite a home instance");
        }
        if app == SPLIT {
            let calls_unnamed = first_priority(list).any(|it| it.port() == UNNAMED);
            assert!(!calls_unnamed, "S28: xDS prefers a version without a share: {list:?}");
        }
        if app == ROAMING {
            let stopped = list.keys().find(|it| self.stopped.borrow().contains(&it.port()));
            assert_eq!(stopped, None, "S20: an xDS caller calls a remote server after its drain");
        }
        if app != CALLED || self.probe.starves_clients() {
            return;
        }
        for address in list.keys() {
            let IpAddr::V4(ip) = address.ip() else { continue };
            let Some(time) = self.checker.stopped_for_good(&format!("{:08x}", ip.to_bits())) else {
                continue;
            };
            // If the agent's node fails while the agent is disconnected, no node knows about the
            // agent's callers.
            let was_away =
                self.away.borrow().iter().any(|at| (*at..*at + FINDS_NODE_WITHIN).contains(&time));
            assert!(
                was_away,
                "S20: an xDS caller calls {address}, whose drain has been complete since {time:?}"
            );
        }
    }

    async fn inject_faults(self: Rc<Self>) {
        let mut agent = self.spawn("agent of the edge", Self::run_agent);
        // The first kind of fault does not disconnect the agent from the home cluster. In runs with
        // only that kind, every drain in the home cluster is checked.
        let kinds = &Fault::ALL[..any([1, 2, Fault::ALL.len()])];
        loop {
            sleep(any_ms(0..=8_000)).await;
            if !self.has_faults.get() {
                return;
            }
            let fault = kinds[fastrand::usize(..kinds.len())];
            let span = any_ms(0..=any([1_000, 12_000]));
            log(format!("edge: {fault:?}, {span:?}"));
            if fault == Fault::CutFromFar {
                if fastrand::u8(..3) == 0 {
                    self.cut_off_until.set(Some(now() + span));
                    let _cut = impair(Impairment::Cut, is_far_route);
                    sleep(span).await;
                }
                continue;
            }
            self.away.borrow_mut().push(now());
            if fault == Fault::CutFromHome {
                let _cut = impair(Impairment::Cut, is_home_route);
                sleep(span).await;
            } else {
                self.end(agent, fault).await;
                sleep(span + TICK).await;
                agent = self.spawn("agent of the edge", Self::run_agent);
            }
            self.away.borrow_mut().push(now());
        }
    }

    async fn end(&self, agent: Process, fault: Fault) {
        if fault == Fault::Kill {
            return agent.kill();
        }
        self.restarts.set(true);
        while agent.exit_code().is_none() {
            sleep(TICK).await;
        }
    }

    async fn replace_far_servers(self: Rc<Self>) {
        let Some((far, _)) = &self.far else { return };
        let client = far.client().with_timeout(Duration::from_secs(60));
        for port in STAYING + 1..=u16::MAX {
            let at = client.at(FAR);
            let path = instance(ROAMING, &port.to_string());
            at.put(&path, &record(FAR, port)).await.expect("it has no faults");
            sleep(any_ms(0..=2_000)).await;
            let drained =
                at.put(&format!("{path}/health?wait=40s"), &json!({"status": "draining"})).await;
            let is_connected =
                self.cut_off_until.get().is_none_or(|end| end + FINDS_NODE_WITHIN < now());
            if drained.expect("it has no faults").json()["drain"]["complete"] == true
                && is_connected
            {
                self.stopped.borrow_mut().insert(port);
            }
            at.delete(&path).await.expect("it has no faults");
        }
    }

    async fn change_split(self: Rc<Self>, client: Client) {
        while self.has_faults.get() {
            let node = *fastrand::choice(&self.nodes).expect("a node");
            let policy = split(any([0, 1, 50, 100]));
            drop(client.at(node).put(&format!("/v1/apps/{SPLIT}"), &policy).await);
            sleep(any_ms(0..=10_000)).await;
        }
    }

    async fn come_and_go(self: Rc<Self>) {
        let client = Client::new(self.nodes.iter().map(|id| (*id, addresses(*id)[0])).collect());
        let client = client.with_token(self.token.clone()).with_timeout(Duration::from_secs(1));
        while self.has_faults.get() {
            let node = *fastrand::choice(&self.nodes).expect("a node");
            self.set_near(&client, node, fastrand::bool()).await;
            sleep(any_ms(0..=6_000)).await;
        }
    }

    /// Registers the instance `near` of the app [`ROAMING`] if `is_there` is true, and deregisters
    /// it otherwise. Does not retry.
    async fn set_near(&self, client: &Client, node: u64, is_there: bool) {
        let at = client.at(node);
        let path = instance(ROAMING, "near");
        drop(if is_there {
            at.put(&path, &record(HOST, STAYING)).await
        } else {
            at.delete(&path).await
        });
    }
}
