//! Clusters that lose their leader.
//!
//! These scenarios are a test binary of their own, so that a plain `cargo test` can run them
//! without compiling all the others.

use std::time::Duration;

use cluster_tests::cluster::{Plan, READY_WITHIN};
use cluster_tests::history::{History, logged_removals};
use cluster_tests::load::{Load, Shape};
use cluster_tests::seed::Seed;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use serde_json::json;
use tokio::time::{Instant, sleep};

const KILLS: usize = 3;

/// Returns the configuration of a three-node cluster with default settings.
fn three_nodes() -> Plan {
    Plan::new(env!("CARGO_BIN_EXE_roster-under-test"))
}

#[apply(simulated)]
async fn killing_the_leader_loses_no_acknowledged_write() {
    let mut seed = Seed::from_env("killing_the_leader");
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let history = History::new();
    let shape = Shape {
        app: "pay".into(),
        writers: 3,
        readers: 2,
        renewers: 10,
        renewer_ttl: Duration::from_secs(3),
        lockers: 0,
    };
    let load = Load::start(&client, &history, &shape, &mut seed);
    for kill in 1..=KILLS {
        wait_for_progress(&history, &load, 50).await;
        let leader = cluster.leader().await;
        let killed = Instant::now();
        cluster.kill(leader);
        wait_for_progress(&history, &load, 50).await;
        let gap = history.longest_gap(killed, Instant::now());
        println!("kill {kill}: no write was acknowledged for {} ms", gap.as_millis());
        cluster.start(leader, &[]);
        cluster.ready().await;
    }
    load.stop().await;
    let removals = logged_removals(&cluster);
    assert!(removals.is_empty(), "all had heartbeats or a long TTL: {removals:?}");
    history.check(&cluster).await;
    println!("all {} acknowledged registrations survived", history.acknowledged());
}

#[tokio::test]
async fn a_cluster_whose_leaders_keep_crashing_is_not_called_healthy() {
    let mut cluster = three_nodes().start().await;
    for _ in 0..5 {
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.leader().await;
        cluster.start(leader, &[]);
        cluster.ready().await;
        // This makes the restarted node poll the other nodes, which it otherwise does twice a
        // second.
        cluster.client().at(leader).get("/v1/cluster").await.expect("a response");
    }
    until("`roster cluster show` reports the elections", READY_WITHIN, async || {
        let shown = cluster.run(&["cluster", "show"]).await;
        let text = String::from_utf8(shown.stdout).expect("UTF-8");
        let is_reported = text.contains("ALARM") && text.contains("5 times within 5 minutes");
        if is_reported { Ok(()) } else { Err(text) }
    })
    .await;
}

/// Waits for `more` additional writes and the same number of heartbeats.
async fn wait_for_progress(history: &History, load: &Load, more: usize) {
    let writes = history.acknowledged() + more;
    let heartbeats = load.heartbeats() + more as u64;
    until("clients make progress", Duration::from_secs(20), async || {
        let now = history.acknowledged();
        let heartbeats_now = load.heartbeats();
        if now >= writes && heartbeats_now >= heartbeats {
            Ok(())
        } else {
            Err(format!("{now} of {writes} writes, {heartbeats_now} of {heartbeats} heartbeats"))
        }
    })
    .await;
}

#[apply(simulated)]
async fn a_request_retried_after_the_leaders_death_gets_its_original_response() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let body = json!({"ttl": "1m", "name": "worker"});
    let first = client.at(leader).post_once("/v1/sessions", "key-1", &body).await.expect("opened");

    cluster.kill(leader);
    cluster.leader().await;
    for node in followers {
        let again =
            client.at(node).post_once("/v1/sessions", "key-1", &body).await.expect("a response");
        assert_eq!(again.json(), first.json(), "node {node} opened another session");
        assert_eq!(again.status, first.status);
        assert_eq!(again.revision, first.revision);
        let other = json!({"ttl": "2m", "name": "worker"});
        let rejected = client.at(node).post_once("/v1/sessions", "key-1", &other).await;
        assert_eq!(rejected.expect_err("is rejected").code(), "key-reused");
    }
}

/// An election needs two fsyncs in a row: the candidate stores its vote, then a voter does. If
/// another node starts a new election before both are done, the first election fails. With slow
/// disks, this could repeat many times.
#[apply(simulated)]
async fn slow_disks_do_not_cause_repeated_elections() {
    const DEATHS: u64 = 6;
    let mut cluster = three_nodes().slow_syncs(Duration::from_millis(20)).start().await;
    let client = cluster.client();
    let before = client.at(cluster.leader().await).node().await.expect("responds").term;
    for _ in 0..DEATHS {
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.leader().await;
        cluster.start(leader, &[]);
        cluster.ready().await;
    }
    let elections = client.at(cluster.leader().await).node().await.expect("responds").term - before;
    println!("{elections} elections for {DEATHS} leader crashes");
    // Elections that keep interrupting each other add up to more than 100.
    assert!(elections <= 2 * DEATHS, "{elections} elections for {DEATHS} leader crashes");
}

#[apply(simulated)]
async fn a_disk_too_slow_for_elections_is_logged() {
    let mut cluster = three_nodes().slow_syncs(Duration::from_millis(250)).prepare();
    cluster.start_all();
    until("the log says why there is no leader", READY_WITHIN, async || {
        let logged = cluster.last_log(1).contains("raise --election-timeout on all nodes");
        if logged { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
}

/// The slow node grants its pre-vote to two candidates, but its vote always arrives too late.
#[apply(simulated)]
async fn the_only_node_that_can_win_is_elected_although_others_keep_campaigning() {
    let mut cluster = three_nodes().nodes(5).set("--election-timeout", "500ms").start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let slow = followers[0];
    let best = followers[3];
    let others = &followers[1..3];
    let apart = |id| cluster.ids().into_iter().map(move |other| (id, other));
    cluster.network().cut(apart(slow));
    cluster.client().at(leader).register("pay", "a", "1m").await.expect("registered");
    cluster.network().cut(apart(slow).chain(others.iter().map(|id| (leader, *id))));
    let hasty = cluster.client().with_timeout(Duration::from_millis(50));
    hasty.at(leader).register("pay", "b", "1m").await.expect_err("only two nodes store it");

    cluster.network().cut(apart(best));
    cluster.disk(slow).slow_down(Duration::from_secs(1));
    cluster.cut_power(leader);
    sleep(Duration::from_secs(30)).await;
    cluster.network().cut([]);
    assert_eq!(cluster.leader_except(&[slow]).await, best);
}
