//! Drains that wait for subscribers, and the caches that are such subscribers (invariant S20).

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_client::{
    Client, DrainView, InstanceCache, Item, Options, Registration, Watch, WatchRequest,
};
use roster_wire::subscriber::SubscriberList;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::three_nodes;

const LIMIT: Duration = Duration::from_secs(30);
const AT_ONCE: Duration = Duration::from_millis(500);

/// Time after which a node that has started knows its subscribers.
const SETTLED: Duration = Duration::from_secs(5);

/// Returns a client of the app `shop` that asks only these nodes, in this order.
fn client(cluster: &Cluster, nodes: &[u64]) -> Client {
    let endpoints = Vec::from_iter(nodes.iter().map(|node| cluster.api(*node).to_string()));
    let options = Options { app: Some("shop".into()), ..Options::default() };
    Client::with(&endpoints.join(","), options).expect("a client")
}

async fn register(cluster: &Cluster, id: &str) {
    let registration = Registration { persistent: true, ..Registration::default() };
    client(cluster, &[1, 2, 3]).register("pay", id, &registration).await.expect("it is registered");
}

async fn cluster_with(instances: &[&str]) -> Cluster {
    let cluster = three_nodes().start().await;
    for id in instances {
        register(&cluster, id).await;
    }
    sleep(SETTLED).await;
    cluster
}

async fn follow(cluster: &Cluster, nodes: &[u64]) -> InstanceCache {
    client(cluster, nodes).follow_instances("pay").await.expect("a cache")
}

/// Opens a watch that has promised to acknowledge, but is not read any more.
async fn hanging(cluster: &Cluster, node: u64) -> Watch {
    let (apps, subscriber) = (vec!["pay".into()], Some("hangs".into()));
    let mut watch =
        client(cluster, &[node]).watch(WatchRequest { apps, subscriber, ..Default::default() });
    while !matches!(watch.next().await.expect("an item"), Item::InitialStateEnd { .. }) {}
    watch
}

/// Drains an instance through a node, and returns the result with the time that it took.
async fn drain(cluster: &Cluster, node: u64, id: &str) -> (DrainView, Duration) {
    let began = Instant::now();
    let path = format!("/v1/apps/pay/instances/{id}/health?wait=30s");
    let client = cluster.client().with_timeout(LIMIT * 2);
    let answer = client.at(node).put(&path, &json!({"status": "draining"})).await.expect("a drain");
    (serde_json::from_value(answer.json()["drain"].take()).expect("its end"), began.elapsed())
}

fn ids(cache: &InstanceCache) -> Vec<String> {
    cache.instances().iter().map(|instance| instance.id.to_string()).collect()
}

#[apply(simulated)]
async fn a_drain_returns_once_the_caches_at_all_nodes_have_it() {
    let cluster = cluster_with(&["a", "b"]).await;
    let caches =
        [follow(&cluster, &[1]).await, follow(&cluster, &[2]).await, follow(&cluster, &[3]).await];
    let before = cluster.client().at(1).list("pay").await.expect("a list").0;
    let listed = cluster.client().at(2).get("/v1/apps/pay/subscribers").await.expect("a list");
    let listed = listed.parse::<SubscriberList>().subscribers;
    let mut nodes = Vec::from_iter(listed.iter().map(|it| (it.node.as_str(), it.app.as_deref())));
    nodes.sort_unstable();
    assert_eq!(nodes, [("1", Some("shop")), ("2", Some("shop")), ("3", Some("shop"))]);

    let (drain, took) = drain(&cluster, 1, "a").await;
    assert!(drain.complete && took < AT_ONCE, "{drain:?} after {took:?}");
    assert_eq!(caches.each_ref().map(ids), [["b"]; 3]);
    let after = cluster.client().at(1).list("pay").await.expect("a list").0;
    assert_eq!(after, before + 1, "only the drain itself is in the log");
}

#[apply(simulated)]
async fn a_drain_waits_for_a_call_that_has_chosen_the_instance() {
    let cluster = cluster_with(&["a"]).await;
    let cache = follow(&cluster, &[2]).await;
    let (chosen, call_takes) = (cache.choose().expect("an instance"), Duration::from_secs(3));
    let call = async {
        sleep(call_takes).await;
        drop(chosen);
    };
    let ((drain, took), ()) = tokio::join!(drain(&cluster, 1, "a"), call);
    assert!(drain.complete && (call_takes..call_takes + AT_ONCE).contains(&took), "{took:?}");
    assert!(cache.choose().is_none());
}

#[apply(simulated)]
async fn a_subscriber_that_hangs_delays_a_drain_to_its_limit_and_is_named() {
    let cluster = cluster_with(&["a"]).await;
    let (_cache, _watch) = (follow(&cluster, &[2]).await, hanging(&cluster, 3).await);
    let (drain, took) = drain(&cluster, 1, "a").await;
    assert!(!drain.complete && (LIMIT..LIMIT + AT_ONCE).contains(&took), "{took:?}");
    let [lacking] = &drain.lacking[..] else { panic!("{drain:?}") };
    assert_eq!((lacking.id.as_deref(), lacking.node.as_str()), (Some("hangs"), "3"));
}

#[apply(simulated)]
async fn an_acknowledgement_counts_at_any_node() {
    let cluster = cluster_with(&["a"]).await;
    let mut watch = hanging(&cluster, 3).await;
    let acknowledge = async {
        loop {
            if let Ok(Item::AckRequested { subscriber, revision }) = watch.next().await {
                return client(&cluster, &[2]).acknowledge(&subscriber, revision).await;
            }
        }
    };
    let ((drain, took), acknowledged) = tokio::join!(drain(&cluster, 1, "a"), acknowledge);
    assert!(acknowledged.is_ok() && drain.complete && took < AT_ONCE, "{drain:?} after {took:?}");
}

#[apply(simulated)]
async fn a_node_that_does_not_answer_is_named() {
    let mut cluster = cluster_with(&["a"]).await;
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.kill(followers[0]);
    let (drain, took) = drain(&cluster, leader, "a").await;
    assert_eq!((drain.complete, drain.unanswered_nodes), (false, vec![followers[0].to_string()]));
    assert!((LIMIT..LIMIT + AT_ONCE).contains(&took), "{took:?}");
}

#[apply(simulated)]
async fn a_node_that_has_restarted_waits_for_the_subscribers_that_it_has_forgotten() {
    let mut cluster = cluster_with(&["a", "b"]).await;
    let (leader, followers) = cluster.leader_and_followers().await;
    // This client knows no other node, and pauses for up to 4 s.
    let pause = Duration::from_secs(4);
    let options = Options {
        retry_timeout: Duration::ZERO,
        backoff_min: pause,
        backoff_max: pause,
        ..Options::default()
    };
    let slow = Client::with(&cluster.api(followers[0]).to_string(), options).expect("a client");
    let mut caches = Vec::new();
    for _ in 0..10 {
        caches.push(slow.follow_instances("pay").await.expect("a cache"));
    }
    cluster.kill(followers[0]);
    cluster.start(followers[0], &[]);
    assert!(drain(&cluster, leader, "a").await.0.complete);
    assert_eq!(Vec::from_iter(caches.iter().map(ids)), [["b"]; 10]);
}

#[apply(simulated)]
async fn a_cache_that_is_closed_delays_no_drain_and_one_that_dies_does_for_five_seconds() {
    let cluster = cluster_with(&["a", "b"]).await;
    follow(&cluster, &[2]).await.close().await.expect("it is closed");
    assert!(drain(&cluster, 1, "a").await.1 < AT_ONCE);
    drop(follow(&cluster, &[2]).await);
    let (drain, took) = drain(&cluster, 1, "b").await;
    assert!(drain.complete && took.abs_diff(SETTLED) < AT_ONCE, "{took:?}");
}

#[apply(simulated)]
async fn the_weight_of_a_new_instance_rises_during_the_warm_up() {
    let cluster = cluster_with(&["old"]).await;
    cluster
        .client()
        .at(1)
        .put("/v1/apps/pay", &json!({"warm_up": "100s"}))
        .await
        .expect("a policy");
    sleep(Duration::from_secs(100)).await;
    let cache = follow(&cluster, &[2]).await;
    register(&cluster, "new").await;
    until("the cache has both", LIMIT, async || {
        (ids(&cache).len() == 2).then_some(()).ok_or("not yet")
    })
    .await;
    for expected in [0.1, 0.5, 1.0, 1.0] {
        let mut calls = BTreeMap::<_, f64>::new();
        (0..20_000)
            .filter_map(|_| cache.choose())
            .for_each(|it| *calls.entry(it.id.clone()).or_default() += 1.0);
        let ratio = calls["new"] / calls["old"];
        assert!((ratio / expected - 1.0).abs() < 0.15, "{ratio} instead of {expected}");
        sleep(Duration::from_secs(50)).await;
    }
}
