//! Time during which a node does not serve heartbeats does not count towards any TTL (rule 5 in
//! ARCHITECTURE.md), even if its Raft threads keep running.

use std::time::Duration;

use cluster_tests::cluster::READY_WITHIN;
use cluster_tests::simulation::{shrink, stall_at};
use cluster_tests::wait::{holds_throughout, until};
use cluster_tests::{apply, simulated};
use futures::future::join_all;
use simulator::network::{Impairment, impair, reset};
use tokio::time::{sleep, timeout};

use crate::three_nodes;

const TTL: Duration = Duration::from_secs(8);

#[tokio::test]
async fn nobody_expires_while_the_client_threads_of_the_leader_or_of_a_follower_stall() {
    let cluster = three_nodes().set("--election-timeout", "1s").may_stall().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let witness = client.at(followers[0]);
    let count = async || witness.list("pay").await.map(|(_, instances)| instances.len());
    for stalled in [leader, followers[1]] {
        witness.register("pay", "a", &format!("{}s", TTL.as_secs())).await.expect("registered");
        cluster.stall_clients(stalled, true);
        holds_throughout("the instance stays", TTL * 3 / 2, async || match count().await {
            Ok(0) => Err(format!("it expired while node {stalled} was stalled")),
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

#[apply(simulated)]
async fn a_follower_that_cannot_call_the_leader_pauses_the_ttls_for_one_minute_only() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let (leader, followers) = cluster.leader_and_followers().await;
    let witness = client.at(leader);
    let walled = followers[0];
    let count = async || witness.list("pay").await.expect("listed").1.len();
    let registered = witness.register("pay", "a", "8s").await.expect("registered");
    let _firewall = impair(Impairment::Rejection, move |from, to| (from, to) == (walled, leader));
    reset(walled, leader);
    let call_for = async |span, pause| {
        let calling = async {
            loop {
                let sent = client.at(walled).heartbeat("pay", "a", registered.incarnation).await;
                sent.expect_err("it does not get through");
                sleep(pause).await;
            }
        };
        let _ = timeout(span, calling).await;
    };

    call_for(Duration::from_secs(50), Duration::ZERO).await;
    assert_eq!(count().await, 1, "it has expired although its heartbeats kept coming");
    // The limit also holds if there is a moment without rejections between the calls.
    call_for(Duration::from_secs(10) + TTL, Duration::from_secs(1)).await;
    assert_eq!(count().await, 0, "the node keeps it from expiring for more than a minute");
}

#[apply(simulated)]
async fn a_client_whose_heartbeats_overfill_the_queue_keeps_nobody_from_expiring() {
    shrink("waiting_max", 2);
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let at = client.at(cluster.leader().await);
    let registered = at.register("flood", "a", "1h").await.expect("registered");
    at.register("pay", "dead", "8s").await.expect("registered");
    let flood = async {
        loop {
            let sent =
                join_all((0..10).map(|_| at.heartbeat("flood", "a", registered.incarnation))).await;
            assert!(sent.iter().any(Result::is_err), "the queue has capacity for all");
            sleep(Duration::from_millis(500)).await;
        }
    };
    let _ = timeout(TTL * 3 / 2, flood).await;
    assert_eq!(at.list("pay").await.expect("listed").1.len(), 0);
}

#[apply(simulated)]
async fn nobody_expires_while_heartbeats_wait_for_a_large_write() {
    let cluster = three_nodes().start().await;
    let client = cluster.client();
    let leader = cluster.leader().await;
    let at = client.at(leader);
    let registered = at.register("pay", "a", "1s").await.expect("registered");
    stall_at(leader, "the state machine stalled", Duration::from_secs(2));
    let beating = async {
        loop {
            let sent = at.heartbeat("pay", "a", registered.incarnation).await;
            assert!(!sent.is_err_and(|it| it.status() == Some(404)), "it has expired");
            sleep(Duration::from_millis(300)).await;
        }
    };
    let (_, written) = tokio::join!(timeout(TTL, beating), at.register("other", "a", "1h"));
    written.expect("registered");
}
