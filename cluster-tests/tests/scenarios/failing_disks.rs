//! A failed sync stops a node, at whatever moment it comes (invariant S7).

use std::time::Duration;

use cluster_tests::history::check_leaders;
use cluster_tests::{apply, simulated};
use tokio::time::sleep;

use crate::three_nodes;

const STOPS_WITHIN: Duration = Duration::from_secs(20);

#[apply(simulated)]
async fn a_node_that_fails_to_store_its_vote_names_no_second_leader_for_its_term() {
    let mut cluster = three_nodes().nodes(5).start().await;
    let (leader, followers) = cluster.leader_and_followers().await;
    let late = followers[0];
    cluster.network().cut(cluster.ids().into_iter().map(|other| (late, other)));
    cluster.kill(leader);
    cluster.leader_except(&[late]).await;

    cluster.disk(late).set_failing(true);
    cluster.network().cut([]);
    let (status, log) = cluster.ends(late, STOPS_WITHIN).await;
    assert_eq!(status.code(), Some(1), "{log}");
    check_leaders(&cluster);
}

/// Tries each millisecond between two of Raft's heartbeats, twice, since a sync takes one or two.
#[apply(simulated)]
async fn a_leader_whose_disk_fails_just_as_a_heartbeat_is_due_stops() {
    let mut cluster = three_nodes().nodes(1).set("--election-timeout", "50ms").start().await;
    for offset in 0..2 * 50 / 3 {
        sleep(Duration::from_millis(offset)).await;
        cluster.disk(1).set_failing(true);
        cluster.client().at(1).register("pay", "a", "10s").await.expect_err("it is not stored");
        let (status, log) = cluster.ends(1, STOPS_WITHIN).await;
        assert_eq!(status.code(), Some(1), "{log}");

        cluster.disk(1).set_failing(false);
        cluster.start(1, &[]);
        cluster.ready().await;
    }
}
