//! Agents with a cluster: what they write, and what they put right after outages.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::client::{Client, instance};
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use reqwest::Method;
use roster_agent::dns::{self, Transport, Zone};
use roster_agent::{Agent, Settings, consul};
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::three_nodes;

/// Time in which an agent notices a returned cluster, and in which it compares its records.
const RECOVERS_WITHIN: Duration = Duration::from_secs(20);
const AUDITS_WITHIN: Duration = Duration::from_secs(61);

/// The agent `host-N` at `10.0.0.N`.
struct Host {
    agent: Agent,
    zone: Arc<Zone>,
    port: Client,
}

impl Host {
    async fn start(cluster: &Cluster, number: usize) -> Self {
        let client = roster_client::Client::new(&cluster.endpoints(number)).expect("a client");
        let settings = Settings {
            name: format!("host-{number}"),
            ip: format!("10.0.0.{number}"),
            ttl: None,
            data_dir: None,
        };
        let agent = Agent::start(client, settings).expect("it starts");
        let zone = Zone::follow(&agent, dns::Settings::of(vec!["*".into()])).expect("a zone");
        zone.loaded().await;
        let any: SocketAddr = simulator::network::address(simulator::MAIN_HOST, 0);
        let port = Client::new([(0, consul::serve(&agent, any).expect("it listens"))].into());
        Self { agent, zone, port }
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

    /// Checks the addresses of `pay` in DNS, given by their last numbers.
    fn resolves_to(&self, numbers: &[u8]) -> Result<(), String> {
        let mut query = Message::query();
        query.add_query(Query::query(
            Name::from_ascii("pay.service.roster.").expect("a name"),
            RecordType::A,
        ));
        let answer = self.zone.answer(
            &query.to_vec().expect("a query"),
            [127, 0, 0, 1].into(),
            Transport::Udp,
        );
        let answer = Message::from_vec(&answer.expect("an answer")).expect("DNS");
        let mut found: Vec<_> =
            answer.answers.iter().map(|record| record.data.to_string()).collect();
        found.sort();
        let is_expected =
            found.iter().cloned().eq(numbers.iter().map(|last| format!("10.0.0.{last}")));
        if is_expected { Ok(()) } else { Err(format!("DNS has {found:?}")) }
    }

    async fn until_resolves_to(&self, numbers: &[u8]) {
        until("DNS has the change", RECOVERS_WITHIN, async || self.resolves_to(numbers)).await;
    }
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
    let (one, two) = (Host::with_pay(&cluster, 1).await, Host::with_pay(&cluster, 2).await);
    let found = &one.passing().await[1];
    let seen = [&found["Node"]["Node"], &found["Service"]["ID"], &found["Service"]["Address"]];
    assert_eq!(seen, ["host-2", "pay", "10.0.0.2"]);
    assert_eq!(found["Service"]["Tags"], json!(["a=1", "a=2"]));
    one.until_resolves_to(&[1, 2]).await;

    two.put("service/maintenance/pay?enable=true", Value::Null).await;
    let checks = one.port.at(0).get("/v1/health/checks/pay").await.expect("a list").json();
    assert_eq!(checks[1]["CheckID"], "_service_maintenance:pay");
    one.until_resolves_to(&[1]).await;

    // An operator's override also counts on the instance's own host.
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
    // The agent asks node 2 first.
    cluster.network().cut([(2, 1), (2, 3)]);
    let record = json!({"ip": "10.0.0.9", "persistent": true});
    let register = async || cluster.client().at(1).put(&instance("pay", "b"), &record).await;
    until("the others go on", RECOVERS_WITHIN, register).await;
    until("DNS has the change", LEASE, async || one.resolves_to(&[1, 9])).await;

    cluster.network().cut([(1, 2), (1, 3), (2, 3)]);
    Host::start(&cluster, 3).await.resolves_to(&[1, 9]).expect("node 1 has both in its memory");
}

/// Lets the node of an agent fail while it holds blocking queries, and then changes their answer.
async fn blocking_queries_move_when(fail: impl FnOnce(&mut Cluster, u64)) {
    let mut cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let host = Host::with_pay(&cluster, followers[0] as usize - 1).await;
    until_listed(&cluster, RECOVERS_WITHIN, &[&format!("pay@host-{} up", followers[0] - 1)]).await;
    let port = host.port.with_timeout(Duration::from_secs(60));
    let (at, path) = (port.at(0), "/v1/health/service/pay");
    let index = at.get(path).await.expect("a list").consul_index.expect("an index");
    let (query, stale) = (format!("{path}?index={index}"), format!("{path}?stale&index={index}"));
    let change = async {
        sleep(Duration::from_millis(2_100)).await;
        fail(&mut cluster, followers[0]);
        cluster.client().at(leader).register("pay", "b", "10m").await.expect("registered");
        Instant::now()
    };
    let (one, other, changed) = tokio::join!(at.get(&query), at.get(&stale), change);
    assert!(changed.elapsed() < LEASE, "they were answered after {:?}", changed.elapsed());
    for answer in [one, other] {
        assert_eq!(answer.expect("a list").json().as_array().map(Vec::len), Some(2));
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
async fn an_agent_that_stops_is_no_subscriber_and_its_drain_ends_in_time_without_any_node() {
    let cluster = three_nodes().start().await;
    let (one, two) = (Host::with_pay(&cluster, 1).await, Host::with_pay(&cluster, 2).await);
    two.agent.stop().await;
    let listed = cluster.client().at(1).get("/v1/apps/pay/subscribers").await.expect("a list");
    assert_eq!(listed.json()["subscribers"].as_array().map(Vec::len), Some(1));

    (1..=3).for_each(|node| cluster.pause(node));
    let (began, wait) = (Instant::now(), Duration::from_secs(7));
    one.agent.drain("pay", "pay", wait).await.expect_err("no node answers");
    assert_eq!(began.elapsed().as_secs(), wait.as_secs());
}

#[apply(simulated)]
async fn without_any_node_an_agent_goes_on_and_later_tells_what_has_changed() {
    let mut cluster = three_nodes().start().await;
    let (one, two) = (Host::with_pay(&cluster, 1).await, Host::with_pay(&cluster, 2).await);
    one.until_resolves_to(&[1, 2]).await;
    let known = one.passing().await;
    cluster.kill_all();
    holds_throughout("DNS answers", Duration::from_secs(90), async || one.resolves_to(&[1, 2]))
        .await;
    assert_eq!(one.passing().await, known);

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
    let (one, two) = (Host::with_pay(&cluster, 1).await, Host::with_pay(&cluster, 2).await);
    let (client, backup) = (cluster.client(), simulator::folder().join("backup"));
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
        // By now, an instance that only the backup has brought would have expired.
        sleep(2 * RECOVERS_WITHIN).await;
        until_listed(&cluster, Duration::ZERO, &["pay@host-1 up", "pay@host-2 unhealthy"]).await;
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
    until_listed(&cluster, AUDITS_WITHIN, &["pay@host-1 up", "pay@host-2 up"]).await;
}

#[apply(simulated)]
async fn a_flapping_check_writes_little_and_its_instance_never_looks_better_than_it_is() {
    let cluster = three_nodes().start().await;
    let (host, began) = (Host::with_pay(&cluster, 1).await, Instant::now());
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
