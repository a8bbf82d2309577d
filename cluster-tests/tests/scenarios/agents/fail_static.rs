//! Trouble in Roster does not take a healthy service from an agent's callers (invariant S25).

use std::fs;
use std::time::Duration;

use cluster_tests::client::instance;
use cluster_tests::client_in_order;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use futures::future::{join_all, select_all};
use reqwest::Method;
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use simulator::network::{Impaired, Impairment, impair};
use simulator::{Exit, MAIN_HOST};
use tokio::time::{sleep, timeout};

use super::{
    Host, RECOVERS_WITHIN, node_with_tokens, put_secret, put_token, settings, until_listed,
};
use crate::three_nodes;

const TTL: Duration = Duration::from_secs(15);

/// Starts an agent with a healthy service `pay` on another machine, the one with this `number`.
fn start_other_host(cluster: &Cluster, number: usize) {
    let endpoints = cluster.endpoints(number);
    simulator::spawn(machine(number), &format!("host-{number}"), move || {
        let client = client_in_order(&endpoints);
        async move {
            let pay = super::service(json!({"name": "pay", "port": 80}));
            let _agent = roster_agent::Agent::start(client, settings(number), vec![pay]);
            std::future::pending::<Exit>().await
        }
    });
}

fn machine(number: usize) -> simulator::Host {
    100 + simulator::Host::try_from(number).expect("a small number")
}

fn cut_off(host: simulator::Host) -> Impaired {
    let is_node = |it| (1..=3).contains(&it);
    impair(Impairment::Cut, move |from, to| {
        (from == host && is_node(to)) || (is_node(from) && to == host)
    })
}

async fn has_token_rejected(host: &Host) -> Result<(), &'static str> {
    (host.metric("token_rejected").await == 1).then_some(()).ok_or("it is accepted")
}

#[apply(simulated)]
async fn an_agent_whose_token_is_rejected_serves_its_last_data_and_says_so() {
    let cluster = node_with_tokens().await;
    let client = cluster.client();
    let record = |last: u8| json!({"ip": format!("10.0.0.{last}"), "port": 80, "persistent": true});
    client.at(1).put(&instance("pay", "a"), &record(1)).await.expect("registered");
    let token = put_token(&cluster, json!({"grants": ["read pay"]})).await;
    let host = Host::with(&format!("http://{}", cluster.api(1)), token, settings(1), Vec::new());
    let any = async || host.port.at(0).get("/v1/health/state/any").await.expect("a list").json();
    let before = (host.passing().await, any().await);

    client.at(1).delete("/v1/tokens/hosts").await.expect("revoked");
    client.at(1).put(&instance("pay", "b"), &record(2)).await.expect("registered");
    until("the agent notices", LEASE, async || has_token_rejected(&host).await).await;
    holds_throughout("DNS has the old list", RECOVERS_WITHIN, async || {
        host.resolves_to(&[1]).await
    })
    .await;
    assert_eq!((host.passing().await, any().await), before);
    assert_eq!(host.metric("cache_stale_apps").await, 1);
    let not_ready = host.port.at(0).get("/readyz").await.expect_err("it is not ready");
    assert!(not_ready.to_string().contains("reject the agent's token"), "{not_ready}");

    put_token(&cluster, json!({"grants": ["read pay"]})).await;
    host.until_resolves_to(&[1, 2]).await;
    assert_eq!(host.metric("token_rejected").await, 0);
}

#[apply(simulated)]
async fn after_a_revocation_hosts_get_one_ttl_to_receive_a_new_token() {
    let cluster = node_with_tokens().await;
    let url = format!("http://{}", cluster.api(1));
    let grants = json!({"grants": ["join pay"]});
    let start = async |number, name, services| {
        let token = put_secret(&cluster, name, "A", grants.clone()).await;
        Host::with(&url, Some(token), settings(number), services)
    };
    let caller = start(1, "early", Vec::new()).await;
    let late = start(2, "late", vec![super::service(json!({"name": "pay", "port": 80}))]).await;
    caller.until_resolves_to(&[2]).await;

    for name in ["early", "late"] {
        cluster.client().at(1).delete(&format!("/v1/tokens/{name}")).await.expect("revoked");
    }
    until("an agent without queries notices", LEASE, async || has_token_rejected(&late).await)
        .await;
    sleep(TTL).await;
    caller.put("service/register", json!({"Name": "pay", "Port": 80})).await;
    put_secret(&cluster, "early", "A", grants).await;
    caller.until_resolves_to(&[1, 2]).await;
    holds_throughout("DNS has both hosts", TTL / 2, async || caller.resolves_to(&[1, 2]).await)
        .await;
    caller.until_resolves_to(&[1]).await;
}

#[apply(simulated)]
async fn after_a_long_partition_hosts_get_one_ttl_to_return() {
    let cluster = three_nodes().start().await;
    let caller = Host::with_pay(&cluster, 1).await;
    let own = json!({"Name": "pay", "ID": "removed", "Address": "10.0.0.9", "Port": 80});
    caller.put("service/register", own).await;
    [2, 3].into_iter().for_each(|number| start_other_host(&cluster, number));
    caller.until_resolves_to(&[1, 2, 3, 9]).await;

    let [of_caller, of_late, _of_dead] = [MAIN_HOST, machine(2), machine(3)].map(cut_off);
    caller.put("service/deregister/removed", Value::Null).await;
    sleep(3 * TTL).await;
    drop(of_caller);
    let all_stay = async || caller.resolves_to(&[1, 2, 3]).await;
    holds_throughout("DNS has all hosts", TTL / 2, all_stay).await;
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 up"]).await;
    drop(of_late);
    holds_throughout("DNS has all hosts", TTL / 2, all_stay).await;
    until("the dead host leaves", LEASE, async || caller.resolves_to(&[1, 2]).await).await;
}

#[apply(simulated)]
async fn an_app_whose_hosts_are_all_late_stays_in_the_lists_of_all_services_and_checks() {
    let cluster = three_nodes().start().await;
    let caller = Host::start(&cluster, 1).await;
    start_other_host(&cluster, 2);
    caller.until_resolves_to(&[2]).await;
    let get = async |path| caller.port.at(0).get(path).await.expect("a list").json();
    let lists = async || {
        let checks = get("/v1/health/state/any").await;
        let of_pay =
            checks.as_array().expect("a list").iter().filter(|it| it["ServiceName"] == "pay");
        (get("/v1/catalog/services").await, Vec::from_iter(of_pay.cloned()))
    };
    let before = lists().await;
    assert_eq!((&before.0, before.1.len()), (&json!({"pay": []}), 1));

    let [of_caller, _of_late] = [MAIN_HOST, machine(2)].map(cut_off);
    sleep(3 * TTL).await;
    drop(of_caller);
    let is_listed = async || {
        let now = lists().await;
        (now == before).then_some(()).ok_or(format!("{now:?}"))
    };
    holds_throughout("both lists have the app", TTL - LEASE, is_listed).await;
    assert_eq!(caller.metric("cache_retained_instances").await, 1);
    sleep(TTL).await;
    assert_eq!(lists().await, (json!({}), Vec::new()));
}

#[apply(simulated)]
async fn a_restore_from_an_older_backup_takes_no_instance_from_a_caller() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let backup = simulator::dir().join("backup");
    let download = client.at(1).begin(client.at(1).request(Method::GET, "/v1/backup")).await;
    fs::write(&backup, download.expect("it begins").bytes().await.expect("it ends"))
        .expect("written");
    let caller = Host::start(&cluster, 1).await;
    start_other_host(&cluster, 2);
    caller.until_resolves_to(&[2]).await;

    let late = cut_off(machine(2));
    cluster.kill_all();
    let restore = ["--restore", &backup.display().to_string()];
    for id in cluster.ids() {
        cluster.wipe(id);
        cluster.start(id, if id == 1 { &restore } else { &[] });
    }
    let returns = async {
        until("the caller has the new cluster", RECOVERS_WITHIN, async || {
            (caller.metric("cache_retained_instances").await == 1).then_some(()).ok_or("not yet")
        })
        .await;
        drop(late);
    };
    let stays =
        holds_throughout("DNS has the host", 3 * TTL, async || caller.resolves_to(&[2]).await);
    tokio::join!(returns, stays);
}

#[apply(simulated)]
async fn reads_that_use_up_a_tokens_quotas_block_neither_a_failed_check_nor_its_drain() {
    let cluster = node_with_tokens().await;
    let token = put_token(&cluster, json!({"grants": ["operate *"]})).await;
    let host =
        Host::with(&format!("http://{}", cluster.api(1)), token.clone(), settings(1), Vec::new());
    let check = json!({"TTL": "1h", "Status": "passing"});
    host.put("service/register", json!({"Name": "pay", "Port": 80, "Check": check})).await;
    host.until_resolves_to(&[1]).await;
    sleep(LEASE).await;

    let quotas = json!({"bytes_in_flight": 1, "watches": 1});
    let reader = cluster.client().with_token(token).with_timeout(Duration::from_secs(600));
    let at = reader.at(1);
    let revision = at.list("pay").await.expect("a list").0;
    let idle = format!("/v1/apps/idle/instances?index={revision}&wait=10m");
    let exhaust = async {
        sleep(Duration::from_secs(1)).await;
        put_token(&cluster, json!({"grants": ["operate *"], "quotas": quotas})).await;
        host.put("check/fail/service:pay", Value::Null).await;
        until_listed(&cluster, LEASE, &["pay@host-1 unhealthy"]).await;
        let drain = host.agent.drain("pay", "pay", RECOVERS_WITHIN).await.expect("a result");
        assert!(drain.complete, "{drain:?}");

        until("the cluster raises an alarm", RECOVERS_WITHIN, async || {
            at.list("pay").await.expect_err("reads are rejected");
            let status = cluster.client().at(1).get("/v1/cluster").await.expect("a status").text;
            status.contains("quota-reached").then_some(()).ok_or(status)
        })
        .await;
    };
    tokio::select! {
        () = exhaust => {}
        response = at.get(&idle) => panic!("the long poll has ended: {response:?}"),
    }
}

#[apply(simulated)]
async fn different_blocking_queries_all_block() {
    let cluster = three_nodes().start().await;
    let host = Host::start(&cluster, 1).await;
    let port = host.port.with_timeout(Duration::from_secs(60));
    let at = port.at(0);
    let index =
        at.get("/v1/catalog/node/any").await.expect("a list").consul_index.expect("an index");
    let paths =
        Vec::from_iter((0..150).map(|it| format!("/v1/catalog/node/n{it}?index={index}&wait=10s")));
    let mut queries = Vec::from_iter(paths.iter().map(|path| Box::pin(at.get(path))));
    assert!(timeout(LEASE, select_all(&mut queries)).await.is_err(), "one has returned early");
    assert!(join_all(queries).await.iter().all(Result::is_ok));
}
