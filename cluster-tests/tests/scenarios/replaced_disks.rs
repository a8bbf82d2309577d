//! Nodes that lost their disk.

use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::cluster::{Plan, READY_WITHIN};
use cluster_tests::history::{History, Sent};
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use roster_wire::cluster::Role;

use crate::{three_nodes, wait_until_voter};

const INSTANCES: usize = 200;

/// Returns the plan of a cluster whose nodes write snapshots often and keep few log entries. A node
/// with a new disk can then catch up only from a snapshot.
fn short_log() -> Plan {
    three_nodes().snapshot_every(50)
}

async fn fill(at: &[u64], client: &Client, history: &History, app: &str) {
    for i in 0..INSTANCES {
        let node = at[i % at.len()];
        let sent = Sent::now();
        let one = client.at(node).register(app, &format!("i{i}"), "10m").await.expect("registered");
        history.registered(&one, sent);
    }
}

#[apply(simulated)]
async fn a_node_with_an_empty_disk_does_not_vote_and_reports_why() {
    let mut cluster = short_log().start().await;
    let client = cluster.client();
    let history = History::new();
    fill(&cluster.ids(), &client, &history, "pay").await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let wiped = followers[0];
    let other = followers[1];
    cluster.kill(wiped);
    cluster.wipe(wiped);
    cluster.start(wiped, &[]);

    let why = until("the node reports why it is not ready", READY_WITHIN, async || {
        match client.at(wiped).ready().await {
            Ok(()) => panic!("a node without its data is ready"),
            Err(not_ready) if not_ready.problem().detail.contains("--replace-disk") => {
                Ok(not_ready)
            }
            Err(e) => Err(e.to_string()),
        }
    })
    .await;
    assert_eq!((why.status(), why.code()), (Some(503), "not-ready"));
    let status = client.at(wiped).node().await.expect("its status");
    assert_eq!(status.role, Role::Outside);
    let rejected = client.at(wiped).list("pay").await.expect_err("it has nothing to read");
    assert_eq!(rejected.code(), "not-ready");
    let rejected =
        client.at(wiped).register("pay", "x", "1m").await.expect_err("it accepts no writes");
    assert!(rejected.code() == "not-ready" && !rejected.is_unknown(), "{rejected}");

    // The other nodes keep working.
    let sent = Sent::now();
    let more = client.at(other).register("pay", "more", "10m").await.expect("registered");
    history.registered(&more, sent);
    // The wiped node does not vote: after another voter is killed, there is no majority.
    cluster.kill(leader);
    let client = client.with_timeout(Duration::from_secs(1));
    holds_throughout("no node becomes the leader", Duration::from_secs(3), async || {
        let status = client.at(other).node().await.map_err(|e| e.to_string())?;
        if status.role == Role::Leader { Err(format!("{status:?}")) } else { Ok(()) }
    })
    .await;
    cluster.start(leader, &[]);
    cluster.leader_except(&[wiped]).await;
    let client = cluster.client();
    for node in [leader, other] {
        let (_, listed) = client.at(node).list("pay").await.expect("listed");
        assert!(history.missing(&listed).is_empty());
    }
}

/// Node 1 created the cluster. With a new disk it joins like any other node.
#[apply(simulated)]
async fn the_disk_of_the_node_that_created_the_cluster_can_be_replaced() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let history = History::new();
    fill(&cluster.ids(), &client, &history, "pay").await;
    cluster.kill(1);
    cluster.wipe(1);
    cluster.leader().await;
    cluster.start(1, &["--replace-disk"]);
    cluster.ready().await;
    wait_until_voter(&client, 2, 1).await;
    let (_, listed) = client.at(1).list("pay").await.expect("listed");
    assert!(history.missing(&listed).is_empty());
    cluster.stop(1).await;
    cluster.start(1, &[]);
    cluster.ready().await;
    history.check(&cluster).await;
}

#[apply(simulated)]
async fn a_node_with_a_new_disk_catches_up_from_a_snapshot_and_votes_again() {
    catches_up_and_votes_again(short_log()).await;
}

#[apply(simulated)]
async fn a_node_with_a_new_disk_catches_up_from_the_whole_log_and_votes_again() {
    catches_up_and_votes_again(three_nodes()).await;
}

async fn catches_up_and_votes_again(plan: Plan) {
    let mut cluster = plan.start().await;
    let client = cluster.client();
    let history = History::new();
    fill(&cluster.ids(), &client, &history, "pay").await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let wiped = followers[0];
    let other = followers[1];
    cluster.kill(wiped);
    cluster.wipe(wiped);
    cluster.start(wiped, &["--replace-disk"]);
    fill(&[leader, other], &client, &history, "orders").await;

    cluster.ready().await;
    wait_until_voter(&client, leader, wiped).await;
    let log = cluster.last_log(wiped);
    assert!(log.contains("snapshot received"), "it did not use a snapshot:\n{log}");
    history.check(&cluster).await;

    // The vote of the node with the new disk counts: without the leader, the other two are a
    // majority.
    cluster.kill(leader);
    let next = cluster.leader().await;
    assert!([wiped, other].contains(&next));
    let sent = Sent::now();
    let more = client.at(wiped).register("pay", "more", "10m").await.expect("registered");
    history.registered(&more, sent);

    // Check that the wiped node can restart without `--replace-disk`.
    cluster.start(leader, &[]);
    cluster.ready().await;
    cluster.stop(wiped).await;
    cluster.start(wiped, &[]);
    cluster.ready().await;
    history.check(&cluster).await;
}

/// The leader loses its disk while one follower is down. Only a leader can readmit the wiped node,
/// and the remaining follower cannot elect one alone.
#[apply(simulated)]
async fn a_node_with_a_new_disk_waits_for_a_leader_and_logs_it_once() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    cluster.kill(followers[0]);
    cluster.kill(leader);
    cluster.wipe(leader);
    cluster.start(leader, &["--replace-disk"]);

    let waits = async || match client.at(leader).ready().await {
        Ok(()) => Err("it is ready".to_owned()),
        Err(e) if e.problem().detail.contains("waiting for a leader that can add") => Ok(()),
        Err(e) => Err(e.to_string()),
    };
    until("the node reports what it waits for", READY_WITHIN, waits).await;
    holds_throughout("it reports the same", Duration::from_secs(2), waits).await;
    let log = cluster.last_log(leader);
    assert_eq!(log.matches("waiting for a leader that can add").count(), 1, "{log}");

    cluster.start(followers[0], &[]);
    cluster.ready().await;
    wait_until_voter(&client, followers[1], leader).await;
}

#[apply(simulated)]
async fn a_node_with_a_new_disk_reports_that_the_leader_has_no_majority() {
    let mut cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    followers.iter().for_each(|follower| cluster.kill(*follower));
    until("the leader has lost its majority", READY_WITHIN, async || {
        client.at(leader).ready().await.err().ok_or("it is ready")
    })
    .await;
    cluster.wipe(followers[0]);
    cluster.start(followers[0], &["--replace-disk"]);
    until("the node names the remedy", READY_WITHIN, async || {
        match client.at(followers[0]).ready().await {
            Ok(()) => Err("it is ready".to_owned()),
            Err(e)
                if e.problem().detail.contains("must be running and able to reach each other") =>
            {
                Ok(())
            }
            Err(e) => Err(e.to_string()),
        }
    })
    .await;
}
