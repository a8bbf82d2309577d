//! An agent watches the apps that its host looks up, and reports an error when it has no data.

use std::time::Duration;

use cluster_tests::client::instance;
use cluster_tests::cluster::Cluster;
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use reqwest::Method;
use roster_agent::dns::{self, Zone};
use roster_wire::consul::SETTLES_IN;
use roster_wire::subscriber::LEASE;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::dns::cluster_with;
use super::{Host, RECOVERS_WITHIN, lasting, node_with_tokens, put_token, service, settings};
use crate::three_nodes;

const SERVFAIL: &str = "Server Failure";

async fn cluster_of(apps: &[&str]) -> Cluster {
    cluster_with(apps.iter().map(|app| json!({"app": app, "id": "a", "port": 80})).collect()).await
}

async fn subscribers(cluster: &Cluster, app: &str) -> Vec<Value> {
    let list = cluster.client().at(1).get(&format!("/v1/apps/{app}/subscribers")).await;
    list.expect("a list").json()["subscribers"].as_array().cloned().expect("a list")
}

/// Drains the instance `a`, waits for the drain to complete, and returns how long that took.
async fn drain(cluster: &Cluster, app: &str) -> Duration {
    let client = cluster.client().with_timeout(RECOVERS_WITHIN);
    let began = Instant::now();
    let path = instance(app, "a") + "/override?wait=15s";
    let response = client.at(1).put(&path, &json!({"state": "draining"})).await.expect("drained");
    assert_eq!(response.json()["drain"]["complete"], true);
    began.elapsed()
}

#[apply(simulated)]
async fn an_agent_watches_an_app_from_the_first_query_until_the_queries_stop() {
    let cluster = cluster_of(&["pay", "cart", "named", "other"]).await;
    let host = Host::start(&cluster, 1).await;
    Zone::new(&host.agent, dns::Settings::of(vec!["named".into()])).expect("a zone");
    assert_eq!([host.resolve("pay").await, host.resolve("cart").await], ["10.0.0.1"; 2]);
    host.put("service/register", json!({"Name": "shop"})).await;
    sleep(2 * LEASE).await;
    for (app, count) in [("pay", 1), ("cart", 1), ("named", 1), ("other", 0)] {
        assert_eq!(subscribers(&cluster, app).await.len(), count, "{app}");
    }
    let follower = &subscribers(&cluster, "pay").await[0];
    assert!(follower["id"].as_str().is_some_and(|id| id.starts_with("host-1-")), "{follower}");
    assert_eq!((&follower["behind"], &follower["app"]), (&json!(0), &json!("shop")));
    drain(&cluster, "pay").await;
    assert_eq!(host.resolve("pay").await, "NXDOMAIN");

    for _ in 0..11 {
        sleep(Duration::from_secs(60)).await;
        host.resolve("pay").await;
    }
    for (app, count) in [("pay", 1), ("cart", 0), ("named", 1)] {
        assert_eq!(subscribers(&cluster, app).await.len(), count, "{app}");
    }
}

#[apply(simulated)]
async fn a_drain_that_races_with_the_first_query_completes_only_when_the_agent_has_seen_it() {
    let apps = Vec::from_iter((0..40).map(|number| format!("app-{number}")));
    let cluster = cluster_of(&Vec::from_iter(apps.iter().map(String::as_str))).await;
    let host = Host::start(&cluster, 1).await;
    sleep(LEASE).await;
    for (delay_ms, pair) in (0..).zip(apps.chunks(2)) {
        // The drain of the first app goes to the existing watch, which does not cover the second.
        host.resolve(&pair[0]).await;
        sleep(Duration::from_millis(200)).await;
        let drained = async |app| {
            sleep(Duration::from_millis(delay_ms)).await;
            drain(&cluster, app).await;
            assert_eq!(host.resolve(app).await, "NXDOMAIN", "{app} after {delay_ms} ms");
        };
        tokio::join!(host.resolve(&pair[1]), drained(&pair[0]), drained(&pair[1]));
    }
}

#[apply(simulated)]
async fn a_second_query_does_not_hide_the_first_from_a_drain() {
    let cluster = cluster_of(&["pay", "cart"]).await;
    let host = Host::start(&cluster, 1).await;
    sleep(LEASE).await;
    for app in ["pay", "cart"] {
        host.resolve(app).await;
        sleep(Duration::from_millis(5)).await;
    }
    drain(&cluster, "pay").await;
    assert_eq!(host.resolve("pay").await, "NXDOMAIN");
}

#[apply(simulated)]
async fn more_apps_than_fit_into_one_request_are_all_watched() {
    let apps = Vec::from_iter((0..900).map(|number| format!("{number:063}")));
    let cluster = cluster_of(&Vec::from_iter(apps.iter().map(String::as_str))).await;
    let host = Host::start(&cluster, 1).await;
    join_all(apps.iter().map(|app| host.resolve(app))).await;
    sleep(LEASE).await;
    assert_eq!(host.metric("cache_apps").await, 900);
    for app in [&apps[0], &apps[899]] {
        assert!(drain(&cluster, app).await < LEASE);
        assert_eq!(host.resolve(app).await, "NXDOMAIN");
    }
}

#[apply(simulated)]
async fn an_agent_that_restarts_beside_a_frozen_node_tries_the_others_before_it_responds() {
    let cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let endpoints = cluster.endpoints(followers[0] as usize - 1);
    let client = cluster.client();
    let record = json!({"ip": "10.0.0.1", "persistent": true});
    for app in ["pay", "cart"] {
        client.at(leader).put(&instance(app, "a"), &record).await.expect("registered");
    }
    let host = Host::with(&endpoints, None, lasting(1), Vec::new());
    assert_eq!(host.resolve("pay").await, "10.0.0.1");
    host.agent.stop_for_restart().await;
    client.at(leader).delete(&instance("pay", "a")).await.expect("removed");
    cluster.pause(followers[0]);
    let host = Host::with(&endpoints, None, lasting(1), Vec::new());
    let responses = tokio::join!(host.resolve("pay"), host.resolve("cart"));
    assert_eq!(responses, ("NXDOMAIN".into(), "10.0.0.1".into()));
}

#[apply(simulated)]
async fn an_agent_that_restarts_without_nodes_serves_its_cache_and_never_claims_an_app_is_absent() {
    let mut cluster = cluster_of(&["pay", "cart"]).await;
    let start = |cluster: &Cluster| Host::with(&cluster.endpoints(0), None, lasting(1), Vec::new());
    let host = start(&cluster);
    assert_eq!([host.resolve("pay").await, host.resolve("none").await], ["10.0.0.1", "NXDOMAIN"]);
    let services = async |host: &Host| {
        host.port.at(0).get("/v1/catalog/services").await.expect("a list").json()
    };
    let cached = (host.passing().await, services(&host).await);
    cluster.kill_all();
    sleep(LEASE).await;
    let unknown = host.port.at(0).get("/v1/health/service/none").await;
    assert_eq!(unknown.expect_err("it may have instances by now").status(), Some(500));
    host.agent.stop_for_restart().await;

    let host = start(&cluster);
    for (app, expected) in [("pay", "10.0.0.1"), ("cart", SERVFAIL), ("none", SERVFAIL)] {
        assert_eq!(host.resolve(app).await, expected, "{app}");
    }
    assert_eq!((host.passing().await, services(&host).await), cached);
    host.agent.stop_for_restart().await;

    // Once nodes are reachable, the agent does not serve persisted instances that were drained in
    // the meantime.
    cluster.start_all();
    cluster.ready().await;
    drain(&cluster, "pay").await;
    assert_eq!(start(&cluster).resolve("pay").await, "NXDOMAIN");
}

#[apply(simulated)]
async fn random_names_cost_few_requests() {
    let cluster = cluster_of(&["pay"]).await;
    let host = Host::start(&cluster, 1).await;
    let began = Instant::now();
    let client = async |client| {
        for number in 0..30 {
            assert_eq!(host.resolve(&format!("none-{client}-{number}")).await, "NXDOMAIN");
        }
    };
    join_all((0..50).map(client)).await;
    let allowed = 12 + began.elapsed().as_millis() as u64 / 100;
    assert!(host.metric("cache_lookups_total").await <= allowed);
    assert_eq!(host.resolve("pay").await, "10.0.0.1");
    assert_eq!(host.metric("cache_apps").await, 1);
}

#[apply(simulated)]
async fn identical_blocking_queries_are_coalesced_and_a_drain_lets_their_clients_settle() {
    let cluster = cluster_of(&["pay", "cart"]).await;
    let host = Host::start(&cluster, 1).await;
    let port = host.port.with_timeout(Duration::from_secs(60));
    let block_on = async |path: &str| {
        let index = port.at(0).get(path).await.expect("a list").consul_index.expect("an index");
        let query = format!("{path}?index={index}");
        join_all((0..20).map(async |_| port.at(0).get(&query).await.expect("a list").json())).await
    };
    let change = async |expected: usize, app| {
        sleep(2 * LEASE).await;
        assert_eq!(subscribers(&cluster, app).await.len(), expected);
        drain(&cluster, app).await
    };
    host.resolve("cart").await;
    let both = async { (change(1, "cart").await, change(1, "pay").await) };
    let (responses, (of_cart, of_pay)) = tokio::join!(block_on("/v1/health/service/pay"), both);
    assert!(responses.iter().all(|it| *it == json!([])));
    assert!(of_cart < SETTLES_IN && SETTLES_IN <= of_pay, "{of_cart:?} {of_pay:?}");

    cluster.client().at(1).register("all", "a", "1m").await.expect("registered");
    tokio::join!(block_on("/v1/health/state/any"), change(1, "all"));
}

#[apply(simulated)]
async fn a_blocking_query_that_joins_a_longer_one_ends_after_its_own_wait() {
    let cluster = cluster_of(&["pay"]).await;
    let host = Host::start(&cluster, 1).await;
    let port = host.port.with_timeout(Duration::from_secs(60));
    let get = async |query: &str| {
        let list = port.at(0).get(&format!("/v1/catalog/services?{query}")).await;
        list.expect("a list").consul_index.expect("an index")
    };
    let index = get("").await;
    let long = async { get(&format!("index={index}&wait=30s")).await };
    let short = async {
        sleep(Duration::from_secs(1)).await;
        // An unrelated write raises the index of the agent's cached response, but wakes no query.
        let session = json!({"ttl": "1m"});
        cluster.client().at(1).post_once("/v1/sessions", "key", &session).await.expect("a session");
        assert!(get("").await > index);
        timeout(Duration::from_secs(2), get(&format!("index={index}&wait=1s"))).await
    };
    let (_, short) = tokio::join!(long, short);
    short.expect("the short query does not wait for the long one");
}

#[apply(simulated)]
async fn concurrent_identical_lists_share_a_request_to_the_nodes() {
    let cluster = cluster_of(&["pay"]).await;
    let host = Host::start(&cluster, 1).await;
    let path = "/v1/catalog/services";
    let lists = join_all((0..20).map(async |_| host.port.at(0).get(path).await)).await;
    assert!(lists.into_iter().all(|list| list.expect("a list").json()["pay"].is_array()));
    let metrics = Metrics::of(&cluster.client().at(1)).await.expect("metrics");
    // There are two requests, because the first may miss a write that preceded the other lists.
    assert_eq!(metrics.sum("roster_http_requests_total", &[("route", path)]), Some(2.0));
}

#[apply(simulated)]
async fn a_client_woken_by_any_change_then_reads_it_even_if_the_cache_gets_it_late() {
    let cluster = node_with_tokens().await;
    let client = cluster.client();
    let record = json!({"ip": "10.0.0.1", "port": 80, "persistent": true});
    client.at(1).put(&instance("pay", "a"), &record).await.expect("registered");
    let token = put_token(&cluster, json!({"grants": ["read pay"]})).await;
    let host =
        Host::with(&format!("http://{}", cluster.api(1)), token.clone(), settings(1), Vec::new());
    let port = host.port.with_timeout(RECOVERS_WITHIN);
    let any = async |index: &str| {
        let list = port.at(0).get(&format!("/v1/health/state/any?index={index}")).await;
        list.expect("a list").consul_index.expect("an index")
    };
    let index = any("0").await;
    let as_traefik = async {
        while any(&index).await == index {}
        host.passing().await
    };
    let change = async {
        sleep(LEASE).await;
        host.passing().await;
        // Use up the token's watch quota, so that the cache cannot get a new watch.
        let same_token = client.with_token(token.clone());
        let watch =
            same_token.at(1).begin(same_token.at(1).request(Method::GET, "/v1/watch")).await;
        let _watch = watch.expect("it begins");
        put_token(&cluster, json!({"grants": ["read pay"], "quotas": {"watches": 1}})).await;
        client.at(1).put(&instance("pay", "b"), &record).await.expect("registered");
        sleep(LEASE).await;
    };
    let (read, ()) = tokio::join!(as_traefik, change);
    assert_eq!(read.as_array().map(Vec::len), Some(2));
}

#[apply(simulated)]
async fn a_list_that_the_token_may_no_longer_read_is_not_served_in_an_outage() {
    let mut cluster = node_with_tokens().await;
    let token = put_token(&cluster, json!({"grants": ["read pay"]})).await;
    let host = Host::with(&format!("http://{}", cluster.api(1)), token, settings(1), Vec::new());
    let status = async || host.port.at(0).get("/v1/health/state/any").await.err()?.status();
    assert_eq!(status().await, None);
    put_token(&cluster, json!({"grants": []})).await;
    assert_eq!(status().await, Some(403));
    cluster.kill_all();
    assert_eq!(status().await, Some(500));
}

#[apply(simulated)]
async fn a_blocking_query_sees_an_app_appear_in_any_case_variant() {
    let cluster = cluster_of(&["other"]).await;
    let host = Host::start(&cluster, 1).await;
    let port = host.port.with_timeout(RECOVERS_WITHIN);
    let path = "/v1/health/service/orders";
    let index = port.at(0).get(path).await.expect("a list").consul_index.expect("an index");
    let at = port.at(0);
    let query = format!("{path}?index={index}");
    let register = async {
        sleep(LEASE).await;
        let record = json!({"ip": "10.0.0.1", "port": 80});
        cluster.client().at(1).put(&instance("Orders", "a"), &record).await.expect("registered");
    };
    let (response, ()) = tokio::join!(at.get(&query), register);
    assert_eq!(response.expect("a list").json()[0]["Service"]["Service"], "Orders");
}

#[apply(simulated)]
async fn what_the_cluster_has_rejected_stays_out_after_a_restart_without_nodes() {
    let mut cluster = node_with_tokens().await;
    let token = put_token(&cluster, json!({"grants": ["join pay"]})).await;
    let pay = |last: u8| {
        service(json!({"name": "pay", "id": last.to_string(), "ip": format!("10.0.0.{last}")}))
    };
    let endpoint = format!("http://{}", cluster.api(1));
    let host = Host::with(&endpoint, token.clone(), lasting(1), vec![pay(1)]);
    host.until_resolves_to(&[1]).await;
    put_token(&cluster, json!({"grants": ["join pay"], "quotas": {"bytes": 1}})).await;
    host.agent.set_services(vec![pay(1), pay(2)]);
    assert!(host.agent.flush("2").await.is_some(), "it is rejected");
    cluster.kill_all();
    host.agent.stop_for_restart().await;
    let host = Host::with(&endpoint, token, lasting(1), vec![pay(1), pay(2), pay(3)]);
    holds_throughout("DNS omits it", RECOVERS_WITHIN, async || host.resolves_to(&[1, 3]).await)
        .await;
}

#[apply(simulated)]
async fn dns_has_nothing_that_the_cluster_rejects_and_a_lost_grant_costs_only_its_app() {
    let cluster = node_with_tokens().await;
    let client = cluster.client();
    let record = json!({"ip": "10.0.0.9", "persistent": true});
    for app in ["pay", "cart"] {
        client.at(1).put(&instance(app, "a"), &record).await.expect("registered");
    }
    let token = put_token(&cluster, json!({"grants": ["read pay", "read cart", "join own"]})).await;
    let host = Host::with(&format!("http://{}", cluster.api(1)), token, settings(1), Vec::new());
    assert_eq!(host.resolve("cart").await, "10.0.0.9");
    for hangs_up_after_ms in 1..20 {
        let at = host.port.at(0);
        let body = json!({"Name": "pay", "Port": 80});
        let register = at.put("/v1/agent/service/register", &body);
        drop(timeout(Duration::from_millis(hangs_up_after_ms), register).await);
        holds_throughout("DNS omits it", Duration::from_millis(300), async || {
            host.resolves_to(&[9]).await
        })
        .await;
        assert_eq!(at.get("/v1/agent/services").await.expect("a list").json(), json!({}));
    }

    put_token(&cluster, json!({"grants": ["read pay", "join own"]})).await;
    client.at(1).delete(&instance("pay", "a")).await.expect("removed");
    until("DNS has the change", LEASE, async || host.resolves_to(&[]).await).await;
    assert_eq!(host.resolve("cart").await, SERVFAIL);
    let rejection =
        host.port.at(0).get("/v1/health/service/cart").await.expect_err("it is rejected");
    assert_eq!(rejection.status(), Some(403));
}
