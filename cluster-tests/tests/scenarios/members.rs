//! Nodes that are added, removed and drained, and the choice of voters.

mod failures;

use std::time::Duration;

use cluster_tests::client::{CallError, Client};
use cluster_tests::cluster::{Cluster, Plan, READY_WITHIN};
use cluster_tests::history::{History, Sent};
use cluster_tests::metrics::Metrics;
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use reqwest::Method;
use serde_json::json;
use tokio::time::sleep;

use crate::{operate, role, three_nodes};

const ENDS_WITHIN: Duration = Duration::from_secs(20);

const LARGE_ENTRIES: usize = 500;
const LARGE_ENTRY_BYTES: usize = 60_000;

/// Exit code of a node whose problem a restart cannot solve.
const USAGE: Option<i32> = Some(2);

async fn register(client: &Client, at: u64, history: &History, id: &str) {
    let sent = Sent::now();
    let registered = client.at(at).register("pay", id, "10m").await.expect("registered");
    history.registered(&registered, sent);
}

/// Waits until node `observer` reports exactly the voters in `wanted`.
async fn wait_for_voters(client: &Client, observer: u64, wanted: &[u64]) {
    until(&format!("nodes {wanted:?} vote"), READY_WITHIN, async || {
        let response = client.at(observer).get("/v1/cluster").await.map_err(|e| e.to_string())?;
        let cluster = response.json();
        let nodes = cluster["nodes"].as_array().expect("a list").iter();
        let voters: Vec<u64> = nodes
            .filter(|node| node["votes"] == true)
            .map(|node| node["id"].as_str().and_then(|id| id.parse().ok()).expect("an id"))
            .collect();
        if voters == wanted { Ok(()) } else { Err(format!("{voters:?} vote")) }
    })
    .await;
}

async fn change(client: &Client, at: u64, method: Method, path: &str) -> Result<(), CallError> {
    let node = client.at(at);
    node.send(node.request(method, path)).await.map(drop)
}

fn rejection(rejected: Result<(), CallError>) -> String {
    rejected.expect_err("it is rejected").code().to_owned()
}

#[apply(simulated)]
async fn a_cluster_grows_from_one_node_to_three_and_outlives_the_first() {
    grows_and_outlives_the_first_node(three_nodes()).await;
}

#[apply(simulated)]
async fn a_cluster_with_frequent_snapshots_grows_and_outlives_its_first_node() {
    grows_and_outlives_the_first_node(three_nodes().snapshot_every(50)).await;
}

async fn grows_and_outlives_the_first_node(plan: Plan) {
    let mut cluster = plan.nodes(1).start().await;
    let history = History::new();
    for id in 0..100 {
        register(&cluster.client(), 1, &history, &format!("i{id}")).await;
    }
    assert_eq!((cluster.join(1), cluster.join(1)), (2, 3));
    cluster.ready().await;
    let client = cluster.client();
    wait_for_voters(&client, 2, &[1]).await;
    // Node 3 is a standby, but still serves all requests.
    register(&client, 3, &history, "through-a-standby").await;

    client.at(2).put("/v1/cluster/voters", &json!({"count": 3})).await.expect("it is set");
    wait_for_voters(&client, 1, &[1, 2, 3]).await;
    cluster.kill(1);
    let leader = cluster.leader().await;
    register(&client, leader, &history, "after-the-first-node").await;

    // After a restart, an added node finds all members, although its `--join` names only node 1.
    cluster.start(1, &[]);
    cluster.ready().await;
    cluster.stop(3).await;
    cluster.start(3, &[]);
    cluster.ready().await;
    history.check(&cluster).await;
}

#[apply(simulated)]
async fn a_standby_takes_the_place_of_a_lost_voter() {
    let mut cluster = three_nodes().set("--replace-voter-after", "2s").start().await;
    let client = cluster.client();
    let standby = cluster.join(1);
    cluster.ready().await;
    wait_for_voters(&client, 1, &[1, 2, 3]).await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let lost = followers.into_iter().find(|id| *id != standby).expect("a voter");
    cluster.kill(lost);
    let voters: Vec<u64> = (1..=4).filter(|id| *id != lost).collect();
    wait_for_voters(&client, leader, &voters).await;

    // The lost node returns as a standby, since there are enough voters.
    cluster.start(lost, &[]);
    cluster.ready().await;
    wait_for_voters(&client, lost, &voters).await;
}

#[apply(simulated)]
async fn a_removed_leader_hands_over_and_can_only_return_as_a_new_node() {
    let mut cluster = three_nodes().start().await;
    let history = History::new();
    let standby = cluster.join(1);
    cluster.ready().await;
    let client = cluster.client();
    register(&client, standby, &history, "one").await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let path = format!("/v1/cluster/nodes/{leader}");
    change(&client, others[0], Method::DELETE, &path).await.expect("it is removed");
    wait_for_voters(&client, others[0], &others).await;

    for _ in 0..2 {
        let (status, log) = cluster.ends(leader, ENDS_WITHIN).await;
        assert_eq!(status.code(), USAGE, "{log}");
        assert!(
            log.contains("was removed from the cluster") && log.contains("--replace-disk"),
            "{log}"
        );
        cluster.start(leader, &[]);
    }
    cluster.kill(leader);
    cluster.wipe(leader);
    cluster.start(leader, &["--replace-disk"]);
    cluster.ready().await;
    wait_for_voters(&client, leader, &others).await;
    history.check(&cluster).await;
}

#[apply(simulated)]
async fn the_only_voter_can_be_replaced_by_another_node() {
    let mut cluster = three_nodes().nodes(1).start().await;
    cluster.client().at(1).register("pay", "before", "10m").await.expect("registered");
    let next = cluster.join(1);
    cluster.ready().await;
    let client = cluster.client();
    wait_for_voters(&client, next, &[1]).await;
    change(&client, next, Method::DELETE, "/v1/cluster/nodes/1").await.expect("it is removed");
    let (status, log) = cluster.ends(1, ENDS_WITHIN).await;
    assert_eq!(status.code(), USAGE, "{log}");
    wait_for_voters(&client, next, &[next]).await;
    until("the other node leads", READY_WITHIN, async || {
        let registered = client.at(next).register("pay", "after", "10m").await;
        registered.map_err(|e| e.to_string())
    })
    .await;
    client.at(next).get("/v1/apps/pay/instances/before").await.expect("it is still there");

    // Node 1 must exit again after a restart. Unlike most removed nodes, it has its own removal in
    // its log, because it was the leader.
    cluster.start(1, &[]);
    let (status, log) = cluster.ends(1, ENDS_WITHIN).await;
    assert_eq!(status.code(), USAGE, "{log}");
}

#[apply(simulated)]
async fn removing_an_unknown_node_during_an_election_is_rejected() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.kill(leader);
    let response = until("the new leader responds", READY_WITHIN, async || {
        match change(&client, followers[0], Method::DELETE, "/v1/cluster/nodes/9").await {
            Err(error) if error.code() != "unknown-node" => Err(error),
            response => Ok(response),
        }
    })
    .await;
    assert_eq!(rejection(response), "unknown-node");
}

#[apply(simulated)]
async fn no_change_of_the_nodes_costs_the_majority() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let up = followers[0];
    let down = followers[1];
    let removal = format!("/v1/cluster/nodes/{up}");
    let removed = change(&client, leader, Method::DELETE, &removal).await;
    assert_eq!(rejection(removed), "quorum-at-risk", "two voters tolerate no loss");
    let one = client.at(leader).put("/v1/cluster/voters", &json!({"count": 1})).await;
    assert_eq!(rejection(one.map(drop)), "quorum-at-risk");
    let even = client.at(leader).put("/v1/cluster/voters", &json!({"count": 4})).await;
    assert_eq!(rejection(even.map(drop)), "invalid-count");

    cluster.kill(down);
    let forced = change(&client, up, Method::DELETE, &format!("{removal}?shrink=true")).await;
    assert_eq!(rejection(forced), "quorum-at-risk", "the leader would be left with a dead node");
    let drained = change(&client, up, Method::POST, &format!("{removal}/drain")).await;
    assert_eq!(rejection(drained), "quorum-at-risk");
    let unknown = change(&client, up, Method::DELETE, "/v1/cluster/nodes/9").await;
    assert_eq!(rejection(unknown), "unknown-node");

    // The dead node can be removed.
    let removal = format!("/v1/cluster/nodes/{down}?shrink=true");
    change(&client, up, Method::DELETE, &removal).await.expect("it is removed");
    let mut voters = vec![leader, up];
    voters.sort_unstable();
    wait_for_voters(&client, up, &voters).await;
}

#[tokio::test]
async fn an_operator_drains_chooses_and_removes_nodes_by_commands() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    prints(&cluster, "node drain 2", "node 2 is drained").await;
    prints(&cluster, "node list", ", drained").await;
    prints(&cluster, "node resume 2", "node 2 is no longer drained").await;
    prints(&cluster, "node lead 2", "node 2 is the leader").await;
    prints(&cluster, "node voters 1", "--shrink").await;
    prints(&cluster, "node voters 3", "3 nodes will vote").await;
    prints(&cluster, "node remove 3 --yes", "--shrink").await;
    cluster.kill(3);
    prints(&cluster, "node drain 1", "--force").await;
    prints(&cluster, "node remove 3 --yes --shrink", "node 3 is removed").await;
    wait_for_voters(&client, 1, &[1, 2]).await;
}

/// Reruns a command until its stdout or stderr contains `text`. Retries are needed because
/// membership changes fail during elections.
async fn prints(cluster: &Cluster, command: &str, text: &str) {
    until(&format!("`roster {command}` prints {text:?}"), READY_WITHIN, async || {
        let output = cluster.run(&command.split(' ').collect::<Vec<_>>()).await;
        let printed =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if printed.contains(text) { Ok(()) } else { Err(printed) }
    })
    .await;
}

#[apply(simulated)]
async fn a_drained_node_does_not_lead_until_it_is_resumed() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let path = |action: &str| format!("/v1/cluster/nodes/{leader}/{action}");
    change(&client, followers[0], Method::POST, &path("drain")).await.expect("it is drained");
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    let not_ready = client.at(leader).ready().await.expect_err("it is drained");
    assert!(not_ready.problem().detail.contains("roster node resume"), "{not_ready}");
    assert_eq!(not_ready.problem().body["failed_checks"], json!(["in_service"]));

    let lead = change(&client, next, Method::POST, &path("lead")).await;
    assert_eq!(rejection(lead), "cannot-lead");
    change(&client, leader, Method::POST, &path("resume")).await.expect("it is resumed");
    until("it leads again", READY_WITHIN, async || {
        change(&client, leader, Method::POST, &path("lead")).await.map_err(|e| e.to_string())
    })
    .await;
    assert_eq!(cluster.leader().await, leader);
}

#[apply(simulated)]
async fn a_drained_node_that_alone_can_win_leads_and_then_hands_over() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let history = History::new();
    operate(&client, 3, "drain").await;
    let leader = cluster.leader().await;
    let behind = 3 - leader;
    cluster.network().cut([(leader, behind)]);
    register(&client, leader, &history, "only-on-two-nodes").await;
    cluster.kill(leader);
    cluster.network().reset(leader, behind);

    until("the node that is not drained leads", READY_WITHIN, async || {
        let seen = role(&client, behind, behind).await;
        if seen.as_deref() == Some("leader") { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;
    let (_, listed) = client.at(behind).list("pay").await.expect("listed");
    assert!(history.missing(&listed).is_empty());
}

#[apply(simulated)]
async fn a_leader_keeps_leading_if_the_node_that_should_take_over_dies() {
    let plan = three_nodes().set("--election-timeout", "2s");
    let mut cluster = plan.start().await;
    let client = cluster.client();
    operate(&client, 3, "drain").await;
    let leader = cluster.leader().await;
    let dying = 3 - leader;
    let transfer = cluster.network().hold_request(leader, dying, "from_leader");
    let lead = format!("/v1/cluster/nodes/{dying}/lead");
    tokio::select! {
        response = change(&client, leader, Method::POST, &lead) => panic!("no transfer: {response:?}"),
        () = transfer.caught() => cluster.kill(dying),
    }
    until("writes go on", READY_WITHIN, async || {
        client.at(leader).register("pay", "a", "10m").await
    })
    .await;
    let log = cluster.last_log(3);
    assert!(!log.contains("this node is now the leader"), "the drained node was needed:\n{log}");
}

/// With the default settings, a new node receives the cluster's first snapshot, whose membership
/// still lists the leader's previous disk.
#[apply(simulated)]
async fn nodes_join_and_are_replaced_while_a_node_with_a_replaced_disk_leads() {
    let mut cluster = three_nodes().set("--election-timeout", "1s").start().await;
    cluster.kill(2);
    cluster.replace_disk(2, 1);
    cluster.ready().await;
    operate(&cluster.client(), 2, "lead").await;
    cluster.join(1);
    cluster.ready().await;
    cluster.kill(3);
    cluster.replace_disk(3, 1);
    cluster.ready().await;
    assert_eq!(cluster.leader().await, 2);
    let log = cluster.last_log(2);
    assert!(log.contains("admitting node 4") && log.contains("admitting node 3"), "{log}");
    let metrics = Metrics::of(&cluster.client().at(2)).await.expect("metrics");
    assert!(metrics.value("roster_nodes_admitted_total", &[]) >= 2.0);
}

/// If the target of a leadership transfer does not respond, Raft accepts no writes until the next
/// election. So the leader has to reject such a transfer.
#[apply(simulated)]
async fn the_leadership_is_not_transferred_to_a_frozen_node() {
    let cluster = three_nodes().set("--election-timeout", "2s").start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let term = client.at(leader).node().await.expect("its status").term;
    cluster.pause(followers[0]);
    let lead = format!("/v1/cluster/nodes/{}/lead", followers[0]);
    let rejected = change(&client, leader, Method::POST, &lead).await.expect_err("it is frozen");
    assert!(rejected.problem().detail.contains("is not responding"), "{rejected}");
    client.at(leader).register("pay", "a", "10m").await.expect("writes go on");
    assert_eq!(client.at(leader).node().await.expect("its status").term, term);
}

/// A node with an emptied disk first receives old log entries. These include memberships in which
/// its id was a voter, perhaps the only one. The node must not stand for election based on such a
/// membership (invariant S14).
#[apply(simulated)]
async fn a_new_disk_does_not_elect_itself_by_old_memberships() {
    let mut cluster = three_nodes().nodes(1).start().await;
    let client = cluster.client();
    client.at(1).put("/v1/apps/pay", &json!({})).await.expect("created");
    // Make the log large, so that node 1 catches up slowly after its disk is wiped below. Meanwhile
    // it knows only the old membership in which it was the only voter.
    for _ in 0..LARGE_ENTRIES {
        let document = json!({ "text": "x".repeat(LARGE_ENTRY_BYTES) });
        client.at(1).put("/v1/apps/pay/documents/large", &document).await.expect("written");
    }
    cluster.join(1);
    cluster.join(1);
    cluster.ready().await;
    let client = cluster.client();
    client.at(1).put("/v1/cluster/voters", &json!({"count": 3})).await.expect("it is set");
    wait_for_voters(&client, 2, &[1, 2, 3]).await;
    cluster.kill(1);
    cluster.wipe(1);
    let leader = cluster.leader().await;
    let term = client.at(leader).node().await.expect("its status").term;
    let others = cluster.peer(2).to_string();
    cluster.start(1, &["--replace-disk", "--join", &others]);
    cluster.ready().await;
    wait_for_voters(&client, leader, &[1, 2, 3]).await;
    let log = cluster.last_log(1);
    assert!(!log.contains("this node is now the leader"), "it elected itself:\n{log}");
    assert_eq!(client.at(1).node().await.expect("its status").term, term, "there was an election");
}

#[apply(simulated)]
async fn two_operators_cannot_remove_more_nodes_together_than_one_could() {
    let mut cluster = three_nodes().start().await;
    let standby = cluster.join(1);
    cluster.ready().await;
    let client = cluster.client();
    let (leader, mut others) = cluster.leader_and_followers().await;
    others.retain(|id| *id != standby);
    let remove = async |id: u64| {
        change(&client, leader, Method::DELETE, &format!("/v1/cluster/nodes/{id}")).await
    };
    // The standby can take the place of one removed voter, but not of two.
    let (first, second) = tokio::join!(remove(others[0]), remove(others[1]));
    let (rejected, left) = match first {
        Ok(()) => (second, others[1]),
        Err(_) => (first.and(second), others[0]),
    };
    assert_eq!(rejection(rejected), "quorum-at-risk");
    let mut voters = vec![leader, left, standby];
    voters.sort_unstable();
    wait_for_voters(&client, leader, &voters).await;
}

/// A new node first receives the cluster's initial snapshot, which does not list it as a member. An
/// old node that is cut off from the leader has not heard of the new member either. When the new
/// node contacts that outdated node, it must not get the response that it was removed.
#[apply(simulated)]
async fn a_node_that_was_just_added_is_not_mistaken_for_a_removed_one() {
    let plan = three_nodes().apart(Duration::from_millis(200)).set("--election-timeout", "2s");
    let mut cluster = plan.start().await;
    let standby = cluster.join(1);
    cluster.ready().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let outdated = followers.into_iter().find(|id| *id != standby).expect("a voter");
    cluster.network().cut([(leader, outdated)]);
    let added = cluster.join(leader);
    until("the new node has the first state", READY_WITHIN, async || {
        let log = cluster.last_log(added);
        if log.contains("snapshot received") { Ok(()) } else { Err(log) }
    })
    .await;
    cluster.network().cut([(leader, outdated), (leader, added)]);

    let client = cluster.client();
    until("the outdated node responds to the new one", READY_WITHIN, async || {
        role(&client, added, outdated).await.ok_or("no response")
    })
    .await;
    cluster.network().cut([]);
    cluster.ready().await;
}

/// The entry that admits the node exists only in the log of a leader that is then replaced.
#[apply(simulated)]
async fn a_node_whose_admission_is_lost_with_the_leader_is_admitted_by_the_next_one() {
    let mut cluster = three_nodes().set("--election-timeout", "2s").start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.network().cut(followers.iter().map(|follower| (leader, *follower)));
    let added = cluster.join(leader);
    until("the leader admits the node", READY_WITHIN, async || {
        cluster.last_log(leader).contains("admitting node").then_some(()).ok_or("not yet")
    })
    .await;
    sleep(Duration::from_millis(100)).await;
    cluster.kill(leader);
    cluster.start(leader, &[]);

    cluster.leader_except(&[leader, added]).await;
    cluster.network().cut([]);
    cluster.ready().await;
}

/// The leader dies after the first of the two steps in which nodes 4 and 5 become standbys.
#[apply(simulated)]
async fn a_disk_that_is_replaced_while_the_voters_change_removes_no_other_node() {
    let mut cluster = three_nodes().nodes(5).set("--election-timeout", "1s").start().await;
    let client = cluster.client();
    operate(&client, 1, "lead").await;
    cluster.ids().iter().for_each(|id| cluster.disk(*id).slow_down(Duration::from_millis(300)));
    client.at(1).put("/v1/cluster/voters", &json!({"count": 3})).await.expect("it is set");
    until("the change has begun", READY_WITHIN, async || {
        cluster.last_log(2).contains("1,2,3,4,5 -> 1,2,3").then_some(()).ok_or("not yet")
    })
    .await;
    cluster.kill(1);
    cluster.kill(5);
    cluster.ids().iter().for_each(|id| cluster.disk(*id).slow_down(Duration::ZERO));

    cluster.replace_disk(5, 2);
    cluster.ready().await;
    let view = client.at(2).get("/v1/cluster").await.expect("a response").json();
    assert_eq!(view["nodes"].as_array().map(Vec::len), Some(5), "{view}");
}

#[apply(simulated)]
async fn a_node_that_is_removed_before_it_gets_the_state_exits() {
    let mut cluster = three_nodes().start().await;
    let leader = cluster.leader().await;
    let added = cluster.join(leader);
    until("the leader has added the node", READY_WITHIN, async || {
        cluster.last_log(added).contains("has added this node").then_some(()).ok_or("not yet")
    })
    .await;
    cluster.network().cut([(leader, added)]);
    until("the node has joined", READY_WITHIN, async || {
        cluster.last_log(added).contains("Raft started").then_some(()).ok_or("not yet")
    })
    .await;

    let removal = format!("/v1/cluster/nodes/{added}");
    change(&cluster.client(), leader, Method::DELETE, &removal).await.expect("it is removed");
    cluster.network().reset(leader, added);
    cluster.network().cut([]);
    let (status, log) = cluster.ends(added, ENDS_WITHIN).await;
    assert_eq!(status.code(), USAGE, "{log}");
    assert!(
        log.contains("was removed from the cluster") && !log.contains("snapshot received"),
        "{log}"
    );
}
