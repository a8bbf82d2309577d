//! Time in which a node does not serve heartbeats counts against nobody's TTL (rule 5 in
//! ARCHITECTURE.md), also while its Raft threads run.

use std::time::Duration;

use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::wait::{holds_throughout, until};

use crate::three_nodes;

const TTL: Duration = Duration::from_secs(8);

#[tokio::test]
async fn nobody_expires_while_the_client_threads_of_the_leader_or_of_a_follower_stand_still() {
    let cluster = three_nodes().set("--election-timeout", "1s").may_stall().start().await;
    let (client, (leader, followers)) = (cluster.client(), cluster.leader_and_followers().await);
    let witness = client.at(followers[0]);
    let count = async || witness.list("pay").await.map(|(_, instances)| instances.len());
    for stalled in [leader, followers[1]] {
        witness.register("pay", "a", &format!("{}s", TTL.as_secs())).await.expect("registered");
        cluster.stall_clients(stalled, true);
        holds_throughout("the instance stays", TTL * 3 / 2, async || match count().await {
            Ok(0) => Err(format!("it expired while node {stalled} stood still")),
            Ok(_) | Err(_) => Ok(()),
        })
        .await;
        cluster.stall_clients(stalled, false);
    }
    until("its TTL runs again", READY_WITHIN, async || match count().await {
        Ok(0) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}
