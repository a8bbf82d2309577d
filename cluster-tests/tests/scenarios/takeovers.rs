//! A process registers with the instance id of another process, which is dead or still alive.

use std::time::Duration;

use cluster_tests::client::instance;
use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::history::logged_removals;
use cluster_tests::sets::{put_set, shards};
use cluster_tests::simulation::stall_at;
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::workers::{TTL, Worker, Workers};
use cluster_tests::{apply, simulated};
use roster_client::Incarnation;
use serde_json::json;

use crate::three_nodes;

#[apply(simulated)]
async fn a_restarted_instance_replaces_its_old_incarnation_immediately() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let path = instance("pay", "a");
    let record = |port: u16| json!({"ip": "192.0.2.1", "port": port, "ttl": "1m"});

    let first = client.at(followers[0]).register("pay", "a", "1m").await.expect("registered");
    let taken = client.at(followers[1]).put(&format!("{path}?takeover=true"), &record(2)).await;
    let second = taken.expect("taken over").json();
    let second_incarnation = second["incarnation"].as_u64().expect("an incarnation");
    assert!(second_incarnation > first.incarnation.0);
    for node in cluster.ids() {
        let (_, listed) = client.at(node).list("pay").await.expect("listed");
        assert_eq!(listed.len(), 1);
        assert_eq!(
            (listed[0].incarnation.0, listed[0].port),
            (second_incarnation, 2),
            "node {node}"
        );
        let (_, shards) = client.at(node).shards("pay").await.expect("shards");
        assert_eq!(shards.len(), 1);
        assert_eq!(shards[0].revision.0, second_incarnation);
        let old = client.at(node).heartbeat("pay", "a", first.incarnation).await;
        let old = old.expect_err("the old incarnation is rejected");
        assert_eq!((old.status(), old.code()), (Some(409), "stale-incarnation"));
        assert_eq!(
            old.problem().body["incarnation"],
            second_incarnation,
            "the error names the current incarnation"
        );
        client
            .at(node)
            .heartbeat("pay", "a", Incarnation(second_incarnation))
            .await
            .expect("the new incarnation is alive");
    }
    let removal = format!("{path}?incarnation={}", first.incarnation);
    let rejected = client.at(leader).delete(&removal).await.expect_err("is rejected");
    assert_eq!(rejected.code(), "stale-incarnation");

    // Registering with another session replaces the instance too.
    let session = client.at(leader).post_once("/v1/sessions", "s", &json!({"ttl": "1m"})).await;
    let session = session.expect("opened").json()["session"].clone();
    let record = json!({"ip": "192.0.2.1", "port": 3, "session": session});
    let third = client.at(followers[0]).put(&path, &record).await.expect("taken over").json();
    assert!(third["incarnation"].as_u64() > Some(second_incarnation));
    let old = client.at(followers[1]).heartbeat("pay", "a", Incarnation(second_incarnation)).await;
    assert_eq!(old.expect_err("the old incarnation is rejected").code(), "stale-incarnation");

    let expected = 2 * cluster.ids().len();
    until("each replaced incarnation is logged once", Duration::from_secs(5), async || {
        let removals = logged_removals(&cluster);
        let replaced = removals.iter().filter(|d| d.reason == "replaced").count();
        if replaced == expected { Ok(()) } else { Err(format!("{removals:?}")) }
    })
    .await;
}

/// Two processes have the same id if a rollout starts the new container before the old one has
/// stopped, and both use the same host name as their id.
#[apply(simulated)]
async fn of_two_worker_processes_with_one_id_the_newer_one_gets_all_shards_for_good() {
    const SHARDS: usize = 20;
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let at = client.at(cluster.leader().await);
    at.put("/v1/apps/fetchers", &json!({})).await.expect("made");
    put_set(&at, "poll", "fetchers", &["pay"]).await;
    for number in 0..SHARDS {
        at.register("pay", &format!("t{number}"), "10m").await.expect("registered");
    }
    // Returns the shards that a process works on, with their fencing tokens.
    let works = async |process: &Worker| {
        until("the process works on all shards", READY_WITHIN, async || {
            let held = process.held();
            if held.len() == SHARDS { Ok(held) } else { Err(format!("{held:?}")) }
        })
        .await
    };
    let mut workers = Workers::of(&cluster);
    let old = workers.start_on_shards("poll", "fetchers", "w", "east");
    works(&old).await;
    // A short overlap is expected, but an overlap with equal fencing tokens still fails the test.
    old.allow_overlap();
    let new = workers.start_on_shards("poll", "fetchers", "w", "east");
    let held = works(&new).await;
    let worker = at.get(&instance("fetchers", "w")).await.expect("registered").json();
    let is_as_before = async || {
        let now = at.get(&instance("fetchers", "w")).await.map_err(|e| e.to_string())?.json();
        let assigned = shards(&at, "poll").await.map_err(|e| e.to_string())?;
        let assigned = assigned.into_iter().map(|shard| (shard.shard, shard.fencing_token.0));
        if now["incarnation"] == worker["incarnation"] && assigned.eq(held.clone()) {
            Ok(())
        } else {
            Err(format!("{now}"))
        }
    };
    holds_throughout("the old process does not come back", TTL * 2, is_as_before).await;
    old.leave().await;
    holds_throughout("its exit changes nothing", TTL * 2, is_as_before).await;
    assert_eq!(new.held(), held);
}

#[apply(simulated)]
async fn a_replaced_process_is_rejected_even_if_only_followers_have_applied_the_takeover() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let at = client.at(followers[0]);
    let path = instance("pay", "a");
    let first = at.register("pay", "a", "1m").await.expect("registered");

    stall_at(leader, "the state machine stalled", Duration::from_millis(200));
    let takeover = format!("{path}?takeover=true");
    let record = json!({"ip": "192.0.2.1"});
    let late_heartbeat = async {
        at.get(&format!("{path}?index={}", first.revision)).await.expect("it shows the takeover");
        at.heartbeat("pay", "a", first.incarnation).await
    };
    let (taken, late) = tokio::join!(at.put(&takeover, &record), late_heartbeat);
    taken.expect("taken over");
    assert_eq!(late.expect_err("it has ended").code(), "stale-incarnation");
}
