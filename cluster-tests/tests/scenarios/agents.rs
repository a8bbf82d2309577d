//! Agents with a cluster: what they write, and how they reconcile after outages.

mod budgets;
mod cache;
mod checks;
mod datacenter;
mod disks;
mod dns;
mod duplicates;
mod fail_static;
mod host_owners;
mod hosts;
mod keys;
mod limits;
mod outages;
mod outside;
mod owners;
mod rejections;
mod remotes;
mod tenants;
mod traffic;
mod xds;

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::client::{CallError, Client, instance};
use cluster_tests::client_in_order_with;
use cluster_tests::cluster::Cluster;
use cluster_tests::simulation::certificates;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use hickory_proto::rr::RecordType;
use reqwest::Method;
use roster_agent::dns::Zone;
use roster_agent::{Agent, Service, Settings, consul};
use roster_client::{Options, Token};
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep};

use crate::three_nodes;

/// How long an agent may take to notice that the cluster is back.
const RECOVERS_WITHIN: Duration = Duration::from_secs(20);
/// How long an agent may take to send a heartbeat and to act on the response.
const NEXT_HEARTBEAT: Duration = Duration::from_secs(7);
/// How long an agent may take to compare its records with the cluster's.
const AUDITS_WITHIN: Duration = Duration::from_secs(61);

/// The agent `host-N` at `10.0.0.N`.
struct Host {
    agent: Agent,
    zone: Arc<Zone>,
    server: consul::Server,
    address: SocketAddr,
    port: Client,
}

impl Host {
    async fn start(cluster: &Cluster, number: usize) -> Self {
        Self::with(&cluster.endpoints(number), None, settings(number), Vec::new())
    }

    fn with(
        endpoints: &str,
        token: Option<String>,
        settings: Settings,
        file: Vec<Service>,
    ) -> Self {
        let options = Options { token: token.map(Token::Text), ..Options::default() };
        let client = client_in_order_with(endpoints, options);
        let agent = Agent::start(client, settings, file).expect("it starts");
        let all = roster_agent::dns::Settings::of(vec!["*".into()]);
        let zone = Zone::new(&agent, all).expect("a zone");
        let any: SocketAddr = simulator::network::address(simulator::MAIN_HOST, 0);
        let server = consul::Server::new(&agent);
        let address = server.listen(any).expect("it listens");
        Self { agent, zone, server, address, port: Client::new([(0, address)].into()) }
    }

    /// Starts an agent with a healthy service `pay`.
    async fn with_pay(cluster: &Cluster, number: usize) -> Self {
        let host = Self::start(cluster, number).await;
        let check = json!({"TTL": "1h", "Status": "passing"});
        host.put(
            "service/register",
            json!({"Name": "pay", "Port": 80, "Tags": ["a=1", "a=2"], "Check": check}),
        )
        .await;
        host
    }

    async fn put(&self, path: &str, body: Value) {
        self.port.at(0).put(&format!("/v1/agent/{path}"), &body).await.expect("it is taken");
    }

    async fn passing(&self) -> Value {
        self.port.at(0).get("/v1/health/service/pay?passing").await.expect("a list").json()
    }

    /// Checks that `pay` resolves to these addresses, each given by its last octet.
    async fn resolves_to(&self, numbers: &[u8]) -> Result<(), String> {
        let found = self.resolve("pay").await;
        let expected = Vec::from_iter(numbers.iter().map(|last| format!("10.0.0.{last}")));
        let expected = if numbers.is_empty() { "NXDOMAIN".into() } else { expected.join(", ") };
        if found == expected { Ok(()) } else { Err(format!("DNS has {found}")) }
    }

    async fn resolve(&self, app: &str) -> String {
        dns::ask(&self.zone, &format!("{app}.service.roster"), RecordType::A).await
    }

    /// Returns the value of one of the agent's metrics. `name` omits the prefix `roster_agent_`.
    async fn metric(&self, name: &str) -> u64 {
        let text = self.port.at(0).get("/metrics").await.expect("metrics").text;
        let value =
            text.lines().find_map(|line| line.strip_prefix(&format!("roster_agent_{name} ")));
        value.and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("no {name} in {text}"))
    }

    async fn until_resolves_to(&self, numbers: &[u8]) {
        until("DNS has the change", RECOVERS_WITHIN, async || self.resolves_to(numbers).await)
            .await;
    }
}

fn settings(number: usize) -> Settings {
    Settings::new(format!("host-{number}"), format!("10.0.0.{number}"))
}

/// Returns the settings of a host with a data directory.
fn lasting(number: usize) -> Settings {
    Settings { data_dir: Some(simulator::dir().join(format!("host-{number}"))), ..settings(number) }
}

fn service(definition: Value) -> Service {
    serde_json::from_value(definition).expect("a service")
}

/// Starts a node that accepts tokens, but also allows requests without one.
async fn node_with_tokens() -> Cluster {
    let plan = three_nodes().nodes(1).set("--certs", certificates());
    plan.set("--allow-unauthenticated", true).start().await
}

/// Creates or updates the token `hosts`, and returns its secret.
async fn put_token(cluster: &Cluster, mut body: Value) -> Option<String> {
    let token = format!("rst_hosts_{}", "A".repeat(43));
    let client = cluster.client();
    if client.at(1).get("/v1/tokens/hosts").await.is_err() {
        body["sha256"] = hex::encode(Sha256::digest(&token)).into();
    }
    client.at(1).put("/v1/tokens/hosts", &body).await.expect("it is set");
    Some(token)
}

/// Creates a token or rotates its secret. Returns the new secret, which is built from `letter`.
async fn put_secret(cluster: &Cluster, name: &str, letter: &str, mut body: Value) -> String {
    let token = format!("rst_{name}_{}", letter.repeat(43));
    body["sha256"] = hex::encode(Sha256::digest(&token)).into();
    cluster.client().at(1).put(&format!("/v1/tokens/{name}"), &body).await.expect("it is set");
    token
}

/// Returns the status of a response.
fn status<T>(response: Result<T, CallError>) -> u16 {
    response.map_or_else(|failure| failure.status().expect("a response"), |_| 200)
}

async fn until_listed(cluster: &Cluster, limit: Duration, expected: &[&str]) {
    until("the cluster has the instances", limit, async || {
        let (_, listed) = cluster.client().at(1).list("pay").await.map_err(|e| e.to_string())?;
        let listed: Vec<_> = listed.iter().map(|it| format!("{} {}", it.id, it.state)).collect();
        if listed == expected { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .await;
}

#[apply(simulated)]
async fn two_hosts_register_one_id_and_find_each_other() {
    let cluster = three_nodes().start().await;
    let one = Host::with_pay(&cluster, 1).await;
    let two = Host::with_pay(&cluster, 2).await;
    let found = &one.passing().await[1];
    let seen = [&found["Node"]["Node"], &found["Service"]["ID"], &found["Service"]["Address"]];
    assert_eq!(seen, ["host-2", "pay", "10.0.0.2"]);
    assert_eq!(found["Service"]["Tags"], json!(["a=1", "a=2"]));
    one.until_resolves_to(&[1, 2]).await;

    two.put("service/maintenance/pay?enable=true", Value::Null).await;
    let checks =
        one.port.at(0).get("/v1/health/checks/pay?consistent").await.expect("a list").json();
    assert_eq!([&checks[2]["Node"], &checks[2]["CheckID"]], ["host-2", "_service_maintenance:pay"]);
    one.until_resolves_to(&[1]).await;

    // An operator's override also applies on the instance's own host.
    let path = instance("pay", "pay@host-1") + "/override";
    cluster.client().at(1).put(&path, &json!({"state": "draining"})).await.expect("drained");
    one.until_resolves_to(&[]).await;

    two.agent.stop().await;
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 draining"]).await;
}

#[apply(simulated)]
async fn dns_leaves_a_node_that_is_cut_off_and_starts_without_a_leader() {
    let cluster = three_nodes().start().await;
    let one = Host::with_pay(&cluster, 1).await;
    one.until_resolves_to(&[1]).await;
    // The agent tries node 2 first.
    cluster.network().cut([(2, 1), (2, 3)]);
    let record = json!({"ip": "10.0.0.9", "persistent": true});
    let register = async || cluster.client().at(1).put(&instance("pay", "b"), &record).await;
    until("the others go on", RECOVERS_WITHIN, register).await;
    until("DNS has the change", LEASE, async || one.resolves_to(&[1, 9]).await).await;

    cluster.network().cut([(1, 2), (1, 3), (2, 3)]);
    let late = Host::start(&cluster, 3).await;
    until("a stale read succeeds", 2 * RECOVERS_WITHIN, async || late.resolves_to(&[1, 9]).await)
        .await;
}

/// Makes an agent's node fail while the agent serves blocking queries, then changes their results.
async fn blocking_queries_move_when(fail: impl FnOnce(&mut Cluster, u64)) {
    let mut cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let host = Host::with_pay(&cluster, followers[0] as usize - 1).await;
    until_listed(&cluster, RECOVERS_WITHIN, &[&format!("pay@host-{} up", followers[0] - 1)]).await;
    let port = host.port.with_timeout(Duration::from_secs(60));
    let at = port.at(0);
    let index = async |path| at.get(path).await.expect("a list").consul_index.expect("an index");
    // The first path is served from the agent's cache, the second by the nodes.
    let one = "/v1/health/service/pay";
    let all = "/v1/health/state/any";
    let query = format!("{one}?index={}", index(one).await);
    let stale = format!("{all}?stale&index={}", index(all).await);
    let change = async {
        sleep(Duration::from_millis(2_100)).await;
        fail(&mut cluster, followers[0]);
        cluster.client().at(leader).register("pay", "b", "10m").await.expect("registered");
        Instant::now()
    };
    let (one, other, changed) = tokio::join!(at.get(&query), at.get(&stale), change);
    assert!(changed.elapsed() < LEASE, "they returned after {:?}", changed.elapsed());
    // The second list also has the check of the host.
    for (response, count) in [(one, 2), (other, 3)] {
        assert_eq!(response.expect("a list").json().as_array().map(Vec::len), Some(count));
    }
}

#[apply(simulated)]
async fn blocking_queries_at_an_agent_leave_a_frozen_node_within_the_lease() {
    blocking_queries_move_when(|cluster, node| cluster.pause(node)).await;
}

#[apply(simulated)]
async fn blocking_queries_at_an_agent_leave_a_node_that_is_cut_off_even_if_they_are_stale() {
    blocking_queries_move_when(|cluster, node| {
        cluster.network().cut((1..=3).filter(|it| *it != node).map(|it| (node, it)));
    })
    .await;
}

#[apply(simulated)]
async fn blocking_queries_at_an_agent_notice_that_their_node_has_lost_its_power_and_is_back() {
    blocking_queries_move_when(|cluster, node| {
        cluster.cut_power(node);
        cluster.start(node, &[]);
    })
    .await;
}

#[apply(simulated)]
async fn a_stopped_agent_is_no_subscriber_and_its_drain_ends_in_time_without_any_node() {
    let cluster = three_nodes().start().await;
    let one = Host::with_pay(&cluster, 1).await;
    let two = Host::with_pay(&cluster, 2).await;
    one.until_resolves_to(&[1, 2]).await;
    two.until_resolves_to(&[1, 2]).await;
    two.agent.stop().await;
    let listed = cluster.client().at(1).get("/v1/apps/pay/subscribers").await.expect("a list");
    assert_eq!(listed.json()["subscribers"].as_array().map(Vec::len), Some(1));

    (1..=3).for_each(|node| cluster.pause(node));
    let began = Instant::now();
    let wait = Duration::from_secs(7);
    one.agent.drain("pay", "pay", wait).await.expect_err("no node responds");
    assert_eq!(began.elapsed().as_secs(), wait.as_secs());
}

#[apply(simulated)]
async fn without_any_node_an_agent_keeps_working_and_later_reports_what_has_changed() {
    let mut cluster = three_nodes().start().await;
    let one = Host::with_pay(&cluster, 1).await;
    let two = Host::with_pay(&cluster, 2).await;
    one.until_resolves_to(&[1, 2]).await;
    two.until_resolves_to(&[1, 2]).await;
    let before = one.passing().await;
    cluster.kill_all();
    holds_throughout("DNS resolves the app", Duration::from_secs(90), async || {
        one.resolves_to(&[1, 2]).await
    })
    .await;
    assert_eq!(one.passing().await, before);

    one.put("check/fail/service:pay", Value::Null).await;
    one.put("service/register", json!({"Name": "pay", "ID": "new", "Address": "10.0.0.3"})).await;
    two.put("service/deregister/pay", Value::Null).await;
    one.until_resolves_to(&[2, 3]).await;
    two.until_resolves_to(&[1]).await;

    cluster.start_all();
    until_listed(&cluster, RECOVERS_WITHIN, &["new@host-1 up", "pay@host-1 unhealthy"]).await;
    one.until_resolves_to(&[3]).await;
    two.until_resolves_to(&[3]).await;
}

#[apply(simulated)]
async fn a_new_and_a_restored_cluster_get_what_the_agents_have_now() {
    let mut cluster = three_nodes().start().await;
    let one = Host::with_pay(&cluster, 1).await;
    let two = Host::with_pay(&cluster, 2).await;
    let client = cluster.client();
    let backup = simulator::dir().join("backup");
    let download = client.at(1).begin(client.at(1).request(Method::GET, "/v1/backup")).await;
    fs::write(&backup, download.expect("it begins").bytes().await.expect("it ends"))
        .expect("written");
    two.put("check/fail/service:pay", Value::Null).await;
    for first_node in [&[][..], &["--restore", &backup.display().to_string()]] {
        cluster.kill_all();
        for id in cluster.ids() {
            cluster.wipe(id);
            cluster.start(id, if id == 1 { first_node } else { &[] });
        }
        cluster.ready().await;
        until_listed(&cluster, RECOVERS_WITHIN, &["pay@host-1 up", "pay@host-2 unhealthy"]).await;
        // By now, an instance that exists only in the backup would have expired.
        sleep(2 * RECOVERS_WITHIN).await;
        until_listed(&cluster, Duration::ZERO, &["pay@host-1 up", "pay@host-2 unhealthy"]).await;
        one.until_resolves_to(&[1]).await;
        cluster
            .client()
            .at(1)
            .put(&instance("pay", "z"), &json!({"ip": "10.0.0.9"}))
            .await
            .expect("registered");
        one.until_resolves_to(&[1, 9]).await;
    }
}

#[apply(simulated)]
async fn an_agent_writes_nothing_while_all_is_well_and_undoes_what_others_do_to_its_instances() {
    let cluster = three_nodes().start().await;
    let _hosts = (Host::with_pay(&cluster, 1).await, Host::with_pay(&cluster, 2).await);
    let client = cluster.client();
    let (revision, _) = client.at(1).list("pay").await.expect("listed");
    sleep(2 * AUDITS_WITHIN).await;
    assert_eq!(client.at(1).list("pay").await.expect("listed").0, revision);

    client.at(1).delete(&instance("pay", "pay@host-1")).await.expect("removed");
    let path = instance("pay", "pay@host-2") + "/health";
    client.at(1).put(&path, &json!({"status": "unhealthy"})).await.expect("set");
    until_listed(&cluster, NEXT_HEARTBEAT, &["pay@host-1 up", "pay@host-2 up"]).await;
}

#[apply(simulated)]
async fn an_instance_that_is_removed_between_its_registration_and_the_next_heartbeat_returns() {
    let cluster = three_nodes().start().await;
    let host = Host::with_pay(&cluster, 1).await;
    sleep(AUDITS_WITHIN).await;
    host.put("service/register", json!({"Name": "cart"})).await;
    let client = cluster.client();
    client.at(1).delete(&instance("cart", "cart@host-1")).await.expect("removed");
    sleep(NEXT_HEARTBEAT).await;
    assert_eq!(client.at(1).list("cart").await.expect("listed").1.len(), 1);
}

#[apply(simulated)]
async fn a_flapping_check_writes_little_and_its_instance_never_looks_better_than_it_is() {
    let cluster = three_nodes().start().await;
    let host = Host::with_pay(&cluster, 1).await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(120) {
        host.put("check/fail/service:pay", Value::Null).await;
        until_listed(&cluster, Duration::ZERO, &["pay@host-1 unhealthy"]).await;
        host.put("check/pass/service:pay", Value::Null).await;
        sleep(Duration::from_secs(1)).await;
    }
    let changes = cluster.client().at(1).events("app=pay&reason=health").await.expect("events");
    assert!((8..=13).contains(&changes.len()), "{}", changes.len());
    until_listed(&cluster, AUDITS_WITHIN, &["pay@host-1 up"]).await;
}

#[apply(simulated)]
async fn a_persistent_instance_outlasts_leaders_and_needs_no_heartbeat() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let record = json!({"persistent": true});
    client.at(1).register("pay", "db", "1s").await.expect("registered");
    for _ in 0..2 {
        client.at(1).put(&instance("pay", "db"), &record).await.expect("registered");
    }
    for _ in 0..2 {
        let path = instance("pay", "db") + "/heartbeat";
        client.at(1).send(client.at(1).request(Method::PUT, &path)).await.expect("it is harmless");
        sleep(Duration::from_secs(30)).await;
        until_listed(&cluster, Duration::ZERO, &["db up"]).await;
        cluster.kill_all();
        cluster.start_all();
        cluster.ready().await;
    }
    client.at(1).register("pay", "db", "1s").await.expect("registered");
    until_listed(&cluster, RECOVERS_WITHIN, &[]).await;
}
