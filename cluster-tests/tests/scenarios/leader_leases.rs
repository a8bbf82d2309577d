//! A leader that is cut off acknowledges no heartbeat once another node leads (invariants S2 and
//! S4), even while the election timeout is being changed.

use std::time::Duration;

use cluster_tests::cluster::{Cluster, READY_WITHIN};
use cluster_tests::wait::until;
use cluster_tests::{apply, simulated};
use roster_client::Incarnation;

use crate::{operate, three_nodes};

const LONG: [&str; 2] = ["--election-timeout", "10s"];
const SHORT: [&str; 2] = ["--election-timeout", "500ms"];

/// Starts three nodes with these settings, and cuts node 1 off while it is the leader. Also returns
/// the incarnation of the last instance that it registered.
async fn cut_off_leader(settings: [[&str; 2]; 3]) -> (Cluster, Incarnation) {
    let mut cluster = three_nodes().prepare();
    (1..).zip(&settings).for_each(|(id, setting)| cluster.start(id, setting));
    cluster.ready().await;
    let client = cluster.client();
    operate(&client, 1, "lead").await;
    let registered = client.at(1).register("pay", "a", "10m").await.expect("registered");
    client.at(1).list("pay").await.expect("a read renews the leader lease");
    cluster.network().cut([(1, 2), (1, 3)]);
    (cluster, registered.incarnation)
}

async fn is_silent_once_another_node_leads(cluster: &Cluster, incarnation: Incarnation) {
    let client = cluster.client();
    let impatient = client.with_timeout(Duration::from_millis(500));
    until("another node leads", READY_WITHIN, async || {
        impatient.at(2).register("pay", "b", "10m").await
    })
    .await;
    client.at(1).heartbeat("pay", "a", incarnation).await.expect_err("it no longer leads");
}

#[apply(simulated)]
async fn a_leader_relies_on_the_shortest_election_timeout() {
    let (cluster, incarnation) = cut_off_leader([LONG, SHORT, SHORT]).await;
    is_silent_once_another_node_leads(&cluster, incarnation).await;
}

#[apply(simulated)]
async fn a_restarted_node_keeps_the_lease_that_it_has_granted() {
    let (mut cluster, incarnation) = cut_off_leader([LONG; 3]).await;
    for id in [2, 3] {
        cluster.kill(id);
        cluster.start(id, &SHORT);
    }
    is_silent_once_another_node_leads(&cluster, incarnation).await;
}
