//! A failed sync stops a node, whenever it happens (invariant S7).

use std::time::Duration;

use cluster_tests::history::check_leaders;
use cluster_tests::simulation::stall_at;
use cluster_tests::{apply, simulated};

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

#[apply(simulated)]
async fn a_leader_whose_disk_fails_stops_even_if_a_heartbeat_is_due_first() {
    let mut cluster = three_nodes().set("--election-timeout", "150ms").start().await;
    let (leader, _) = cluster.leader_and_followers().await;
    stall_at(leader, "a node stalled after Raft had stopped", Duration::from_millis(200));

    cluster.disk(leader).set_failing(true);
    drop(cluster.client().at(leader).register("pay", "a", "10s").await);
    let (status, log) = cluster.ends(leader, STOPS_WITHIN).await;
    assert_eq!(status.code(), Some(1), "{log}");
}
