//! Tenants: callers that send a token to an agent and act with that token's grants (S22).

use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use reqwest::Method;
use roster_client::{Call, Token};
use serde_json::{Value, json};
use simulator::network::address;
use tokio::time::{Instant, sleep};

use super::{Host, RECOVERS_WITHIN, lasting, node_with_tokens, put_secret, status, until_listed};
use crate::three_nodes;

/// How long an agent may take to notice that a secret is no longer valid.
const NOTICES_WITHIN: Duration = Duration::from_secs(6);

/// Starts an agent whose own token has full access to `cart`. Also returns a client for the port
/// that accepts callers' tokens.
pub(super) async fn start(cluster: &Cluster) -> (Host, Client) {
    let token = format!("rst_host_{}", "H".repeat(43));
    let host =
        Host::with(&format!("http://{}", cluster.api(1)), Some(token), lasting(1), Vec::new());
    let port = host.server.listen_with_tokens(address(simulator::MAIN_HOST, 0));
    (host, Client::new([(0, port.expect("it listens"))].into()))
}

pub(super) async fn secured() -> Cluster {
    let cluster = node_with_tokens().await;
    put_secret(&cluster, "host", "H", json!({"grants": ["join cart"]})).await;
    cluster
}

/// Rotates the secret of the token `team`, which may join `pay`, and returns a client that uses it.
pub(super) async fn team(cluster: &Cluster, port: &Client, letter: &str, overlap: &str) -> Client {
    let body = json!({"grants": ["join pay"], "overlap": overlap});
    port.with_token(Some(put_secret(cluster, "team", letter, body).await))
}

pub(super) async fn register(caller: &Client, app: &str) -> u16 {
    let body = json!({"Name": app, "Check": {"TTL": "1h", "Status": "passing"}});
    status(caller.at(0).put("/v1/agent/service/register", &body).await)
}

pub(super) async fn services(caller: &Client) -> Result<Vec<String>, u16> {
    let response =
        caller.at(0).get("/v1/agent/services").await.map_err(|it| status::<()>(Err(it)))?;
    Ok(response.json().as_object().expect("a map").keys().cloned().collect())
}

#[apply(simulated)]
async fn a_caller_has_the_grants_of_its_token_and_none_of_the_agent() {
    let cluster = secured().await;
    let (host, port) = start(&cluster).await;
    let caller = team(&cluster, &port, "A", "0s").await;
    assert_eq!([register(&host.port, "cart").await, register(&host.port, "pay").await], [200, 403]);
    host.port.at(0).get("/v1/health/service/cart").await.expect("the agent's cache has it");
    assert_eq!([register(&caller, "cart").await, register(&caller, "pay").await], [403, 200]);
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 up"]).await;
    assert_eq!(host.metric("services{health=\"healthy\"}").await, 2);

    let at = caller.at(0);
    assert_eq!(services(&caller).await, Ok(vec!["pay".into()]));
    assert_eq!(at.get("/v1/catalog/services").await.expect("a list").json(), json!({"pay": []}));
    assert_eq!(status(at.get("/v1/health/service/pay").await), 200);
    assert_eq!(status(at.get("/v1/health/service/cart").await), 403);
    assert_eq!(status(at.put("/v1/agent/check/fail/service:cart", &()).await), 404);
    let outside = json!({"Node": "rds", "Address": "10.0.0.9", "Service": {"Service": "cart"}});
    assert_eq!(status(at.put("/v1/catalog/register", &outside).await), 403);
    at.put("/v1/agent/service/deregister/cart", &()).await.expect("it has none");
    assert_eq!(services(&host.port).await, Ok(vec!["cart".into()]));

    cluster
        .client()
        .at(1)
        .put("/v1/hosts/host-1/drain?force=true", &json!({}))
        .await
        .expect("drained");
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 draining"]).await;
    host.agent.stop().await;
    until_listed(&cluster, Duration::ZERO, &[]).await;
}

#[apply(simulated)]
async fn a_token_is_accepted_where_consul_accepts_it_and_nothing_works_without_a_valid_one() {
    let cluster = secured().await;
    let (_host, port) = start(&cluster).await;
    let token = put_secret(&cluster, "reader", "A", json!({"grants": ["read *"]})).await;
    let at = port.at(0);
    let path = "/v1/catalog/services";
    let in_header = at.request(Method::GET, path).header("x-consul-token", &token);
    assert_eq!(status(at.send(in_header.header("host", "host.docker.internal")).await), 200);
    assert_eq!(status(at.get(&format!("{path}?token={token}")).await), 200);
    assert_eq!(register(&port.with_token(Some(token.clone())), "pay").await, 403);
    for wrong in
        [None, Some("secret".into()), Some(token.replace('A', "B")), Some("rst_x_y".into())]
    {
        for path in [path, "/v1/agent/services", "/metrics", "/v1/kv/a"] {
            assert_eq!(
                status(port.with_token(wrong.clone()).at(0).get(path).await),
                403,
                "{wrong:?}"
            );
        }
    }
}

#[apply(simulated)]
async fn no_string_is_accepted_as_a_token_just_because_the_nodes_check_none() {
    let cluster = three_nodes().nodes(1).start().await;
    let (_host, port) = start(&cluster).await;
    assert_eq!(register(&port.with_token(Some("rst_any_text".into())), "pay").await, 403);
}

#[apply(simulated)]
async fn a_token_is_not_sent_unencrypted_to_a_node_that_the_hosts_client_discovered() {
    let mut cluster = three_nodes().start().await;
    let host = roster_client::Client::new(&cluster.api(1).to_string()).expect("a client");
    let ask = async |client: &roster_client::Client| {
        client.send(Call::get("/v1/apps".into())).await.is_ok()
    };
    assert!(ask(&host).await);
    sleep(RECOVERS_WITHIN).await;
    let tenant = host.with_token(Token::Text("rst_any_text".into())).expect("a client");
    assert!(ask(&tenant).await);
    cluster.kill(1);
    assert_eq!([ask(&host).await, ask(&tenant).await], [true, false]);
}

#[apply(simulated)]
async fn the_services_of_a_token_outlast_a_restart_of_the_agent_without_nodes() {
    let mut cluster = secured().await;
    let (host, port) = start(&cluster).await;
    let token = put_secret(&cluster, "team", "A", json!({"grants": ["join pay"]})).await;
    assert_eq!(register(&port.with_token(Some(token.clone())), "pay").await, 200);
    host.agent.stop_for_restart().await;
    cluster.kill_all();

    let (_host, port) = start(&cluster).await;
    sleep(RECOVERS_WITHIN).await;
    let caller = port.with_token(Some(token.clone()));
    caller.at(0).put("/v1/agent/check/fail/service:pay", &()).await.expect("it is taken");
    assert_eq!(services(&port.with_token(Some(token.replace('A', "B")))).await, Err(500));
    cluster.start_all();
    until_listed(&cluster, RECOVERS_WITHIN, &["pay@host-1 unhealthy"]).await;
    let events = cluster.client().at(1).events("app=pay&kind=instance").await.expect("events");
    assert_eq!(events.len(), 2, "it has never left: {events:?}");
}

#[apply(simulated)]
async fn a_rotation_keeps_the_services_and_locks_out_the_old_secret_even_in_a_blocking_query() {
    let cluster = secured().await;
    let (_host, port) = start(&cluster).await;
    let old = team(&cluster, &port, "A", "0s").await.with_timeout(Duration::from_secs(90));
    assert_eq!(register(&old, "pay").await, 200);
    let path = "/v1/health/service/pay";
    let index = old.at(0).get(path).await.expect("a list").consul_index.expect("an index");
    let blocked = async { status(old.at(0).get(&format!("{path}?index={index}&wait=1m")).await) };
    let rotate = async {
        sleep(Duration::from_secs(1)).await;
        let new = team(&cluster, &port, "B", "10s").await;
        assert_eq!(services(&new).await, Ok(vec!["pay".into()]));
        // Callers with the valid secret are unaffected, whichever secret the agent saw last.
        let until = Instant::now() + Duration::from_secs(10) + NOTICES_WITHIN;
        while Instant::now() < until {
            drop(services(&old).await);
            new.at(0).get(&format!("{path}?consistent")).await.expect("a list");
            sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(services(&old).await, Err(403));
        new.at(0).put("/v1/agent/check/fail/service:pay", &()).await.expect("it is taken");
    };
    assert_eq!(tokio::join!(blocked, rotate).0, 403);
    sleep(RECOVERS_WITHIN).await;
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 unhealthy"]).await;
}

#[apply(simulated)]
async fn the_services_of_a_revoked_token_do_not_return_with_a_new_one_of_its_name() {
    let cluster = secured().await;
    let (host, port) = start(&cluster).await;
    let revoke = async || cluster.client().at(1).delete("/v1/tokens/team").await.expect("revoked");
    let old = team(&cluster, &port, "A", "0s").await;
    assert_eq!(register(&old, "pay").await, 200);
    revoke().await;
    let new = team(&cluster, &port, "B", "0s").await;
    assert_eq!((services(&new).await, services(&old).await), (Ok(Vec::new()), Err(403)));
    sleep(RECOVERS_WITHIN).await;
    until_listed(&cluster, Duration::ZERO, &[]).await;

    assert_eq!(register(&new, "pay").await, 200);
    revoke().await;
    let dir = lasting(1).data_dir.expect("a directory").join("tokens/team");
    assert!(dir.exists());
    until("the agent has forgotten the token", NOTICES_WITHIN, async || {
        if dir.exists() { Err("its directory exists") } else { Ok(()) }
    })
    .await;
    assert_eq!(host.metric("services{health=\"healthy\"}").await, 0);
    assert_eq!(status(new.at(0).put("/v1/agent/check/pass/service:pay", &Value::Null).await), 403);
}

#[apply(simulated)]
async fn many_revocations_do_not_delay_the_next_one() {
    let cluster = secured().await;
    let (_host, port) = start(&cluster).await;
    let mut callers = Vec::new();
    for number in 0..=100 {
        let name = format!("team-{number}");
        let token = put_secret(&cluster, &name, "A", json!({"grants": ["read pay"]})).await;
        callers.push(port.with_token(Some(token)));
        assert_eq!(services(&callers[number]).await, Ok(Vec::new()));
    }
    let admin = cluster.client();
    let revoke = async |number| {
        admin.at(1).delete(&format!("/v1/tokens/team-{number}")).await.expect("revoked")
    };
    let until_rejected = async |number: usize| {
        until("the token is rejected", NOTICES_WITHIN, async || {
            services(&callers[number]).await.err().ok_or("it is accepted")
        })
        .await
    };

    join_all((0..100).map(&revoke)).await;
    assert_eq!(until_rejected(99).await, 403);
    revoke(100).await;
    assert_eq!(until_rejected(100).await, 403);
}

#[apply(simulated)]
async fn the_services_of_a_token_return_to_a_cluster_that_was_empty_for_a_while() {
    let mut cluster = secured().await;
    let (_host, port) = start(&cluster).await;
    assert_eq!(register(&team(&cluster, &port, "A", "0s").await, "pay").await, 200);
    cluster.kill_all();
    cluster.wipe(1);
    cluster.start_all();
    sleep(RECOVERS_WITHIN).await;
    team(&cluster, &port, "A", "0s").await;
    until_listed(&cluster, RECOVERS_WITHIN, &["pay@host-1 up"]).await;
}

#[apply(simulated)]
async fn a_token_gets_no_more_services_and_checks_than_its_quota_and_the_agent_allow() {
    let cluster = secured().await;
    let (_host, port) = start(&cluster).await;
    let small = json!({"grants": ["join *"], "quotas": {"objects": 3}});
    let small = port.with_token(Some(put_secret(&cluster, "small", "A", small).await));
    assert_eq!(register(&small, "pay").await, 200);
    for apart in (0..10).map(Duration::from_millis) {
        let attempt = async |place: u32| {
            sleep(apart * place).await;
            register(&small, "more").await
        };
        assert_eq!(join_all((0..3).map(attempt)).await, [403; 3]);
    }
    assert_eq!(services(&small).await, Ok(vec!["pay".into()]));

    let caller = team(&cluster, &port, "A", "0s").await;
    let mut statuses = Vec::new();
    for id in 0..33 {
        let body =
            json!({"Name": "pay", "ID": id.to_string(), "Checks": vec![json!({"TTL": "1h"}); 32]});
        statuses.push(status(caller.at(0).put("/v1/agent/service/register", &body).await));
    }
    assert_eq!((statuses[0], statuses[32]), (200, 429));
}
