//! The named checks of services and hosts, as other hosts see them.

use std::time::Duration;

use cluster_tests::client::instance;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::tenants::{register, secured, start, team};
use super::{Host, RECOVERS_WITHIN, lasting, until_listed};
use crate::three_nodes;

const SOON: Duration = Duration::from_secs(2);

/// Waits until a list of checks has exactly these, each as `NODE ID STATUS`.
async fn until_checks_are(host: &Host, path: &str, limit: Duration, expected: &[&str]) {
    until("the checks are listed", limit, async || {
        let list = host.port.at(0).get(path).await.map_err(|e| e.to_string())?.json();
        let line = |it: &Value| {
            ["Node", "CheckID", "Status"]
                .map(|field| it[field].as_str().unwrap_or_default())
                .join(" ")
        };
        let lines = Vec::from_iter(list.as_array().into_iter().flatten().map(line));
        if lines == expected { Ok(()) } else { Err(format!("{lines:?}")) }
    })
    .await;
}

async fn record(cluster: &Cluster) -> Value {
    cluster
        .client()
        .at(1)
        .get(&instance("pay", "pay@host-1"))
        .await
        .expect("it is registered")
        .json()
}

#[apply(simulated)]
async fn an_instance_with_a_warning_stays_in_dns_but_is_not_passing() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::with_pay(&cluster, 1).await;
    let other = Host::start(&cluster, 2).await;
    host.put("check/update/service:pay", json!({"Status": "warning", "Output": "slow"})).await;
    until_checks_are(&other, "/v1/health/checks/pay", SOON, &["host-1 service:pay warning"]).await;
    assert_eq!(other.passing().await, json!([]));
    other.until_resolves_to(&[1]).await;
    let record = record(&cluster).await;
    assert_eq!([&record["state"], &record["checks"][0]["output"]], ["up", "slow"]);
}

#[apply(simulated)]
async fn a_check_of_the_host_affects_all_its_services_and_survives_a_restart() {
    let cluster = three_nodes().nodes(1).start().await;
    let start = || Host::with(&cluster.endpoints(0), None, lasting(1), Vec::new());
    let host = start();
    for id in ["a", "b"] {
        host.put("service/register", json!({"Name": "pay", "ID": id})).await;
    }
    host.put("check/register", json!({"Name": "disk", "TTL": "1h"})).await;
    until_listed(&cluster, SOON, &["a@host-1 starting", "b@host-1 starting"]).await;
    host.put("check/pass/disk", Value::Null).await;
    until_listed(&cluster, SOON, &["a@host-1 up", "b@host-1 up"]).await;

    host.agent.stop_for_restart().await;
    let host = start();
    host.put("check/fail/disk", Value::Null).await;
    until_listed(&cluster, SOON, &["a@host-1 unhealthy", "b@host-1 unhealthy"]).await;
    until_checks_are(&host, "/v1/health/state/critical", SOON, &["host-1 disk critical"]).await;
    host.put("check/deregister/disk", Value::Null).await;
    until_listed(&cluster, SOON, &["a@host-1 up", "b@host-1 up"]).await;
}

#[apply(simulated)]
async fn a_dead_host_has_a_critical_check_until_it_is_forgotten() {
    let cluster = three_nodes().nodes(1).start().await;
    let dead = Host::with(&cluster.endpoints(0), None, lasting(1), Vec::new());
    let other = Host::start(&cluster, 2).await;
    let all = "/v1/health/state/any";
    until_checks_are(
        &other,
        all,
        SOON,
        &["host-1 serfHealth passing", "host-2 serfHealth passing"],
    )
    .await;
    dead.agent.stop_for_restart().await;
    until_checks_are(
        &other,
        all,
        RECOVERS_WITHIN,
        &["host-1 serfHealth critical", "host-2 serfHealth passing"],
    )
    .await;
    other.put("force-leave/host-1", Value::Null).await;
    until_checks_are(&other, all, SOON, &["host-2 serfHealth passing"]).await;
}

#[apply(simulated)]
async fn changing_output_causes_few_writes() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::with_pay(&cluster, 1).await;
    for (status, writes_max) in [("passing", 0), ("warning", 12), ("critical", 12)] {
        host.put("check/update/service:pay", json!({"Status": status})).await;
        sleep(SOON).await;
        let mut revisions = vec![record(&cluster).await["revision"].take()];
        for second in 0..300 {
            host.put(
                "check/update/service:pay",
                json!({"Status": status, "Output": format!("at {second} s")}),
            )
            .await;
            sleep(Duration::from_secs(1)).await;
            revisions.push(record(&cluster).await["revision"].take());
        }
        revisions.dedup();
        assert!(revisions.len() - 1 <= writes_max, "{status}: {} writes", revisions.len() - 1);
    }
}

#[apply(simulated)]
async fn registering_again_as_passing_renews_a_ttl_check() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::start(&cluster, 1).await;
    for _ in 0..10 {
        host.put(
            "service/register",
            json!({"Name": "pay", "Check": {"TTL": "10s", "Status": "passing"}}),
        )
        .await;
        sleep(Duration::from_secs(8)).await;
        assert_eq!(record(&cluster).await["state"], "up");
    }
}

#[apply(simulated)]
async fn every_change_of_maintenance_has_taken_effect_when_it_returns() {
    let cluster = three_nodes().nodes(1).start().await;
    let host = Host::with_pay(&cluster, 1).await;
    for round in 0..10 {
        for (enable, state) in [(true, "maintenance"), (false, "up")] {
            host.put(&format!("service/maintenance/pay?enable={enable}"), Value::Null).await;
            assert_eq!(record(&cluster).await["state"], state, "round {round}");
        }
    }
}

#[apply(simulated)]
async fn a_client_that_ignores_health_no_longer_sees_a_drained_instance() {
    let cluster = three_nodes().nodes(1).start().await;
    let _host = Host::with_pay(&cluster, 1).await;
    let caller = Host::with_pay(&cluster, 2).await;
    let nodes = async |path| {
        let list = caller.port.at(0).get(path).await.expect("a list").json();
        list.as_array().map(Vec::len)
    };
    assert_eq!(nodes("/v1/health/service/pay").await, Some(2));
    let path = instance("pay", "pay@host-1") + "/override?wait=8s";
    let drain = cluster.client().at(1).put(&path, &json!({"state": "draining"})).await;
    assert_eq!(drain.expect("drained").json()["drain"]["complete"], true);
    for path in ["/v1/health/service/pay", "/v1/catalog/service/pay"] {
        assert_eq!(nodes(path).await, Some(1), "{path}");
    }
}

#[apply(simulated)]
async fn a_caller_with_a_token_cannot_hide_a_check_of_the_host() {
    let cluster = secured().await;
    let (host, port) = start(&cluster).await;
    let caller = team(&cluster, &port, "A", "0s").await;
    assert_eq!(register(&caller, "pay").await, 200);
    host.put("check/register", json!({"Name": "disk", "TTL": "1h"})).await;
    host.put("check/fail/disk", Value::Null).await;
    let passing = json!({"Name": "disk", "TTL": "1h", "Status": "passing"});
    caller.at(0).put("/v1/agent/check/register", &passing).await.expect("it is taken");
    sleep(RECOVERS_WITHIN).await;
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 unhealthy"]).await;

    caller.at(0).put("/v1/agent/check/deregister/disk", &()).await.expect("it is removed");
    let of_service = json!({"Name": "disk", "TTL": "1h", "Status": "passing", "ServiceID": "pay"});
    caller.at(0).put("/v1/agent/check/register", &of_service).await.expect("it is taken");
    sleep(RECOVERS_WITHIN).await;
    until_listed(&cluster, Duration::ZERO, &["pay@host-1 unhealthy"]).await;
}
