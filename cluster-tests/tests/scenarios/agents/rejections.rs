//! A rejected token is one node's opinion. Another node can overrule it, but only if it is current
//! with the leader.

use std::time::Duration;

use cluster_tests::balancer::{Balancer, Silent};
use cluster_tests::client::Client as HttpClient;
use cluster_tests::client_in_order_with;
use cluster_tests::cluster::Cluster;
use cluster_tests::metrics::Metrics;
use cluster_tests::simulation::{CLIENTS, certificates};
use cluster_tests::{apply, simulated};
use roster_client::{Call, Client, Code, Item, Options, Token, WatchRequest};
use serde_json::json;
use simulator::clocks::set_offset;
use simulator::network::address;
use tokio::time::sleep;

use super::{Host, RECOVERS_WITHIN, lasting, put_secret, service, settings, status, until_listed};
use crate::three_nodes;

const HOUR: Duration = Duration::from_secs(60 * 60);
const TWO_HOURS_MS: i64 = 2 * 60 * 60 * 1000;

/// Three nodes, and the token `team`, which may join `pay` and has an hour left.
struct Setup {
    cluster: Cluster,
    token: String,
    leader: u64,
    /// The follower that has the fault.
    faulty: u64,
    /// The other follower.
    healthy: u64,
}

impl Setup {
    async fn start() -> Self {
        let plan = three_nodes().set("--certs", certificates());
        let cluster = plan.set("--allow-unauthenticated", true).start().await;
        let body = json!({"grants": ["join pay"], "expires": "1h"});
        let token = put_secret(&cluster, "team", "A", body).await;
        cluster.client().at(1).register("pay", "a", "10m").await.expect("registered");
        cluster.converged().await;
        let (leader, followers) = cluster.leader_and_followers().await;
        Self { cluster, token, leader, faulty: followers[0], healthy: followers[1] }
    }

    fn endpoints(&self, nodes: &[u64]) -> String {
        let urls = nodes.iter().map(|node| format!("http://{}", self.cluster.api(*node)));
        Vec::from_iter(urls).join(",")
    }

    /// Returns the addresses of all nodes, beginning with the faulty one.
    fn faulty_first(&self) -> String {
        self.endpoints(&[self.faulty, self.healthy, self.leader])
    }

    fn client(&self, endpoints: &str) -> Client {
        let token = Some(Token::Text(self.token.clone()));
        client_in_order_with(endpoints, Options { token, ..Options::default() })
    }

    /// Starts an agent, and returns it with a client that sends the token `team` to it.
    async fn host_with_tenant(&self) -> (Host, HttpClient) {
        let own = put_secret(&self.cluster, "host", "H", json!({"grants": ["join cart"]})).await;
        self.cluster.converged().await;
        let host = Host::with(&self.faulty_first(), Some(own), lasting(1), Vec::new());
        let port = host.server.listen_with_tokens(address(CLIENTS, 0)).expect("it listens");
        (host, HttpClient::new([(0, port)].into()).with_token(Some(self.token.clone())))
    }

    /// Returns the pairs of nodes to cut in order to isolate the faulty node from the others.
    fn isolation(&self) -> [(u64, u64); 2] {
        [(self.faulty, self.leader), (self.faulty, self.healthy)]
    }

    async fn revoke(&self) {
        self.cluster.client().at(self.leader).delete("/v1/tokens/team").await.expect("revoked");
    }

    /// Returns the number of requests whose token the faulty node has rejected.
    async fn rejections(&self) -> f64 {
        let metrics = Metrics::of(&self.cluster.client().at(self.faulty)).await.expect("metrics");
        metrics.value("roster_http_requests_denied_total", &[("reason", "unauthenticated")])
    }

    /// Checks that an instance of `pay` is still up after two TTLs, and has not registered again.
    async fn stays_up(&self, id: &str) {
        let client = self.cluster.client();
        let incarnation = async || {
            let (_, listed) = client.at(self.leader).list("pay").await.expect("a list");
            let up = listed.iter().find(|it| it.id == id && it.state == "up");
            up.expect("the instance is up").incarnation
        };
        let before = incarnation().await;
        sleep(Duration::from_secs(30)).await;
        assert_eq!(incarnation().await, before);
    }
}

fn list() -> Call {
    Call::get("/v1/apps/pay/instances".into())
}

fn open_session() -> Call {
    Call::post("/v1/sessions".into()).json(&json!({"ttl": "1m"})).expect("JSON")
}

fn watch_pay() -> WatchRequest {
    WatchRequest { apps: vec!["pay".into()], ..WatchRequest::default() }
}

#[apply(simulated)]
async fn an_agent_keeps_its_services_and_its_dns_when_the_clock_of_its_node_jumps_ahead() {
    let setup = Setup::start().await;
    setup.cluster.client().at(1).delete("/v1/apps/pay/instances/a").await.expect("removed");
    let pay = service(json!({"name": "pay", "port": 80}));
    let host = Host::with(&setup.faulty_first(), Some(setup.token.clone()), settings(1), vec![pay]);
    host.until_resolves_to(&[1]).await;

    set_offset(setup.faulty, TWO_HOURS_MS);
    setup.stays_up("pay@host-1").await;

    let _other = Host::with_pay(&setup.cluster, 2).await;
    host.until_resolves_to(&[1, 2]).await;
}

#[apply(simulated)]
async fn every_kind_of_request_leaves_a_node_whose_clock_is_ahead_and_stays_away() {
    let setup = Setup::start().await;
    set_offset(setup.faulty, TWO_HOURS_MS);
    let clients = [(); 4].map(|()| setup.client(&setup.faulty_first()));
    let [writer, stale_reader, poller, watcher] = &clients;

    writer.send(open_session()).await.expect("a write that is not idempotent");
    stale_reader.stale().send(list()).await.expect("a stale read");
    let poll = list().query("index", 1).query("wait", "1m");
    poller.poll(poll, Duration::from_secs(60)).await.expect("a long poll");
    watcher.watch(watch_pay()).next().await.expect("a watch");
    assert_eq!(setup.rejections().await, 4.0);

    for client in &clients {
        client.send(list()).await.expect("a later call");
    }
    assert_eq!(setup.rejections().await, 4.0, "a client has returned to the node");
}

#[apply(simulated)]
async fn a_watch_that_a_node_ends_by_its_wrong_clock_resumes_on_another() {
    let setup = Setup::start().await;
    let mut watch = setup.client(&setup.faulty_first()).watch(watch_pay());
    watch.next().await.expect("it begins");
    set_offset(setup.faulty, TWO_HOURS_MS);
    while !matches!(watch.next().await.expect("it goes on"), Item::Resumed { .. }) {}
}

#[apply(simulated)]
async fn a_load_balancer_leads_to_a_node_that_overrules() {
    let setup = Setup::start().await;
    let nodes = [setup.faulty, setup.healthy, setup.leader].map(|node| setup.cluster.api(node));
    let balancer = Balancer::start(nodes.into(), HOUR, Silent::Closed).await;
    let client = setup.client(&format!("http://{}", balancer.address));
    client.send(list()).await.expect("the clock is still right");

    set_offset(setup.faulty, TWO_HOURS_MS);
    for _ in 0..5 {
        client.send(list()).await.expect("another node serves it");
    }
    assert_eq!(setup.rejections().await, 1.0, "the connection to the node is still in use");
}

#[apply(simulated)]
async fn a_node_that_is_cut_off_does_not_overrule_a_revocation_then_or_later() {
    let setup = Setup::start().await;
    let client = setup.client(&setup.endpoints(&[setup.leader, setup.faulty])).stale();
    setup.cluster.network().cut(setup.isolation());
    setup.revoke().await;
    let error = client.send(list()).await.expect_err("the token is revoked");
    assert!(error.is(Code::Unauthenticated), "{error}");

    setup.cluster.network().cut(setup.isolation().into_iter().chain([(CLIENTS, setup.leader)]));
    client.send(list()).await.expect_err("only the node that is cut off responds");
    client.watch(watch_pay()).next().await.expect_err("the same holds for a watch");
}

#[apply(simulated)]
async fn stale_reads_work_without_a_leader_again_once_a_rejection_is_overruled() {
    let mut setup = Setup::start().await;
    set_offset(setup.faulty, TWO_HOURS_MS);
    let client = setup.client(&setup.faulty_first()).stale();
    client.send(list()).await.expect("another node serves it");

    setup.cluster.kill(setup.leader);
    setup.cluster.kill(setup.faulty);
    client.send(list()).await.expect("the last node serves it");
}

#[apply(simulated)]
async fn a_rejection_stands_while_the_other_nodes_are_unreachable() {
    let setup = Setup::start().await;
    set_offset(setup.faulty, TWO_HOURS_MS);
    setup.cluster.network().cut([(CLIENTS, setup.leader), (CLIENTS, setup.healthy)]);
    let client = setup.client(&setup.faulty_first()).retrying_for(HOUR);
    let error = client.send(open_session()).await.expect_err("no node overrules it");
    assert!(error.is(Code::Unauthenticated), "{error}");
    assert_eq!(setup.rejections().await, 1.0, "the call was retried");

    setup.cluster.network().cut([]);
    client.send(open_session()).await.expect("the next call asks the others again");
}

#[apply(simulated)]
async fn a_node_whose_clock_is_behind_does_not_overrule_an_expiry() {
    let setup = Setup::start().await;
    set_offset(setup.faulty, -TWO_HOURS_MS);
    put_secret(&setup.cluster, "team", "B", json!({"grants": ["join pay"], "overlap": "5s"})).await;
    sleep(RECOVERS_WITHIN).await;
    let client = setup.client(&setup.endpoints(&[setup.leader, setup.faulty]));
    let error = client.send(list()).await.expect_err("the secret has expired");
    assert!(error.is(Code::Unauthenticated), "{error}");
}

#[apply(simulated)]
async fn a_tenant_keeps_its_services_when_the_clock_of_the_agents_node_jumps_ahead() {
    let setup = Setup::start().await;
    let (_host, caller) = setup.host_with_tenant().await;
    let pay = json!({"Name": "pay", "Check": {"TTL": "1h", "Status": "passing"}});
    caller.at(0).put("/v1/agent/service/register", &pay).await.expect("registered");
    until_listed(&setup.cluster, RECOVERS_WITHIN, &["a up", "pay@host-1 up"]).await;

    set_offset(setup.faulty, TWO_HOURS_MS);
    setup.stays_up("pay@host-1").await;
    assert_eq!(status(caller.at(0).get("/v1/agent/services").await), 200);
}

#[apply(simulated)]
async fn a_tenant_that_reached_only_a_node_with_a_wrong_clock_returns_with_its_check_results() {
    let setup = Setup::start().await;
    let (_host, caller) = setup.host_with_tenant().await;
    let pay = json!({"Name": "pay", "Check": {"TTL": "1h"}});
    caller.at(0).put("/v1/agent/service/register", &pay).await.expect("registered");
    caller.at(0).put("/v1/agent/check/pass/service:pay", &()).await.expect("reported");

    set_offset(setup.faulty, TWO_HOURS_MS);
    setup.cluster.network().cut([(CLIENTS, setup.leader), (CLIENTS, setup.healthy)]);
    sleep(2 * RECOVERS_WITHIN).await;
    assert_eq!(status(caller.at(0).get("/v1/agent/services").await), 403);
    setup.cluster.network().cut([]);
    set_offset(setup.faulty, 0);
    sleep(RECOVERS_WITHIN).await;
    setup.stays_up("pay@host-1").await;
}

/// S22.
#[apply(simulated)]
async fn an_agent_admits_no_revoked_token_on_the_word_of_a_node_that_is_cut_off() {
    let setup = Setup::start().await;
    let (_host, caller) = setup.host_with_tenant().await;
    setup.cluster.network().cut(setup.isolation());
    setup.revoke().await;
    assert_eq!(status(caller.at(0).get("/v1/agent/services").await), 403);
}
