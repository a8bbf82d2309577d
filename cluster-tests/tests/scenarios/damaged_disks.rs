//! Disks that have lost data their nodes acknowledged. The cluster loses no write (invariant S18),
//! and the nodes heal themselves.

use std::fs;
use std::io::Write;
use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::faults::{copy_dir, files_in, newest_log_file, zero_a_sector};
use cluster_tests::history::{History, Sent};
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use roster_server::config::ClusterList;
use roster_wire::cluster::ClusterView;
use serde_json::json;
use simulator::network::address;
use tokio::time::{sleep, timeout};

use crate::{newest_snapshot_file, three_nodes, wait_for_reason, wait_until_voter};

async fn register(client: &Client, at: u64, history: &History, app: &str) {
    for i in 0..50 {
        let sent = Sent::now();
        let one = client.at(at).register(app, &format!("i{i}"), "10m").await.expect("registered");
        history.registered(&one, sent);
    }
}

/// A stopped cluster in which only the nodes `leader` and `damaged` have stored the last writes.
struct Crashed {
    cluster: Cluster,
    history: History,
    leader: u64,
    damaged: u64,
    behind: u64,
}

impl Crashed {
    /// Crashes a cluster, and zeroes a sector among the last writes on the disk of `damaged`.
    async fn with_a_zeroed_sector() -> Self {
        let mut cluster = three_nodes().start().await;
        let (leader, followers) = cluster.leader_and_followers().await;
        let history = History::new();
        let damaged = followers[0];
        let behind = followers[1];
        cluster.kill(behind);
        register(&cluster.client(), leader, &history, "pay").await;
        cluster.kill_all();
        zero_a_sector(&newest_log_file(cluster.data_dir(damaged)));
        Self { cluster, history, leader, damaged, behind }
    }
}

/// Waits until a node has set its files aside and votes again. The test does not restart it.
async fn heals(cluster: &mut Cluster, id: u64, problem: &str) {
    until("the node heals itself", READY_WITHIN, async || {
        let log = cluster.last_log(id);
        let says_so = |line: &str| line.contains("is healing itself") && line.contains(problem);
        if log.lines().any(says_so) { Ok(()) } else { Err(log) }
    })
    .await;
    cluster.ready().await;
    wait_until_voter(&cluster.client(), id, id).await;
    let [aside] = &files_in(&cluster.data_dir(id).join("set-aside"))[..] else {
        panic!("one disk")
    };
    assert!(newest_log_file(aside).is_file());
}

/// Waits until a node exits with a message that says how to fix the problem.
async fn stops(cluster: &mut Cluster, id: u64, problem: &str) {
    let (status, log) = cluster.ends(id, READY_WITHIN).await;
    assert_eq!(status.code(), Some(1), "a service manager should restart it:\n{log}");
    let error = log.lines().last().unwrap_or_default();
    assert!(error.contains(problem) && error.contains("Start the other nodes"), "{error}");
}

#[tokio::test]
async fn a_node_with_a_zeroed_sector_stops_without_a_majority_and_heals_itself_with_one() {
    let Crashed { mut cluster, history, leader, damaged, behind } =
        Crashed::with_a_zeroed_sector().await;
    cluster.start(behind, &[]);
    cluster.start(damaged, &[]);
    stops(&mut cluster, damaged, "is damaged").await;

    cluster.start(leader, &[]);
    cluster.start(damaged, &[]);
    heals(&mut cluster, damaged, "is damaged").await;
    history.check(&cluster).await;
}

#[apply(simulated)]
async fn a_node_that_began_alone_heals_itself_through_those_that_joined_it() {
    let mut cluster = three_nodes().nodes(1).start().await;
    assert_eq!((cluster.join(1), cluster.join(1)), (2, 3));
    cluster.ready().await;
    let client = cluster.client();
    let history = History::new();
    client.at(1).put("/v1/cluster/voters", &json!({"count": 3})).await.expect("it is set");
    for id in [2, 3] {
        wait_until_voter(&client, 1, id).await;
    }
    register(&client, 1, &history, "pay").await;

    cluster.kill(1);
    fs::remove_dir_all(cluster.data_dir(1).join("snapshots")).expect("it is removed");
    cluster.start(1, &[]);
    cluster.ready().await;
    wait_until_voter(&client, 1, 1).await;
    history.check(&cluster).await;
}

#[apply(simulated)]
async fn a_node_heals_itself_through_the_current_addresses_of_the_members() {
    let mut cluster = three_nodes().start().await;
    cluster.stop(1).await;
    // The node has recorded the members when they had other addresses.
    let former = [1, 2, 3].map(|id| (id, address(10 + id, 7500).to_string()));
    cluster.change_identity(1, |it| it.later_members = Some(ClusterList(former.into()))).await;
    cluster.start(1, &[]);
    cluster.ready().await;

    damage(&mut cluster, 1);

    cluster.ready().await;
    wait_until_voter(&cluster.client(), 1, 1).await;
}

#[tokio::test]
async fn a_node_heals_itself_after_its_binary_was_replaced() {
    let mut cluster = three_nodes().start().await;
    let installed = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let binary = installed.path().join("roster");
    fs::hard_link(env!("CARGO_BIN_EXE_roster-under-test"), &binary).expect("it is installed");
    cluster.use_binary(&binary);

    damage(&mut cluster, 2);
    until("the node has started", READY_WITHIN, async || {
        let log = cluster.last_log(2);
        if log.contains("starting node") { Ok(()) } else { Err(log) }
    })
    .await;
    drop(installed);

    heals(&mut cluster, 2, "snapshot").await;
}

#[tokio::test]
async fn a_node_that_cannot_list_its_log_does_not_mistake_that_for_damage() {
    let mut cluster = three_nodes().start().await;
    cluster.stop(3).await;
    let log = cluster.data_dir(3).join("log");
    let moved = cluster.data_dir(3).join("moved");
    fs::rename(&log, &moved).expect("it is moved");
    fs::write(&log, "no directory").expect("it is written");
    cluster.start(3, &[]);
    let (_, error) = cluster.ends(3, READY_WITHIN).await;
    assert!(error.contains("cannot list"), "{error}");

    fs::remove_file(&log).expect("it is removed");
    fs::rename(&moved, &log).expect("it is moved back");
    cluster.start(3, &[]);
    cluster.ready().await;
    assert!(!cluster.data_dir(3).join("set-aside").exists());
}

#[tokio::test]
async fn a_removed_node_with_a_damaged_disk_does_not_return() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    register(&client, 3, &History::new(), "pay").await;
    cluster.stop(3).await;
    let at = client.at(1);
    until("the node is removed", READY_WITHIN, async || {
        at.delete("/v1/cluster/nodes/3?shrink=true").await
    })
    .await;
    zero_a_sector(&newest_log_file(cluster.data_dir(3)));
    cluster.start(3, &[]);
    let (status, log) = cluster.ends(3, READY_WITHIN).await;
    assert!(
        status.code() == Some(2) && log.contains("has removed this node or changed its address"),
        "{log}"
    );
}

/// After a power failure, a node may not know how far its log was synced.
#[tokio::test]
async fn a_node_that_cannot_tell_damage_from_a_torn_write_does_not_vote_by_its_log() {
    let Crashed { mut cluster, history, leader, damaged, behind } =
        Crashed::with_a_zeroed_sector().await;
    drop(fs::remove_file(cluster.data_dir(damaged).join("log/SYNCED")));
    let client = cluster.client();
    cluster.start(behind, &[]);
    for _ in 0..2 {
        cluster.start(damaged, &[]);
        wait_for_reason(&client, damaged, &["does not vote", &format!("node {leader}")]).await;
        holds_throughout("there is no leader", Duration::from_secs(2), async || {
            client.at(behind).ready().await.err().map(drop).ok_or("the node is ready")
        })
        .await;
        cluster.kill(damaged);
    }

    cluster.start(damaged, &[]);
    cluster.start(leader, &[]);
    cluster.ready().await;
    history.check(&cluster).await;
}

#[tokio::test]
async fn a_power_failure_that_tears_all_logs_needs_no_operator() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let history = History::new();
    register(&client, 1, &history, "pay").await;
    cluster.kill_all();
    for id in cluster.ids() {
        let log = fs::File::options().append(true).open(newest_log_file(cluster.data_dir(id)));
        log.and_then(|mut log| log.write_all(&[0; 4_096])).expect("it is written");
    }
    cluster.start_all();
    cluster.ready().await;
    history.check(&cluster).await;

    // All logs are verified now, so two nodes are enough again.
    until("no log is unverified", READY_WITHIN, async || {
        let is_unverified = |id: &u64| cluster.data_dir(*id).join("log/UNVERIFIED").exists();
        cluster.ids().into_iter().find(is_unverified).map_or(Ok(()), Err)
    })
    .await;
    cluster.kill_all();
    cluster.start(1, &[]);
    cluster.start(2, &[]);
    cluster.ready().await;
}

#[tokio::test]
async fn a_follower_whose_log_is_cut_short_heals_itself() {
    let mut cluster = three_nodes().start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let history = History::new();
    let follower = followers[0];
    let file = newest_log_file(cluster.data_dir(follower));
    register(&cluster.client(), leader, &history, "pay").await;
    cluster.converged().await;
    cluster.kill(follower);
    let bytes = fs::read(&file).expect("a file");
    fs::write(&file, &bytes[..bytes.len() / 2]).expect("it is written");
    cluster.start(follower, &[]);
    heals(&mut cluster, follower, "bytes that were synced").await;
    history.check(&cluster).await;
}

/// Starts a cluster whose election timeout is so long that a busy machine causes no elections. The
/// leader must not change, because only the leader that received a node's acknowledgements can
/// notice that the node has lost them.
async fn with_a_lasting_leader() -> Cluster {
    three_nodes().set("--election-timeout", "1s").start().await
}

/// Takes a copy of a follower's disk, and then makes the node acknowledge more writes. Returns a
/// function that kills the node and rolls its disk back to the copy.
async fn snapshot_of_machine(
    cluster: &mut Cluster,
    id: u64,
    history: &History,
) -> impl Fn(&mut Cluster) + use<> {
    let copy = cluster.data_dir(id).with_extension("copy");
    cluster.stop(id).await;
    copy_dir(cluster.data_dir(id), &copy);
    cluster.start(id, &[]);
    cluster.ready().await;
    register(&cluster.client(), id, history, "pay").await;
    cluster.converged().await;
    move |cluster| {
        cluster.kill(id);
        cluster.wipe(id);
        copy_dir(&copy, cluster.data_dir(id));
    }
}

#[tokio::test]
async fn a_follower_whose_directory_is_rolled_back_heals_itself_each_time() {
    let mut cluster = with_a_lasting_leader().await;
    let history = History::new();
    let follower = cluster.leader_and_followers().await.1[0];
    let put_back = snapshot_of_machine(&mut cluster, follower, &history).await;
    for problem in ["but it has acknowledged revision", "has replaced it"] {
        put_back(&mut cluster);
        cluster.start(follower, &[]);
        heals(&mut cluster, follower, problem).await;
        history.check(&cluster).await;
    }
}

#[tokio::test]
async fn a_follower_whose_directory_is_rolled_back_makes_no_majority_and_remembers_that() {
    let mut cluster = with_a_lasting_leader().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let history = History::new();
    let outdated = followers[0];
    let other = followers[1];
    let put_back = snapshot_of_machine(&mut cluster, outdated, &history).await;
    put_back(&mut cluster);
    cluster.kill(other);
    cluster.start(outdated, &[]);
    stops(&mut cluster, outdated, "is outdated").await;

    cluster.kill(leader);
    cluster.start_all();
    heals(&mut cluster, outdated, "is outdated").await;
    history.check(&cluster).await;
}

#[apply(simulated)]
async fn a_follower_that_gets_no_entries_is_not_ready_and_the_other_one_may_not_stop() {
    let plan = three_nodes().set("--request-timeout", "2s");
    let mut cluster = plan.set("--election-timeout", "1s").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let may_stop = async |id: u64, wanted: bool| {
        until(&format!("may_stop of node {id} is {wanted}"), READY_WITHIN, async || {
            let status = client.at(leader).get("/v1/cluster").await.map_err(|e| e.to_string())?;
            let node = &status.json()["nodes"][id as usize - 1];
            if node["may_stop"] == wanted { Ok(()) } else { Err(node.to_string()) }
        })
        .await;
    };
    // The leader's heartbeats get through, but none of its attempts to send this entry do.
    let hold = |_| cluster.network().hold_request(leader, followers[0], "held-up");
    let attempts: Vec<_> = (0..100).map(hold).collect();
    client.at(leader).register("pay", "held-up", "10m").await.expect("registered");
    wait_for_reason(&client, followers[0], &["caught_up: ", "the leader has reached"]).await;
    may_stop(followers[1], false).await;
    may_stop(followers[0], true).await;

    drop(attempts);
    cluster.ready().await;
    may_stop(followers[1], true).await;
}

/// Restarts a node with an empty snapshot.
fn damage(cluster: &mut Cluster, id: u64) {
    cluster.kill(id);
    let snapshot = newest_snapshot_file(&cluster.data_dir(id).join("snapshots"));
    fs::write(snapshot.expect("it has one"), "").expect("it is emptied");
    cluster.start(id, &[]);
}

/// Returns as soon as the node is ready.
async fn becomes_ready(client: &Client, id: u64) {
    let is_ready = async {
        while client.at(id).ready().await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(READY_WITHIN, is_ready).await.expect("it heals itself");
}

#[apply(simulated)]
async fn two_of_five_nodes_that_heal_together_are_ready_only_once_they_vote() {
    let mut cluster = three_nodes().nodes(5).start().await;
    let client = cluster.client();
    let (leader, others) = cluster.leader_and_followers().await;
    others[..2].iter().for_each(|id| damage(&mut cluster, *id));
    for id in &others[..2] {
        becomes_ready(&client, *id).await;
    }
    others[2..].iter().for_each(|id| cluster.kill(*id));
    client.at(leader).register("pay", "later", "1m").await.expect("three of five nodes vote");
}

#[apply(simulated)]
async fn a_node_that_dies_before_it_has_its_vote_back_raises_an_alarm() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, others) = cluster.leader_and_followers().await;
    damage(&mut cluster, others[0]);
    let is_admitted = async {
        while !cluster.last_log(leader).contains("admitting") {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(READY_WITHIN, is_admitted).await.expect("it returns");
    cluster.kill(others[0]);
    until("two nodes vote, and the cluster says what that means", READY_WITHIN, async || {
        let view: ClusterView = client.at(leader).get("/v1/cluster").await.expect("read").parse();
        let voters = view.nodes.iter().filter(|node| node.votes).count();
        let has_alarm = view.alarms.iter().any(|alarm| alarm.code == "quorum-at-risk");
        if voters == 2 && has_alarm { Ok(()) } else { Err(format!("{view:?}")) }
    })
    .await;
}

#[apply(simulated)]
async fn a_healed_node_is_ready_only_once_it_votes_and_raises_an_alarm() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let healed = followers[0];
    let next = followers[1];
    register(&client, leader, &History::new(), "pay").await;
    // The leader promotes voters periodically. Each round hits a different point in that period.
    for round in 0..5 {
        sleep(Duration::from_millis(50 * round)).await;
        damage(&mut cluster, healed);
        becomes_ready(&client, healed).await;
        cluster.kill(next);
        client.at(leader).register("pay", "later", "1m").await.expect("two of three nodes vote");
        cluster.start(next, &[]);
        cluster.ready().await;
    }

    let alarm = async || {
        let view: ClusterView = client.at(leader).get("/v1/cluster").await.expect("read").parse();
        view.alarms.into_iter().find(|alarm| alarm.code == "disk-healed").map(|alarm| alarm.detail)
    };
    cluster.stop(healed).await;
    cluster.start(healed, &[]);
    cluster.ready().await;
    let detail = alarm().await.expect("it outlasts a restart");
    assert!(
        detail.contains(&format!("node {healed} has rebuilt its data"))
            && detail.contains("is damaged")
    );
    fs::remove_dir_all(cluster.data_dir(healed).join("set-aside")).expect("it is deleted");
    assert_eq!(alarm().await, None);
}
