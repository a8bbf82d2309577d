//! Simulates hosts that run an agent, to test invariants S21, S22, S25 and L8. The services on
//! these hosts fail, recover and change. While the fuzzer injects faults into the cluster nodes, it
//! also restarts, kills, freezes, duplicates, partitions and drains each agent, fills its disk and
//! damages its files. At times, all agents lose the nodes together, or their token expires.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use reqwest::Method;
use roster_agent::dns::{self, Transport, Zone};
use roster_agent::{Agent, Service, Settings, consul};
use roster_client::{Options, Token};
use serde_json::json;
use simulator::network::{Impaired, Impairment, address, impair};
use simulator::{Exit, Host, Process, log, now};
use tokio::task::spawn_local;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::checker::{AgentList, Checker, Departure, QUERY_INTERVAL, QUERY_TIMEOUT};
use super::model::{Key, Record, is_serving};
use super::probe::Probe;
use super::setup::{self, DATACENTER, Setup};
use super::{Fuzzer, TICK, any, any_ms, one_in};
use crate::client::{Client, instance};
use crate::simulation::addresses;

pub const APP: &str = "on-hosts";

const HOSTS: [Host; 2] = [106, 107];
const DUPLICATE_HOST: Host = 108;
/// A tag that all services have. Filtering a query by this tag must not change the result.
const TAG: &str = "Tagged";
const AGENT_PORT: u16 = 8500;
const TOKEN_PORT: u16 = 8501;
const TTL: Duration = Duration::from_secs(8);

/// The ids and ports of the services on each host. Only the first two services ever fail or change.
///
/// The last service registers itself through the agent and reports its own health by updating a TTL
/// check. That service sends an access token if authentication is enabled for the run.
const SERVICES: [(&str, u16); 5] =
    [("fickle", 1), ("changing", 2), STEADY, (DUPLICATED, 4), (REPORTING, 5)];
const STEADY: (&str, u16) = ("steady", 3);
const DUPLICATED: &str = "duplicated";
const REPORTING: &str = "reporting";

/// The port of an external service. Both hosts register this service through the Consul catalogue
/// API, under the same Consul node name.
const OUTSIDE_PORT: u16 = 6;

/// The role name for a duplicate agent that is allowed to take over the original agent's service.
const RIVAL: &str = "rival";
/// The `role` setting for a second agent that registers the same service id as the original agent.
/// An agent with this role is expected never to replace the original registration.
const BYSTANDER: &str = "bystander";

/// An agent outage up to this long must not be visible to health checks or callers.
const UNNOTICED: Duration = Duration::from_millis(2_500);

/// The maximum delay before a health change reaches the cluster. The agent retries a write for this
/// long.
const LATE_BY: Duration = Duration::from_secs(20);

/// The files of an agent or a tenant that may be damaged. Without the others, it could not resume
/// its session.
const DAMAGED_FILES: [&str; 2] = ["services.json", CACHE_FILE];
const CACHE_FILE: &str = "cache.msgpack";

/// The time within which an agent retries a failed write.
const WRITES_AGAIN_WITHIN: Duration = Duration::from_millis(5_100);

/// A set of services, identified by host and port.
type Targets = BTreeSet<(Host, u16)>;

/// The agent hosts of a run. Empty if the run has no agents.
#[derive(Default)]
pub struct Agents(Vec<Rc<Machine>>);

struct Machine {
    host: Host,
    /// The token of the agent, and the token of its callers.
    agent_token: Option<String>,
    token: Option<String>,
    /// The current cluster members.
    nodes: RefCell<Vec<u64>>,
    /// The state of each service, by service id.
    services: RefCell<BTreeMap<&'static str, ServiceState>>,
    /// When true, the agent shuts down so that it can be restarted.
    restarts: Cell<bool>,
    /// The time at which the agent last recovered from a long outage, or zero if there was none.
    /// `None` during a long outage. An outage is long if the agent is killed or frozen for more
    /// than `UNNOTICED`.
    present_since: Cell<Option<Duration>>,
    /// The agent's latest response to each of four queries. The first two entries are for a DNS
    /// query and a Consul query that specify only the service. The last two are for queries that
    /// also specify a tag and a datacenter.
    responses: RefCell<[Option<Targets>; 4]>,
    list: RefCell<AgentList>,
    has_faults: Cell<bool>,
    is_calm: Cell<bool>,
    checker: Checker,
    probe: Probe,
}

#[derive(Clone, Debug, Default)]
struct ServiceState {
    is_broken: bool,
    is_removed: bool,
    version: u32,
    /// The last time the service failed, recovered, or was changed or removed.
    was_unfit: Option<Duration>,
}

impl Agents {
    pub fn start(setup: &Setup, nodes: &[u64], checker: &Checker, probe: &Probe) -> Self {
        let secret = |name| setup.has_tokens().then(|| setup::token_secret(name));
        let start = |host| {
            let machine = Rc::new(Machine {
                host,
                agent_token: secret(setup::AGENTS),
                token: secret(setup::PLAIN),
                nodes: nodes.to_vec().into(),
                services: BTreeMap::from(SERVICES.map(|(id, _)| (id, ServiceState::default())))
                    .into(),
                restarts: false.into(),
                present_since: Some(Duration::ZERO).into(),
                responses: RefCell::default(),
                list: AgentList::new(host_name(host), APP, TTL).into(),
                has_faults: true.into(),
                is_calm: false.into(),
                checker: checker.clone(),
                probe: probe.clone(),
            });
            machine.spawn(host, "services", Machine::run_services);
            spawn_local(probe.apart(&format!("faults of {host}"), machine.clone().inject_faults()));
            spawn_local(probe.apart(&format!("changes of {host}"), machine.clone().churn()));
            spawn_local(machine.clone().check_departures());
            machine
        };
        let machines = HOSTS.map(start);
        let first = &machines[0];
        if probe.has("partitions") {
            spawn_local(probe.apart("partitions", first.clone().partition_all_hosts()));
        }
        if setup.has_tokens() && probe.has("expiries") {
            let expiries = first.clone().let_token_expire(setup.operator_token());
            spawn_local(probe.apart("expiries", expiries));
        }
        Self(machines.into())
    }

    pub fn set_nodes<'a>(&self, nodes: impl Iterator<Item = &'a u64> + Clone) {
        self.0.iter().for_each(|it| *it.nodes.borrow_mut() = nodes.clone().copied().collect());
    }

    pub fn end_faults(&self) {
        self.0.iter().for_each(|machine| machine.has_faults.set(false));
    }
}

impl Fuzzer {
    /// Checks that the cluster and every agent report exactly the services that are currently
    /// healthy (invariant L8).
    pub(super) async fn check_agents(&mut self) {
        // With a reduced limit, a session may not be able to hold all services.
        if self.agents.0.is_empty() || self.probe.has_shrunk("SESSION_ATTACHMENTS_MAX") {
            return;
        }
        for machine in self.agents.0.clone() {
            let path = format!("/v1/hosts/{}/drain", machine.name());
            self.until("L8: a host has to be resumed", async |it: &Self| {
                if !machine.is_calm.get() {
                    return Err("its last fault is still active".into());
                }
                // After damage, the agent retains a service that was removed from its file while it
                // was down, because it cannot tell it from one that the damaged file held.
                if machine.services.borrow()["changing"].is_removed {
                    let port = machine.caller_at(AGENT_PORT);
                    let removed =
                        port.at(0).put("/v1/agent/service/deregister/changing", &()).await;
                    removed.map_err(|e| e.to_string())?;
                }
                it.client().at(it.any_member()).delete(&path).await.map_err(|e| e.to_string())
            })
            .await;
        }
        self.until("L8: exactly the healthy services have to be listed", async |it: &Self| {
            let mut expected = BTreeSet::new();
            let mut targets = BTreeSet::new();
            for machine in &it.agents.0 {
                expected.insert(format!("{}@outside 0", machine.name()));
                targets.insert((machine.host, OUTSIDE_PORT));
                for (id, port) in SERVICES {
                    let ServiceState { is_broken, is_removed, version, .. } =
                        machine.services.borrow()[id];
                    if !is_broken && !is_removed {
                        expected.insert(format!("{id}@{} {version}", machine.name()));
                        targets.insert((machine.host, port));
                    }
                }
            }
            let (model, records) = it.checker.state();
            let serves = |key: &Key| {
                key.app == APP && is_serving(&records, &Record::new("instance", APP, &key.id))
            };
            let listed = model.instances.iter().filter(|(key, _)| serves(key));
            let listed = BTreeSet::from_iter(
                listed.map(|(key, it)| format!("{} {}", key.id, it.metadata["v"])),
            );
            if listed != expected {
                return Err(format!("the cluster has {listed:?}, not {expected:?}"));
            }
            let is_wrong = |it: &&Rc<Machine>| {
                it.responses.borrow().iter().any(|it| it.as_ref() != Some(&targets))
            };
            it.agents.0.iter().find(is_wrong).map_or(Ok(()), |wrong| {
                Err(format!(
                    "{} returns {:?}, not {targets:?}",
                    wrong.name(),
                    wrong.responses.borrow()
                ))
            })
        })
        .await;
    }
}

impl Machine {
    fn name(&self) -> String {
        host_name(self.host)
    }

    fn spawn<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        on: Host,
        name: &str,
        main: impl Fn(Rc<Self>) -> F + 'static,
    ) -> Process {
        let machine = self.clone();
        let name = format!("{name} of {}", self.name());
        simulator::spawn(on, &name.clone(), move || {
            let running =
                machine.probe.apart(&format!("{name} {:?}", now()), main(machine.clone()));
            async {
                running.await;
                Exit::Code(0)
            }
        })
    }

    /// Starts an agent that is configured with the addresses of the current cluster members and of
    /// node 1. If the cluster is later restored from a backup, node ids start at 1 again. The agent
    /// then needs node 1's address to reach the restored cluster.
    fn start_agent(&self, settings: Settings, services: Vec<Service>) -> Agent {
        let mut nodes =
            Vec::from_iter(BTreeSet::from_iter(self.nodes.borrow().iter().copied().chain([1])));
        fastrand::shuffle(&mut nodes);
        let urls = Vec::from_iter(nodes.iter().map(|id| format!("http://{}", addresses(*id)[0])));
        let options =
            Options { token: self.agent_token.clone().map(Token::Text), ..Options::default() };
        let client = roster_client::Client::with(&urls.join(","), options).expect("a client");
        Agent::start(client, Settings { ttl: Some(TTL), ..settings }, services).expect("it starts")
    }

    fn plain_client(&self, nodes: impl IntoIterator<Item = (u64, SocketAddr)>) -> Client {
        Client::new(nodes.into_iter().collect()).with_timeout(QUERY_TIMEOUT)
    }

    fn node_client(&self, node: u64, token: Option<String>) -> Client {
        self.plain_client([(node, addresses(node)[0])]).with_token(token)
    }

    fn any_node(&self) -> u64 {
        *fastrand::choice(&*self.nodes.borrow()).expect("a node")
    }

    fn definition(id: &str, port: u16, version: u32, checked: SocketAddr) -> Service {
        let check = json!({"tcp": checked.to_string(), "interval": "500ms"});
        let service = json!({"name": APP, "id": id, "port": port, "metadata": {"v": version.to_string()}, "tags": [id, TAG], "check": [check]});
        serde_json::from_value(service).expect("a service")
    }

    fn file(&self) -> Vec<Service> {
        let services = self.services.borrow();
        let listed =
            SERVICES.into_iter().filter(|(id, _)| *id != REPORTING && !services[id].is_removed);
        listed
            .map(|(id, port)| {
                Self::definition(id, port, services[id].version, address(self.host, port))
            })
            .collect()
    }

    fn settings(&self) -> Settings {
        Settings::new(self.name(), address(self.host, 0).ip().to_string())
    }

    fn data_dir(&self) -> PathBuf {
        simulator::dir().join(self.name())
    }

    /// Returns the existing data directories of the agent and its tenants.
    fn data_dirs(&self) -> BTreeSet<PathBuf> {
        let tenants = fs::read_dir(self.data_dir().join("tokens")).into_iter().flatten().flatten();
        tenants.map(|it| it.path()).chain([self.data_dir()]).filter(|it| it.exists()).collect()
    }

    /// Makes the agent's writes fail for `span`, by blocking the names of its temporary files. Then
    /// waits for its retry, because an agent that is killed before that loses its changes.
    async fn fill_disk(&self, span: Duration) {
        let files = ["services.json", "secrets", "state.msgpack", "cache.msgpack"];
        let in_dir = |dir: PathBuf| files.map(|name| dir.join(format!("{name}.tmp")));
        let obstacles = Vec::from_iter(self.data_dirs().into_iter().flat_map(in_dir));
        obstacles.iter().for_each(|path| fs::create_dir(path).expect("created"));
        sleep(span).await;
        // A tenant that has stopped has removed its directory.
        obstacles.iter().for_each(|path| drop(fs::remove_dir(path)));
        sleep(WRITES_AGAIN_WITHIN).await;
    }

    fn damage_files(&self) {
        for dir in self.data_dirs() {
            let file = dir.join(any(DAMAGED_FILES));
            fs::write(&file, any(["", "{\"format\":1,"])).expect("written");
            if file == self.data_dir().join(CACHE_FILE) {
                self.list.borrow_mut().lost();
            }
        }
    }

    /// Runs the agent, and updates it whenever this machine's service definitions change. Also
    /// repeatedly queries the agent for the instances of the test app ([`APP`]).
    async fn run_agent(self: Rc<Self>) {
        let data_dir = Some(self.data_dir());
        let mut file = self.file();
        let agent = self.start_agent(Settings { data_dir, ..self.settings() }, file.clone());
        let zone = Zone::new(&agent, dns::Settings::of(vec!["*".into()])).expect("a zone");
        let server = consul::Server::new(&agent);
        let port = server.listen(address(self.host, AGENT_PORT)).expect("it listens");
        server.listen_with_tokens(address(self.host, TOKEN_PORT)).expect("it listens");
        let querying = async {
            let port = self.plain_client([(0, port)]);
            loop {
                let responses = [
                    self.resolve(&zone, &format!("{APP}.service")).await,
                    self.passing(&port, "").await,
                    self.resolve(&zone, &format!("tagged.{APP}.service.{DATACENTER}")).await,
                    self.passing(&port, &format!("&tag={TAG}&dc={DATACENTER}")).await,
                ];
                *self.responses.borrow_mut() = responses;
                sleep(QUERY_INTERVAL).await;
            }
        };
        let reloading = async {
            while !self.restarts.take() {
                if file != self.file() {
                    file = self.file();
                    agent.set_services(file.clone());
                }
                sleep(TICK).await;
            }
        };
        tokio::select! {
            () = reloading => agent.stop_for_restart().await,
            never = querying => never,
        }
    }

    async fn resolve(&self, zone: &Zone, name: &str) -> Option<Targets> {
        let targets = resolve(zone, name).await;
        self.check_list(targets.as_ref(), None);
        targets
    }

    /// Queries the agent's Consul API for the app's services that pass their health checks. The
    /// parameters in `more` are appended to the query string.
    async fn passing(&self, port: &Client, more: &str) -> Option<Targets> {
        let path = format!("/v1/health/service/{APP}?passing{more}");
        let response = match port.at(0).get(&path).await {
            // The agent was frozen, or waits for its first list.
            Err(error) if error.status().is_none() => return None,
            response => response.ok(),
        };
        let target = |entry: &serde_json::Value| {
            let host = entry["Service"]["Address"].as_str()?.rsplit('.').next()?.parse().ok()?;
            Some((host, entry["Service"]["Port"].as_u64()?.try_into().ok()?))
        };
        let targets: Option<Targets> =
            response.as_ref().and_then(|it| it.json().as_array()?.iter().map(target).collect());
        self.check_list(targets.as_ref(), response.and_then(|it| it.last_contact));
        targets
    }

    /// Checks that a response still has the services that are always healthy (invariant S25). A
    /// failed query has no `targets`.
    fn check_list(&self, targets: Option<&Targets>, age: Option<Duration>) {
        let (id, port) = STEADY;
        let hosts = targets.into_iter().flatten().filter(|it| it.1 == port);
        let ids = hosts.map(|(host, _)| format!("{id}@{}", host_name(*host))).collect();
        if !self.probe.starves_clients() {
            self.list.borrow_mut().check(&self.checker, &ids, age);
        }
    }

    /// Simulates this host's services by listening on the port of each healthy service. Also
    /// monitors which nodes this host can reach.
    async fn run_services(self: Rc<Self>) {
        spawn_local(self.clone().report());
        spawn_local(self.clone().register_outside());
        spawn_local(self.clone().intrude());
        let mut open = BTreeMap::new();
        let mut surveyed = BTreeSet::new();
        loop {
            for (id, port) in SERVICES {
                if self.services.borrow()[id].is_broken {
                    open.remove(id);
                } else {
                    open.entry(id).or_insert_with(|| listen(address(self.host, port)));
                }
            }
            for node in self.nodes.borrow().iter().filter(|it| surveyed.insert(**it)) {
                spawn_local(self.clone().survey(*node));
            }
            sleep(TICK).await;
        }
    }

    fn caller_at(&self, port: u16) -> Client {
        self.plain_client([(0, address(self.host, port))]).with_timeout(TTL)
    }

    /// Registers an external service (one without an agent) through Consul's catalog API. The
    /// registration is repeated because a cluster that was restored from a backup may have lost it.
    ///
    /// Both simulated hosts register their services under the same Consul node. Each registration
    /// sets the Consul node's address to the IP address of the registering host. A registration by
    /// one host therefore also changes the other host's service.
    async fn register_outside(self: Rc<Self>) {
        let client = self.caller_at(AGENT_PORT);
        let ip = self.settings().ip;
        let service = json!({"Service": APP, "ID": self.name(), "Address": ip, "Port": OUTSIDE_PORT, "Meta": {"v": "0"}, "Tags": [TAG]});
        let body = json!({"Node": "outside", "Address": ip, "Service": service});
        loop {
            drop(client.at(0).put("/v1/catalog/register", &body).await);
            sleep(any_ms(0..=8_000)).await;
        }
    }

    /// Checks that a request with a wrong secret is always rejected, whatever the state of the
    /// agent and the nodes (invariant S22).
    async fn intrude(self: Rc<Self>) {
        let client = self.caller_at(TOKEN_PORT).with_token(Some("rst_plain_wrong".into()));
        loop {
            let response = client.at(0).get("/v1/agent/services").await;
            assert!(response.is_err(), "S22: an agent accepted a wrong token: {response:?}");
            sleep(any_ms(0..=4_000)).await;
        }
    }

    /// Simulates a service that registers itself with the agent. The service registers once, and
    /// then periodically reports its TTL health check as passing. It registers again only if the
    /// agent does not know the check.
    async fn report(self: Rc<Self>) {
        let port = if self.token.is_some() { TOKEN_PORT } else { AGENT_PORT };
        let client = self.caller_at(port).with_token(self.token.clone());
        let service = json!({"Name": APP, "ID": REPORTING, "Port": 5, "Meta": {"v": "0"}, "Tags": [TAG], "Check": {"TTL": "8s"}});
        while client.at(0).put("/v1/agent/service/register", &service).await.is_err() {
            sleep(QUERY_INTERVAL).await;
        }
        loop {
            let path = format!("/v1/agent/check/pass/service:{REPORTING}");
            if client.at(0).put(&path, &()).await.is_err_and(|it| it.status() == Some(404)) {
                drop(client.at(0).put("/v1/agent/service/register", &service).await);
            }
            sleep(Duration::from_secs(2)).await;
        }
    }

    async fn survey(self: Rc<Self>, node: u64) {
        let client = self.node_client(node, self.agent_token.clone());
        loop {
            let sent = now();
            let response = client.at(node).get(&instance("none", "it")).await;
            let has_responded = response.is_err_and(|it| it.status() == Some(404));
            self.checker.surveyed_from(self.host, node, sent, has_responded);
            sleep(QUERY_INTERVAL).await;
        }
    }

    /// Runs the agent, and injects random faults on its host one at a time.
    async fn inject_faults(self: Rc<Self>) {
        let start = || self.spawn(self.host, "agent", Self::run_agent);
        let mut agent = start();
        loop {
            sleep(any_ms(0..=4_000)).await;
            if !self.has_faults.get() {
                return self.is_calm.set(true);
            }
            let span = any([any_ms(0..=2_000), any_ms(0..=2_000), any_ms(0..=14_000)]);
            let what = any([
                "restart",
                "restart",
                "kill",
                "freeze",
                "cut",
                "duplicate",
                "duplicate",
                "drain",
                "fill",
                "damage",
            ]);
            log(format!("{}: {what}, {span:?}", self.name()));
            let is_noticed = ["kill", "freeze"].contains(&what) && span > UNNOTICED;
            self.present_since.set(self.present_since.get().filter(|_| !is_noticed));
            match what {
                "restart" | "damage" => {
                    self.restarts.set(true);
                    while agent.exit_code().is_none() {
                        sleep(TICK).await;
                    }
                    if what == "damage" {
                        self.damage_files();
                    }
                    agent = start();
                }
                "kill" => {
                    agent.kill();
                    self.list.borrow_mut().killed();
                    sleep(span + TICK).await;
                    agent = start();
                }
                "freeze" => {
                    agent.pause();
                    sleep(span).await;
                    agent.resume();
                }
                "cut" => {
                    let _cut = cut_off(self.host);
                    sleep(span).await;
                }
                "fill" => self.fill_disk(span).await,
                "duplicate" => self.run_duplicate(span).await,
                _ => self.drain(span).await,
            }
            self.present_since.set(self.present_since.get().or(Some(now())));
        }
    }

    /// At random intervals, cuts all hosts off from the nodes, mostly for longer than their TTL. The
    /// hosts return one by one.
    async fn partition_all_hosts(self: Rc<Self>) {
        loop {
            sleep(any_ms(2_000..=40_000)).await;
            if !self.has_faults.get() {
                return;
            }
            let span = any_ms(5_000..=14_000);
            log(format!("all hosts: cut, {span:?}"));
            let mut cuts = HOSTS.map(cut_off);
            fastrand::shuffle(&mut cuts);
            sleep(span).await;
            for cut in cuts {
                drop(cut);
                sleep(any_ms(0..=6_000)).await;
            }
        }
    }

    /// At random intervals, lets the secret of the agents' token expire, by rotating the token. Later
    /// makes that secret valid again, also if a restore or a wrong clock has ended it.
    async fn let_token_expire(self: Rc<Self>, operator_token: Option<String>) {
        let put = async |body: serde_json::Value| {
            let node = self.any_node();
            let client = self.node_client(node, operator_token.clone());
            drop(client.at(node).put(&format!("/v1/tokens/{}", setup::AGENTS), &body).await);
        };
        let rotation = |overlap| {
            let sha256 = format!("{:064x}", fastrand::u128(..));
            json!({"grants": ["operate *"], "sha256": sha256, "overlap": overlap})
        };
        loop {
            sleep(any_ms(0..=4_000)).await;
            if self.has_faults.get() && one_in(8) {
                log("the agents' token expires");
                put(rotation("1s")).await;
                sleep(any_ms(0..=16_000)).await;
            }
            if self.is_token_rejected().await {
                log("the agents' token is renewed");
                // A secret that the token still has cannot be given a new expiry.
                put(rotation("0s")).await;
                put(setup::token_body(setup::AGENTS)).await;
            }
        }
    }

    /// Returns true if a node rejects the agents' token, and none accepts it.
    async fn is_token_rejected(&self) -> bool {
        let mut is_rejected = false;
        let nodes = self.nodes.borrow().clone();
        for node in nodes {
            let client = self.node_client(node, self.agent_token.clone());
            match client.at(node).get("/v1/whoami").await {
                Ok(_) => return false,
                Err(error) => is_rejected |= error.status() == Some(401),
            }
        }
        is_rejected
    }

    /// At random intervals, breaks, repairs, updates or removes one of this machine's services.
    /// This happens independently of the faults that are injected into the agent.
    async fn churn(self: Rc<Self>) {
        loop {
            sleep(any_ms(0..=6_000)).await;
            if !self.has_faults.get() {
                return;
            }
            let id = any(["fickle", "changing"]);
            let mut services = self.services.borrow_mut();
            let it = services.entry(id).or_default();
            if id == "fickle" {
                it.is_broken = !it.is_broken;
            } else {
                it.version += 1;
                it.is_removed = fastrand::bool();
            }
            it.was_unfit = Some(now());
            log(format!("{}: {id} is now {it:?}", self.name()));
        }
    }

    /// Runs a duplicate agent, which uses this host's name and registers one of the same services.
    /// One of three cases is chosen at random:
    ///
    /// - The duplicate service has a different address and is healthy.
    /// - The duplicate service has a different address and is never healthy.
    /// - The duplicate service has the same address. Its agent exits before the service has been
    ///   healthy for long enough to replace the original registration.
    async fn run_duplicate(self: &Rc<Self>, span: Duration) {
        let elsewhere = address(DUPLICATE_HOST, 4).ip();
        let here = address(self.host, 4);
        let (role, ip, checked, span) = any([
            (RIVAL, elsewhere, here, span),
            (BYSTANDER, elsewhere, address(self.host, 9), span),
            (BYSTANDER, here.ip(), here, span.min(Duration::from_secs(2))),
        ]);
        let is_killed = fastrand::bool();
        let duplicate = self.spawn(DUPLICATE_HOST, role, move |machine| async move {
            let settings = Settings { role: role.into(), ip: ip.to_string(), ..machine.settings() };
            let agent =
                machine.start_agent(settings, vec![Self::definition(DUPLICATED, 4, 99, checked)]);
            sleep(span).await;
            if !is_killed {
                agent.stop().await;
            }
        });
        while duplicate.exit_code().is_none() {
            sleep(TICK).await;
        }
    }

    /// Sends a request to drain the host (take it out of service) and waits for `span`. Then, in
    /// three out of four cases, sends a request to resume the host. Either request may fail. The
    /// host may therefore stay drained until the end of the run.
    async fn drain(&self, span: Duration) {
        let node = self.any_node();
        let client = self.node_client(node, self.token.clone());
        let at = client.at(node);
        let path = format!("/v1/hosts/{}/drain", self.name());
        let forced = format!("{path}?force={}", fastrand::bool());
        drop(at.send(at.request(Method::PUT, &forced)).await);
        sleep(span).await;
        if fastrand::u8(..4) > 0 {
            drop(at.delete(&path).await);
        }
    }

    /// Checks that no instance of this host leaves service without a valid reason (invariant S21).
    async fn check_departures(self: Rc<Self>) {
        let mut checked = 0;
        let suffix = format!("@{}", self.name());
        loop {
            sleep(TICK).await;
            for departure in self.checker.departures(APP, &mut checked) {
                let Some(id) = departure.id.strip_suffix(&suffix) else { continue };
                assert!(
                    self.probe.starves_clients() || self.may_depart(id, &departure),
                    "S21: a healthy service is missing although its host reaches a majority: \
                     {departure:?}"
                );
            }
        }
    }

    fn may_depart(&self, id: &str, departure: &Departure) -> bool {
        let Departure { from, to, is_eviction, .. } = departure;
        let is_of = |session: &Option<String>, role| {
            session.as_ref().is_some_and(|it| it.starts_with(role))
        };
        let is_recent = |time: Duration| now() < time + LATE_BY;
        let service = self.services.borrow()[id].clone();
        let was_unfit =
            service.is_broken || service.is_removed || service.was_unfit.is_some_and(is_recent);
        let was_away =
            self.present_since.get().is_none_or(|since| !since.is_zero() && is_recent(since));
        let is_handed_over = departure.still_serves && !is_of(to, BYSTANDER);
        is_handed_over
            || was_unfit
            || was_away
            || !is_of(from, "agent")
            || (*is_eviction && !self.checker.reaches_majority(self.host))
    }
}

fn host_name(host: Host) -> String {
    format!("host-{host}")
}

/// Cuts a host off from all nodes, until the result is dropped.
fn cut_off(host: Host) -> Impaired {
    let is_node = |it: Host| (1..100).contains(&it);
    impair(Impairment::Cut, move |from, to| {
        (from == host && is_node(to)) || (is_node(from) && to == host)
    })
}

fn listen(address: SocketAddr) -> AbortOnDropHandle<()> {
    let listener = roster_world::listen(address).expect("the port is free");
    AbortOnDropHandle::new(tokio::spawn(async move { while listener.accept().await.is_ok() {} }))
}

/// Resolves a name in the agent's DNS zone, and returns the targets of its SRV records.
pub(super) async fn resolve(zone: &Zone, name: &str) -> Option<Targets> {
    let mut query = Message::query();
    let name = Name::from_ascii(format!("{name}.roster.")).expect("a name");
    query.add_query(Query::query(name, RecordType::SRV));
    let response =
        zone.respond(&query.to_vec().ok()?, [127, 0, 0, 1].into(), Transport::Tcp).await?;
    let target = |data: &RData| {
        let RData::SRV(srv) = data else { return None };
        Some((Host::from_str_radix(&srv.target.to_ascii()[6..8], 16).ok()?, srv.port))
    };
    Message::from_vec(&response).ok()?.answers.iter().map(|record| target(&record.data)).collect()
}
