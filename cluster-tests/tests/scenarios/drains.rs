//! Drains that wait for subscribers, and the client caches that act as subscribers (invariant S20).

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::client_in_order_with;
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use cluster_tests::watch::{Form, Stream};
use cluster_tests::{apply, simulated};
use roster_client::{
    Client, DrainView, InstanceCache, Item, Options, Registration, Revision, Watch, WatchRequest,
};
use roster_wire::subscriber::{LEASE, SubscriberList};
use serde_json::json;
use simulator::MAIN_HOST;
use simulator::network::{Impairment, impair, reset};
use tokio::time::{Instant, sleep};

use crate::three_nodes;

const LIMIT: Duration = Duration::from_secs(30);
const AT_ONCE: Duration = Duration::from_millis(500);

/// Returns a client of the app `shop` that uses only these nodes, in this order.
fn client(cluster: &Cluster, nodes: &[u64]) -> Client {
    let endpoints = Vec::from_iter(nodes.iter().map(|node| cluster.api(*node).to_string()));
    let options = Options { app: Some("shop".into()), ..Options::default() };
    client_in_order_with(&endpoints.join(","), options)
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
    sleep(LEASE).await;
    cluster
}

async fn subscribe(cluster: &Cluster, nodes: &[u64]) -> InstanceCache {
    client(cluster, nodes).watch_instances("pay").await.expect("a cache")
}

/// Opens a watch that promises to acknowledge changes, but is then no longer read.
pub(crate) async fn hanging(cluster: &Cluster, node: u64) -> Watch {
    let apps = vec!["pay".into()];
    let subscriber = Some("hangs".into());
    let mut watch =
        client(cluster, &[node]).watch(WatchRequest { apps, subscriber, ..Default::default() });
    while !matches!(watch.next().await.expect("an item"), Item::InitialStateEnd { .. }) {}
    watch
}

/// Drains an instance through a node, and returns the result and how long the drain took.
async fn drain(cluster: &Cluster, node: u64, id: &str) -> (DrainView, Duration) {
    let began = Instant::now();
    let path = format!("/v1/apps/pay/instances/{id}/health?wait=30s");
    let client = cluster.client().with_timeout(LIMIT * 2);
    let response =
        client.at(node).put(&path, &json!({"status": "draining"})).await.expect("a drain");
    (serde_json::from_value(response.json()["drain"].take()).expect("its end"), began.elapsed())
}

async fn leader_and_followers(cluster: &Cluster) -> (u64, [u64; 2]) {
    let (leader, followers) = cluster.leader_and_followers().await;
    (leader, [followers[0], followers[1]])
}

fn ids(cache: &InstanceCache) -> Vec<String> {
    cache.instances().iter().map(|instance| instance.id.to_string()).collect()
}

#[apply(simulated)]
async fn a_drain_returns_once_the_caches_at_all_nodes_have_it() {
    let cluster = cluster_with(&["a", "b"]).await;
    let caches = [
        subscribe(&cluster, &[1]).await,
        subscribe(&cluster, &[2]).await,
        subscribe(&cluster, &[3]).await,
    ];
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
async fn a_drain_waits_for_more_callers_than_a_node_names_also_if_most_have_moved() {
    let cluster = cluster_with(&["a"]).await;
    let mut caches = Vec::new();
    for _ in 0..40 {
        caches.push(subscribe(&cluster, &[1, 2]).await);
    }
    reset(MAIN_HOST, 1);
    sleep(AT_ONCE).await;
    let last = subscribe(&cluster, &[1]).await;
    let chosen = last.choose().expect("an instance");
    let call_takes = Duration::from_secs(1);
    let call = async {
        sleep(call_takes).await;
        drop(chosen);
    };
    let ((drain, took), ()) = tokio::join!(drain(&cluster, 3, "a"), call);
    assert!(drain.complete && (call_takes..call_takes + AT_ONCE).contains(&took), "{took:?}");
}

#[apply(simulated)]
async fn a_drain_waits_for_a_call_that_has_chosen_the_instance() {
    let cluster = cluster_with(&["a"]).await;
    let cache = subscribe(&cluster, &[2]).await;
    let chosen = cache.choose().expect("an instance");
    let call_takes = Duration::from_secs(3);
    let call = async {
        sleep(call_takes).await;
        drop(chosen);
    };
    let ((drain, took), ()) = tokio::join!(drain(&cluster, 1, "a"), call);
    assert!(drain.complete && (call_takes..call_takes + AT_ONCE).contains(&took), "{took:?}");
    assert!(cache.choose().is_none());
}

#[apply(simulated)]
async fn a_subscriber_that_hangs_delays_drains_for_three_leases_and_is_named_until_it_responds() {
    let cluster = cluster_with(&["a", "b"]).await;
    let _cache = subscribe(&cluster, &[2]).await;
    let _watch = hanging(&cluster, 3).await;
    let is_counted = async || {
        let metrics = cluster.client().at(3).get("/metrics").await.expect("metrics").text;
        metrics.contains("\nroster_subscribers_stalled 1")
    };
    for (id, expected) in [("a", 3 * LEASE), ("b", Duration::ZERO)] {
        let (drain, took) = drain(&cluster, 1, id).await;
        assert!(drain.complete && (expected..expected + AT_ONCE).contains(&took), "{took:?}");
        let [lagging] = &drain.lagging[..] else { panic!("{drain:?}") };
        assert_eq!(
            (lagging.id.as_deref(), &*lagging.node, lagging.stalled),
            (Some("hangs"), "3", true)
        );
        assert!(is_counted().await);
    }
    let (revision, _) = cluster.client().at(1).list("pay").await.expect("a list");
    client(&cluster, &[1]).acknowledge("hangs", Revision(revision)).await.expect("a response");
    assert!(!is_counted().await);
}

#[apply(simulated)]
async fn a_call_that_never_ends_delays_only_the_drain_of_its_own_instance() {
    let cluster = cluster_with(&["a"]).await;
    let cache = subscribe(&cluster, &[2]).await;
    let _forgotten = cache.choose().expect("an instance");
    register(&cluster, "b").await;
    assert!(drain(&cluster, 1, "a").await.1 >= LEASE);
    assert!(drain(&cluster, 1, "b").await.1 < AT_ONCE);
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

/// Makes a caller's node fail, then immediately drains an instance. `fail` is passed the ids of
/// that node and of the leader.
async fn caller_moves_when<T>(fail: impl AsyncFnOnce(&mut Cluster, u64, u64) -> T) {
    let mut cluster = cluster_with(&["a", "b"]).await;
    let (leader, [node, other]) = leader_and_followers(&cluster).await;
    let cache = subscribe(&cluster, &[node, other, leader]).await;
    let _fault = fail(&mut cluster, node, leader).await;
    let (drain, took) = drain(&cluster, leader, "a").await;
    assert!(drain.complete && took < LEASE + 2 * AT_ONCE, "{drain:?} after {took:?}");
    assert_eq!((ids(&cache), cache.is_stale()), (vec!["b".into()], false));
}

fn cut_off(cluster: &Cluster, node: u64) {
    cluster.network().cut([1, 2, 3].into_iter().filter(|it| *it != node).map(|it| (node, it)));
}

#[apply(simulated)]
async fn a_drain_waits_for_the_callers_of_a_node_that_is_cut_off() {
    caller_moves_when(async |cluster, node, _| cut_off(cluster, node)).await;
}

#[apply(simulated)]
async fn a_drain_waits_for_the_callers_of_a_node_that_is_cut_off_and_removed() {
    caller_moves_when(async |cluster, node, leader| {
        cut_off(cluster, node);
        let path = format!("/v1/cluster/nodes/{node}?shrink=true");
        cluster.client().at(leader).delete(&path).await.expect("it is removed");
    })
    .await;
}

#[apply(simulated)]
async fn a_drain_waits_for_the_callers_of_a_node_that_the_leader_cannot_call() {
    caller_moves_when(async |_, node, leader| {
        reset(leader, node);
        impair(Impairment::Rejection, move |from, to| (from, to) == (leader, node))
    })
    .await;
}

#[apply(simulated)]
async fn a_drain_asks_through_the_leader_for_the_callers_of_a_node_that_it_cannot_reach() {
    let cluster = cluster_with(&["a", "b"]).await;
    let (_, [node, other]) = leader_and_followers(&cluster).await;
    let cache = subscribe(&cluster, &[node]).await;
    cluster.network().cut([(node, other)]);

    let (drain, took) = drain(&cluster, other, "a").await;

    assert!(drain.complete && took < 2 * AT_ONCE, "{drain:?} after {took:?}");
    assert_eq!((ids(&cache), drain.unresponsive_nodes), (vec!["b".into()], vec![]));
}

#[apply(simulated)]
async fn a_drain_waits_for_the_callers_of_a_node_that_is_frozen() {
    caller_moves_when(async |cluster, node, _| cluster.pause(node)).await;
}

#[apply(simulated)]
async fn a_drain_waits_for_the_callers_of_a_node_that_has_lost_its_power_and_is_back() {
    caller_moves_when(async |cluster, node, _| {
        cluster.cut_power(node);
        cluster.start(node, &[]);
    })
    .await;
}

#[apply(simulated)]
async fn a_caller_that_was_given_one_node_leaves_it_when_it_is_cut_off_or_frozen() {
    let cluster = cluster_with(&["a", "b", "c"]).await;
    let (leader, [node, _]) = leader_and_followers(&cluster).await;
    let faults: [(_, &dyn Fn(), &[_]); 2] =
        [("a", &|| cut_off(&cluster, node), &["b", "c"]), ("b", &|| cluster.pause(node), &["c"])];
    for (id, fail, rest) in faults {
        let cache = subscribe(&cluster, &[node]).await;
        sleep(LEASE).await;
        fail();
        let (drain, took) = drain(&cluster, leader, id).await;
        assert!(drain.complete && took < LEASE + 2 * AT_ONCE, "{drain:?} after {took:?}");
        assert_eq!(ids(&cache), rest);
        cluster.network().cut([]);
        sleep(2 * LEASE).await;
    }
}

#[apply(simulated)]
async fn a_drain_waits_for_a_watcher_that_keeps_retrying_a_node_with_a_full_disk() {
    let cluster = cluster_with(&["a"]).await;
    let (leader, [full, _]) = leader_and_followers(&cluster).await;
    cluster.disk(full).set_full(true);
    until("the node is read-only", LIMIT, async || {
        let write = cluster.client().at(full).register("pay", "probe", "10m").await;
        write.err().filter(|it| it.code() == "read-only").ok_or("it accepts writes")
    })
    .await;
    // The node cannot apply this write, so it loses its lease and rejects watches.
    register(&cluster, "b").await;
    sleep(LEASE).await;
    let client = cluster.client();
    let keep_retrying = async {
        while Stream::open(&client.at(full), "app=pay", Form::Lines).await.is_err() {
            sleep(AT_ONCE).await;
        }
    };
    let (blocked, _) = tokio::select! {
        biased;
        () = keep_retrying => panic!("node {full} accepted the watch"),
        result = drain(&cluster, leader, "a") => result,
    };
    assert!(!blocked.complete, "{blocked:?}");
    let [lagging] = &blocked.lagging[..] else { panic!("{blocked:?}") };
    assert_eq!(lagging.node, full.to_string());

    // The watcher has given up, so the node forgets it after a lease.
    let (drain, took) = drain(&cluster, leader, "a").await;
    assert!(drain.complete && took < LEASE + AT_ONCE, "{drain:?} after {took:?}");
}

#[apply(simulated)]
async fn a_node_that_is_cut_off_accepts_no_acknowledgement_for_another_one() {
    let cluster = cluster_with(&[]).await;
    let (_, [node, _]) = leader_and_followers(&cluster).await;
    cut_off(&cluster, node);
    sleep(LEASE).await;
    let response =
        cluster.client().at(node).put("/v1/subscribers/s", &json!({"revision": 1})).await;
    assert_eq!(response.expect_err("it cannot forward that").problem().code.as_str(), "no-leader");
}

#[apply(simulated)]
async fn a_dead_connection_to_its_former_node_does_not_make_a_caller_stalled() {
    let cluster = cluster_with(&["a"]).await;
    let cache = subscribe(&cluster, &[1, 2]).await;
    let _broken =
        impair(Impairment::Cut, |from, to| [(MAIN_HOST, 1), (1, MAIN_HOST)].contains(&(from, to)));
    assert!(drain(&cluster, 3, "a").await.0.complete);
    cluster.client().at(3).register("pay", "b", "10m").await.expect("it is registered");
    sleep(3 * LEASE).await;
    let _call = cache.choose().expect("an instance");
    let (drain, took) = drain(&cluster, 3, "b").await;
    assert!(drain.lagging.is_empty() && took >= LEASE, "{drain:?} after {took:?}");
}

#[apply(simulated)]
async fn a_drain_leaves_a_frozen_node_and_fails_in_time_if_all_are_frozen() {
    let cluster = cluster_with(&["a"]).await;
    let (leader, [node, other]) = leader_and_followers(&cluster).await;
    let client = client(&cluster, &[node, other, leader]);
    let began = Instant::now();
    cluster.pause(node);
    assert!(client.drain("pay", "a", None, LIMIT).await.expect("a drain").complete);
    assert!(began.elapsed() < LEASE + 2 * AT_ONCE, "{:?}", began.elapsed());

    [leader, other].into_iter().for_each(|node| cluster.pause(node));
    let began = Instant::now();
    let wait = Duration::from_secs(7);
    client.drain("pay", "a", None, wait).await.expect_err("no node responds");
    assert!(began.elapsed() < wait + 5 * AT_ONCE, "{:?}", began.elapsed());
}

#[apply(simulated)]
async fn a_node_that_has_been_down_for_a_lease_is_named_and_delays_no_drain_even_when_it_returns() {
    let mut cluster = cluster_with(&["a", "b"]).await;
    let (leader, [node, other]) = leader_and_followers(&cluster).await;
    let _cache = subscribe(&cluster, &[other]).await;
    cluster.cut_power(node);
    sleep(LEASE).await;
    let (first, took) = drain(&cluster, other, "a").await;
    assert!(first.complete && took < AT_ONCE / 10, "{first:?} after {took:?}");
    assert_eq!(first.unresponsive_nodes, [node.to_string()]);

    cluster.start(node, &[]);
    cluster.converged().await;
    sleep(2 * AT_ONCE).await;
    let (second, took) = drain(&cluster, leader, "b").await;
    assert!(second.complete && took < AT_ONCE / 10, "{second:?} after {took:?}");
    assert_eq!(second.unresponsive_nodes, [""; 0]);
}

#[apply(simulated)]
async fn without_a_leader_a_cache_keeps_its_list_and_reports_it_as_stale() {
    let cluster = cluster_with(&["a"]).await;
    let cache = subscribe(&cluster, &[1, 2, 3]).await;
    sleep(2 * LEASE).await;
    assert!(!cache.is_stale());
    cluster.network().cut([(1, 2), (1, 3), (2, 3)]);
    sleep(2 * LEASE).await;
    assert_eq!((ids(&cache), cache.is_stale()), (vec!["a".into()], true));
    cluster.network().cut([]);
    cluster.leader_and_followers().await;
    sleep(LEASE).await;
    assert!(!cache.is_stale());
}

#[apply(simulated)]
async fn a_subscriber_that_wakes_does_not_read_the_old_lines_in_its_connection() {
    let cluster = cluster_with(&["a"]).await;
    let mut watch = hanging(&cluster, 3).await;
    sleep(2 * LEASE).await;
    assert!(matches!(watch.next().await, Ok(Item::Interrupted { .. })));
    assert!(matches!(watch.next().await, Ok(Item::Resumed { .. })));
}

#[apply(simulated)]
async fn a_node_that_has_restarted_waits_for_the_subscribers_that_it_has_forgotten() {
    let mut cluster = cluster_with(&["a", "b"]).await;
    let (leader, followers) = cluster.leader_and_followers().await;
    // This client knows no other node, and backs off for up to 4 s.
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
        caches.push(slow.watch_instances("pay").await.expect("a cache"));
    }
    cluster.kill(followers[0]);
    cluster.start(followers[0], &[]);
    assert!(drain(&cluster, leader, "a").await.0.complete);
    assert_eq!(Vec::from_iter(caches.iter().map(ids)), [["b"]; 10]);
}

#[apply(simulated)]
async fn a_cache_that_is_closed_delays_no_drain_and_one_that_dies_does_for_five_seconds() {
    let cluster = cluster_with(&["a", "b"]).await;
    subscribe(&cluster, &[2]).await.close().await.expect("it is closed");
    assert!(drain(&cluster, 1, "a").await.1 < AT_ONCE);
    drop(subscribe(&cluster, &[2]).await);
    let (drain, took) = drain(&cluster, 1, "b").await;
    assert!(drain.complete && took.abs_diff(LEASE) < AT_ONCE, "{took:?}");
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
    let cache = subscribe(&cluster, &[2]).await;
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
