//! Mutual exclusion: processes hold a lock one at a time, while nodes and holders die or freeze.

use std::time::Duration;

use cluster_tests::client::Client;
use cluster_tests::locks::{all_nodes_agree, release};
use cluster_tests::wait::until;
use cluster_tests::workers::{Worker, Workers};
use cluster_tests::{apply, simulated};
use tokio::time::sleep;

use crate::three_nodes;

const LOCK: &str = "db";
const HOLDERS: usize = 4;

/// Number of times that the lock has to change hands after each fault.
const HANDOVERS: usize = 8;

/// Timeout for [`HANDOVERS`] handovers. Long enough for an election and a dead holder's TTL.
const PROGRESS_WITHIN: Duration = Duration::from_secs(20);

#[apply(simulated)]
async fn a_lock_never_has_two_holders_and_keeps_changing_hands_despite_failures() {
    let mut cluster = three_nodes().start().await;
    let mut workers = Workers::of(&cluster);
    let holders: Vec<_> = (0..HOLDERS).map(|_| workers.start_on_lock(LOCK)).collect();
    changes_hands(&workers).await;
    let stale_releases = tokio::spawn(release_outdated_holds(cluster.client(), workers.clone()));

    for kills_leader in [true, false] {
        let (leader, followers) = cluster.leader_and_followers().await;
        let killed = if kills_leader { leader } else { followers[0] };
        cluster.kill(killed);
        changes_hands(&workers).await;
        cluster.start(killed, &[]);
        cluster.ready().await;
    }

    // Clients that wait for the lock at a paused node have to notice this and try another node.
    let paused = cluster.leader().await;
    cluster.pause(paused);
    changes_hands(&workers).await;
    cluster.resume_node(paused);

    let restarted = cluster.leader().await;
    cluster.stop(restarted).await;
    cluster.start(restarted, &[]);
    cluster.ready().await;
    changes_hands(&workers).await;

    // The others get the lock only after the frozen holder's session has expired. So it resumes
    // with an outdated fencing token.
    holder(&holders).await.freeze_while(changes_hands(&workers)).await;

    holder(&holders).await.kill();
    changes_hands(&workers).await;

    stale_releases.abort();
    holders.iter().for_each(Worker::kill);
    all_nodes_agree(&cluster, &cluster.client(), "lock=db").await;
}

async fn changes_hands(workers: &Workers) {
    let wanted = workers.fencing_tokens(LOCK).len() + HANDOVERS;
    until("the lock changes hands", PROGRESS_WITHIN, async || {
        let holds = workers.fencing_tokens(LOCK).len();
        if holds >= wanted { Ok(()) } else { Err(format!("{holds} of {wanted} times")) }
    })
    .await;
}

/// Waits until a process is in the middle of its work, and returns it.
async fn holder(processes: &[Worker]) -> &Worker {
    until("a process holds the lock", PROGRESS_WITHIN, async || {
        processes.iter().find(|process| !process.held().is_empty()).ok_or("nobody does")
    })
    .await
}

/// Keeps sending releases with recent but outdated fencing tokens to all nodes.
async fn release_outdated_holds(client: Client, workers: Workers) {
    loop {
        let tokens = workers.fencing_tokens(LOCK);
        let outdated = tokens[tokens.len() - fastrand::usize(2..=HANDOVERS)];
        match release(&client.at(fastrand::u64(1..=3)), LOCK, outdated).await {
            Ok(response) => {
                panic!("S12: the fencing token {outdated} was accepted: {}", response.text)
            }
            Err(failed) if failed.status().is_some_and(|status| status < 500) => {
                assert_eq!(failed.code(), "stale-fencing-token", "{failed}");
            }
            // The node is down, or there is no leader.
            Err(_) => {}
        }
        sleep(Duration::from_millis(50)).await;
    }
}
