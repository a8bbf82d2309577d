//! An agent with clusters in several datacenters (invariants S23 and L9).

use std::time::Duration;

use cluster_tests::cluster::Cluster;
use cluster_tests::simulation::certificates;
use cluster_tests::{apply, simulated};
use cluster_tests::{client_in_order, client_in_order_with};
use hickory_proto::rr::RecordType;
use roster_agent::{Remote, Settings};
use roster_client::{Options, Token};
use roster_wire::subscriber::LEASE;
use serde_json::json;
use simulator::MAIN_HOST;
use simulator::network::{Impaired, Impairment, impair};
use tokio::time::{Instant, sleep};

use super::xds::{A_MOMENT, XdsCaller, drain, put, register};
use super::{Host, dns, lasting, settings, status};
use crate::three_nodes;

/// The node ids of `dc2` and `dc3`. Each is also the id of that datacenter's first instance.
const SECOND: u8 = 20;
const THIRD: u8 = 30;

/// Returns three clusters, each with an instance of `pay`, and an agent of the first cluster.
async fn three_datacenters() -> ([Cluster; 3], Host) {
    let start = async |first: u8, name| {
        let cluster =
            three_nodes().nodes(1).first_id(first.into()).set("--datacenter", name).start().await;
        register(&cluster, "pay", first, json!({"hostname": "there"})).await;
        cluster
    };
    let all = [start(1, "dc1").await, start(SECOND, "dc2").await, start(THIRD, "dc3").await];
    sleep(LEASE).await;
    let host = agent_of(&all, settings(1));
    (all, host)
}

/// Starts an agent of the first cluster. That cluster is also among the agent's remote datacenters,
/// as happens when all hosts share one list.
fn agent_of(all: &[Cluster; 3], settings: Settings) -> Host {
    let remote = |(name, place): (&str, usize)| Remote {
        name: name.into(),
        client: client_in_order(&all[place].endpoints(0)),
    };
    let remotes = [("dc2", 1), ("dc3", 2), ("same", 0)].map(remote).into();
    Host::with(&all[0].endpoints(0), None, Settings { remotes, ..settings }, Vec::new())
}

fn between_agent_and(node: u8, impairment: Impairment) -> Impaired {
    impair(impairment, move |a, b| [(a, b), (b, a)].contains(&(MAIN_HOST, node.into())))
}

async fn set_health(cluster: &Cluster, id: u8, status: &str) {
    put(cluster, &format!("apps/pay/instances/{id}/health"), json!({"status": status})).await;
    sleep(A_MOMENT).await;
}

impl Host {
    async fn dig(&self, name: &str) -> String {
        dns::ask(&self.zone, &format!("{name}.roster"), RecordType::A).await
    }
}

#[apply(simulated)]
async fn each_protocol_queries_another_datacenter_by_its_name() {
    let ([home, second, _third], host) = three_datacenters().await;
    register(&home, "pay.dc2", 2, json!({})).await;
    second
        .client()
        .at(SECOND.into())
        .post_once(
            "/v1/sessions",
            "it",
            &json!({"ttl": "1h", "host": {"name": "host-1", "address": "10.2.0.1"}}),
        )
        .await
        .expect("a host");
    for (name, expected) in [
        ("pay.service", "10.0.0.1"),
        ("pay.service.dc2", "10.0.0.20"),
        ("pay.query.dc3", "10.0.0.30"),
        ("pay.service.dc4", "NXDOMAIN"),
        ("host-1.node.dc2", "10.2.0.1"),
    ] {
        assert_eq!(host.dig(name).await, expected, "{name}");
    }
    let port = host.serve_xds();
    for (name, expected) in [
        ("pay", 1),
        ("pay.dc1", 1),
        ("pay.dc2", SECOND),
        ("pay.dc2.dc1", 2),
        ("pay.service.dc3.roster", THIRD),
    ] {
        assert_eq!(XdsCaller::of(port, name).await.takes().await, [expected], "{name}");
    }
    let at = host.port.at(0);
    let get = async |path| at.get(&format!("/v1/{path}")).await.expect(path).json();
    let found = get("health/service/pay?dc=dc2").await[0].take();
    assert_eq!([&found["Service"]["Address"], &found["Node"]["Datacenter"]], ["10.0.0.20", "dc2"]);
    assert_eq!(get("catalog/services?dc=dc3").await, json!({"pay": []}));
    assert_eq!(get("catalog/datacenters").await, json!(["dc1", "dc2", "dc3", "same"]));
    assert_eq!(status(at.get("/v1/health/service/pay?dc=dc4").await), 400);
    let outside = json!({"Node": "n", "Address": "10.0.0.9", "Service": {"Service": "db"}});
    assert_eq!(status(at.put("/v1/catalog/register?dc=dc2", &outside).await), 400);
}

#[apply(simulated)]
async fn callers_fail_over_in_order_if_the_policy_allows_it_and_come_back() {
    let ([home, second, _third], host) = three_datacenters().await;
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    assert_eq!(caller.takes().await, [1]);
    set_health(&home, 1, "unhealthy").await;
    assert!(caller.takes().await.is_empty());
    assert_eq!(
        [host.dig("pay.service").await, host.dig("pay.query").await],
        ["NXDOMAIN", "10.0.0.20"]
    );

    put(&home, "apps/pay", json!({"failover": true})).await;
    // xDS also has the next datacenter, as a second priority.
    let mut expect = async |ids: &[u8]| {
        caller.takes_until(&Vec::from_iter(ids.chunks(1))).await;
        assert_eq!(host.dig("pay.service").await, format!("10.0.0.{}", ids[0]));
    };
    expect(&[SECOND, THIRD]).await;
    assert_eq!(host.dig("pay.service.dc1").await, "NXDOMAIN");
    set_health(&second, SECOND, "unhealthy").await;
    expect(&[THIRD]).await;
    set_health(&second, SECOND, "healthy").await;
    expect(&[SECOND, THIRD]).await;
    let cut = between_agent_and(SECOND, Impairment::Cut);
    expect(&[THIRD, SECOND]).await;
    drop(cut);
    expect(&[SECOND, THIRD]).await;
    set_health(&home, 1, "healthy").await;
    expect(&[1, SECOND]).await;

    // When a whole datacenter dies, self-preservation leaves its instances in service.
    put(&home, "cluster/evictions", json!({"scope": "all", "mode": "suspend", "expires": "1h"}))
        .await;
    register(&home, "pay", 1, json!({"ttl": "1s"})).await;
    expect(&[SECOND, THIRD]).await;
}

#[apply(simulated)]
async fn the_fallback_comes_after_the_other_zones_and_is_never_the_home_cluster() {
    let (all, _) = three_datacenters().await;
    put(&all[0], "apps/pay", json!({"failover": true, "own_zone_first": 1})).await;
    register(&all[0], "pay", 2, json!({"zone": "a"})).await;
    register(&all[1], "pay", SECOND, json!({"zone": "a"})).await;
    let remotes = [("same", &all[0]), ("dc2", &all[1])].map(|(name, cluster)| Remote {
        name: name.into(),
        client: client_in_order(&cluster.endpoints(0)),
    });
    let settings = Settings { remotes: remotes.into(), zone: "a".into(), ..settings(2) };
    let host = Host::with(&all[0].endpoints(0), None, settings, Vec::new());
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    caller.takes_until(&[&[2], &[1], &[SECOND]]).await;
    set_health(&all[0], 1, "unhealthy").await;
    caller.takes_until(&[&[2], &[SECOND]]).await;
}

#[apply(simulated)]
async fn another_datacenter_comes_before_a_version_without_a_share() {
    let ([home, second, third], host) = three_datacenters().await;
    put(&home, "apps/pay", json!({"failover": true, "split": {"v2": 100}})).await;
    register(&home, "pay", 2, json!({"version": "v2"})).await;
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    let mut expect = async |ids: &[u8]| {
        caller.takes_until(&Vec::from_iter(ids.chunks(1))).await;
        assert_eq!(host.dig("pay.service").await, format!("10.0.0.{}", ids[0]));
    };
    expect(&[2, SECOND, 1]).await;
    set_health(&home, 2, "unhealthy").await;
    expect(&[SECOND, THIRD]).await;

    // Each datacenter has its own split.
    put(&second, "apps/pay", json!({"split": {"v2": 100}})).await;
    expect(&[THIRD]).await;
    set_health(&third, THIRD, "unhealthy").await;
    expect(&[1]).await;
    set_health(&home, 1, "unhealthy").await;
    expect(&[SECOND]).await;
}

#[apply(simulated)]
async fn a_silent_home_is_no_reason_to_fail_over() {
    let ([home, _second, _third], host) = three_datacenters().await;
    put(&home, "apps/pay", json!({"failover": true})).await;
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    caller.takes_until(&[&[1], &[SECOND]]).await;
    home.pause(1);
    caller.gets_nothing_for(Duration::from_secs(60)).await;
    for (name, expected) in
        [("pay.service", "10.0.0.1"), ("pay.query", "10.0.0.1"), ("new.query", "Server Failure")]
    {
        assert_eq!(host.dig(name).await, expected, "{name}");
    }
}

#[apply(simulated)]
async fn a_drain_waits_for_callers_in_another_datacenter_also_while_they_move() {
    let ([home, second, _third], host) = three_datacenters().await;
    put(&home, "apps/pay", json!({"failover": true})).await;
    let _far = between_agent_and(SECOND, Impairment::Delay(Duration::from_millis(100)));
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    caller.takes_until(&[&[1], &[SECOND]]).await;
    let moved = caller.takes_until(&[&[SECOND], &[THIRD]]);
    let ((drained, _), ()) = tokio::join!(drain(&home, "pay", 1, LEASE), moved);
    assert!(drained.complete, "{drained:?}");

    set_health(&home, 1, "healthy").await;
    caller.takes_until(&[&[1], &[SECOND]]).await;
    // The caller may turn to its fallback at any time.
    let (held, _) = drain(&second, "pay", SECOND, LEASE).await;
    assert!(!held.complete && held.describe().contains(" of app shop "), "{held:?}");
    caller.takes_until(&[&[1], &[THIRD]]).await;
    assert!(drain(&second, "pay", SECOND, LEASE).await.0.complete);
}

#[apply(simulated)]
async fn a_drain_waits_for_a_caller_of_an_agent_that_watches_its_app_twice() {
    let ([home, _second, _third], host) = three_datacenters().await;
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    caller.takes().await;
    assert_eq!(host.dig("pay.service.same").await, "10.0.0.1");
    sleep(2 * LEASE).await;
    assert!(!drain(&home, "pay", 1, LEASE).await.0.complete);
}

#[apply(simulated)]
async fn a_caller_that_returns_keeps_its_fallback_rather_than_get_one_from_the_data_directory() {
    let (all, _) = three_datacenters().await;
    put(&all[0], "apps/pay", json!({"failover": true})).await;
    let host = agent_of(&all, lasting(2));
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    caller.takes_until(&[&[1], &[SECOND]]).await;
    host.agent.stop_for_restart().await;
    all[1].pause(SECOND.into());
    all[2].pause(THIRD.into());
    set_health(&all[0], 1, "unhealthy").await;
    let again = agent_of(&all, lasting(2));
    let mut caller = caller.returned(again.serve_xds()).await;
    caller.gets_nothing_for(2 * LEASE).await;
    all[1].resume_node(SECOND.into());
    caller.takes_until(&[&[SECOND]]).await;
}

#[apply(simulated)]
async fn a_caller_that_returns_while_it_uses_a_remote_cluster_gets_only_what_that_confirms() {
    let (all, _) = three_datacenters().await;
    put(&all[0], "apps/pay", json!({"failover": true})).await;
    set_health(&all[0], 1, "unhealthy").await;
    set_health(&all[2], THIRD, "unhealthy").await;
    register(&all[1], "pay", SECOND + 1, json!({})).await;
    let host = agent_of(&all, lasting(2));
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    assert_eq!(caller.takes().await, [SECOND, SECOND + 1]);
    sleep(A_MOMENT).await;
    host.agent.stop_for_restart().await;

    // The data directory may still contain an instance that the caller has already dropped.
    let cuts = [SECOND, THIRD].map(|node| between_agent_and(node, Impairment::Cut));
    let host = agent_of(&all, lasting(2));
    let mut caller = caller.returned(host.serve_xds()).await;
    caller.gets_nothing_for(2 * LEASE).await;
    host.agent.stop_for_restart().await;
    drop(cuts);

    all[0].pause(1);
    let host = agent_of(&all, lasting(2));
    let mut caller = caller.returned(host.serve_xds()).await;
    assert_eq!(caller.takes().await, [SECOND, SECOND + 1]);
    let ((drained, _), list) = tokio::join!(drain(&all[1], "pay", SECOND, LEASE), caller.takes());
    assert!(drained.complete && list == [SECOND + 1], "{drained:?} {list:?}");
}

#[apply(simulated)]
async fn a_remote_cluster_that_is_down_delays_no_local_response_and_a_failover_only_once() {
    let ([home, second, _third], host) = three_datacenters().await;
    second.pause(SECOND.into());
    put(&home, "apps/pay", json!({"failover": true})).await;
    let timed = async |name| {
        let began = Instant::now();
        (host.dig(name).await, began.elapsed().as_millis() / 100)
    };
    let mut caller = XdsCaller::of(host.serve_xds(), "pay").await;
    let (far, near, _) =
        tokio::join!(timed("pay.service.dc2"), timed("pay.service"), caller.takes());
    assert_eq!([far, near], [("Server Failure".into(), 30), ("10.0.0.1".into(), 0)]);
    set_health(&home, 1, "unhealthy").await;
    caller.takes_until(&[&[THIRD]]).await;
    for _ in 0..30 {
        assert_eq!(timed("pay.service").await, ("10.0.0.30".into(), 0));
        sleep(A_MOMENT).await;
    }
    assert_eq!(host.metric(r#"remote_up{datacenter="dc2"}"#).await, 0);
    assert_eq!(host.metric(r#"remote_up{datacenter="dc3"}"#).await, 1);
    assert_eq!(status(host.port.at(0).get("/readyz").await), 200);
}

#[apply(simulated)]
async fn a_wrong_token_for_a_remote_cluster_is_reported_before_the_first_query() {
    let home = three_nodes().nodes(1).start().await;
    let plan = three_nodes().nodes(1).first_id(SECOND.into()).set("--certs", certificates());
    let second = plan.set("--allow-unauthenticated", true).start().await;
    let options = Options {
        token: Some(Token::Text(format!("rst_dc1_{}", "A".repeat(43)))),
        ..Options::default()
    };
    let client = client_in_order_with(&format!("http://{}", second.endpoints(0)), options);
    let settings = Settings { remotes: vec![Remote { name: "dc2".into(), client }], ..settings(1) };
    let host = Host::with(&home.endpoints(0), None, settings, Vec::new());
    sleep(LEASE).await;
    assert_eq!(host.metric(r#"remote_rejected{datacenter="dc2"}"#).await, 1);
    assert_eq!(host.dig("pay.service.dc2").await, "Server Failure");
}
